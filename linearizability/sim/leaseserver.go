package sim

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	corelessor "github.com/cairndb/cairn/meta/lessor"
	"github.com/cairndb/cairn/node/lease"
)

// Client leases: the product's lessor expires leases, and its coordinator handles leases with keys in several ranges.

// leaseServer runs the lessor of a process, one step at a time.
type leaseServer struct {
	process    *process
	lessor     *lease.Lessor
	stepQueued bool   // a step is queued
	expired    uint64 // number of expired leases at the last step
	timer      uint64 // number of the current timer; earlier timers do nothing when they fire
}

func newLeaseServer(p *process) *leaseServer {
	l := &leaseServer{process: p}
	l.lessor = lease.NewLessor(lease.Config{
		Store:          p.store,
		Cluster:        l,
		HibernateAfter: p.node.world.plan.HibernateAfter,
		End: func(ks base.KeyspaceID, ending *kvpb.LeaseRevokeResponse, done func(error)) {
			p.callbacks = append(p.callbacks, func() {
				p.gateway.coordinateLease(ks, nil /* caller */, nil /* write */, func(lc lease.Coordinator) func() {
					_, err := lc.End(ending)
					return func() { done(err) }
				})
			})
		},
	})
	return l
}

// schedule queues a step of the lessor if it has pending work.
func (l *leaseServer) schedule() {
	if !l.stepQueued && l.lessor.Due() {
		l.stepQueued = true
		l.process.later(passDelay, l.step)
	}
}

func (l *leaseServer) step() {
	l.stepQueued = false
	next := l.lessor.Step()
	expired := l.lessor.Counts().Expired
	l.process.node.world.result.Seen["leases expired"] += int(expired - l.expired)
	l.expired = expired
	l.timer++
	if next != base.Never {
		l.stepAt(l.timer, next)
	}
}

func (l *leaseServer) stepAt(timer uint64, at base.Instant) {
	l.process.later(max(at.Sub(l.process.store.Now()), passDelay), func() {
		switch {
		case l.timer != timer || l.stepQueued:
		case l.process.store.Now() < at:
			l.stepAt(timer, at)
		default:
			l.step()
		}
	})
}

// propose sends a command to the range of a key.
func (g *gateway) propose(ks base.KeyspaceID, key []byte, cmd *kvpb.Command, done func(proto.Message, error)) {
	if cmd.NowMicros == 0 {
		cmd.NowMicros = g.micros()
	}
	cmd.DeleteBytes = deleteBytes
	data, err := proto.Marshal(cmd)
	if err != nil {
		panic(err)
	}
	g.begin(&call{
		keyspace: ks,
		key:      key,
		write:    true,
		data:     data,
		deadline: g.now().Add(base.RequestTimeout),
		done:     done,
	})
}

// queryLeases sends a query to the leader of the range that contains key.
func (g *gateway) queryLeases(
	ks base.KeyspaceID, key []byte, q *kvpb.QueryLeasesRequest, done func(proto.Message, error),
) {
	q.KeyspaceId = uint64(ks)
	g.begin(&call{keyspace: ks, key: key, req: q, deadline: g.now().Add(base.RequestTimeout), done: done})
}

// answerLeaseQuery answers a query for a range that this node leads.
func (g *gateway) answerLeaseQuery(id base.RangeID, q *kvpb.QueryLeasesRequest) (proto.Message, error) {
	if st, ok := g.process.store.State(id); !ok || st.LeaderNode != g.process.node.id {
		return nil, &base.NotLeader{Range: id, HintNode: st.LeaderNode, HintReplica: st.Leader}
	}
	a, err := g.process.leaseServer.lessor.Answer(id, q)
	if err != nil {
		g.keepAwakeUntilRetry(id)
		return nil, err
	}
	return a, nil
}

// keepAwakeUntilRetry keeps a range from hibernating until a refused query is retried. The lessor wakes a hibernated
// range, and expects the range to be still awake at the retry. In the product a range stays awake for 20 seconds, but
// some plans set HibernateAfter below the retry interval.
func (g *gateway) keepAwakeUntilRetry(id base.RangeID) {
	if idle := g.process.node.world.plan.HibernateAfter; idle > 0 && idle < base.RetryMax {
		for d := idle / 2; d <= base.RetryMax+idle; d += idle / 2 {
			g.process.later(d, func() { g.process.store.KeepAwake(id) })
		}
	}
}

// serveLeaseRequest executes a client's request to the Lease service. It returns false for other requests.
func (g *gateway) serveLeaseRequest(c *call) bool {
	end := func(m proto.Message, err error) {
		if err != nil {
			m = nil
		}
		g.end(c, m, err)
	}
	coordinate := func(do func(lease.Coordinator) (proto.Message, error)) {
		g.coordinateLease(c.keyspace, c, nil /* write */, func(lc lease.Coordinator) func() {
			m, err := do(lc)
			return func() { end(m, err) }
		})
	}
	switch req := c.req.(type) {
	case *pb.LeaseGrantRequest:
		ttl, err := corelessor.GrantTTL(req.TTL)
		if err != nil {
			end(nil, err)
			return true
		}
		coordinate(func(lc lease.Coordinator) (proto.Message, error) {
			_, err := lc.Grant(req.ID, ttl)
			return &pb.LeaseGrantResponse{ID: req.ID, TTL: ttl}, err
		})
	case *pb.LeaseRevokeRequest:
		coordinate(func(lc lease.Coordinator) (proto.Message, error) {
			rev, err := lc.Revoke(req.ID)
			return &pb.LeaseRevokeResponse{Header: &pb.ResponseHeader{Revision: rev}}, err
		})
	case *pb.LeaseKeepAliveRequest:
		g.keepAlive(c, req.ID, func(ttl int64, err error) {
			end(&pb.LeaseKeepAliveResponse{ID: req.ID, TTL: ttl}, err)
		})
	case *pb.LeaseTimeToLiveRequest:
		coordinate(func(lc lease.Coordinator) (proto.Message, error) {
			a, err := lc.TimeToLive(req.ID)
			return &pb.LeaseTimeToLiveResponse{
				ID:         req.ID,
				TTL:        a.GetRemainingSeconds(),
				GrantedTTL: a.GetLease().GetTtl(),
			}, err
		})
	case *pb.LeaseLeasesRequest:
		coordinate(func(lc lease.Coordinator) (proto.Message, error) {
			resp := &pb.LeaseLeasesResponse{}
			ids, _, err := lc.List()
			for _, id := range ids {
				resp.Leases = append(resp.Leases, &pb.LeaseStatus{ID: id})
			}
			return resp, err
		})
	default:
		return false
	}
	return true
}

// keepAlive executes a keep-alive for one lease. The router waits at the leader for the end of an expiring lease; here
// the request is repeated until the client's deadline.
func (g *gateway) keepAlive(c *call, id int64, done func(ttl int64, err error)) {
	query := &kvpb.QueryLeasesRequest{KeepAlive: []int64{id}}
	g.queryLeases(c.keyspace, eval.LeaseAnchor(id), query, func(m proto.Message, err error) {
		if c.ended || err != nil {
			done(0, err)
			return
		}
		switch a := m.(*kvpb.QueryLeasesResponse); {
		case len(a.Ending) > 0:
			g.process.node.world.count("keep-alives of expiring leases")
			g.process.later(10*g.process.node.world.plan.Network.Delay, func() {
				if !c.ended {
					g.keepAlive(c, id, done)
				}
			})
		default:
			done(a.KeptTtl[0], nil)
		}
	})
}

// EndLease implements lease.Cluster. The lessor never calls it, because newLeaseServer sets lease.Config.End.
func (l *leaseServer) EndLease(context.Context, base.KeyspaceID, *kvpb.LeaseRevokeResponse) (int64, error) {
	return 0, errors.ErrUnsupported
}

// SinceCreation implements lease.Cluster.
func (l *leaseServer) SinceCreation() int64 { return l.process.gateway.micros() }
