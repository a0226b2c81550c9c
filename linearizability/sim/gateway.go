package sim

import (
	"errors"
	"time"

	"github.com/cespare/xxhash/v2"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/api/rangepb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/multirange"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// gateway replaces node/server and node/router: it sends requests to the node that can serve them. It uses the
// product's meta/route for all decisions, and callbacks where the router blocks goroutines. The Jepsen tests cover the
// router itself.
type gateway struct {
	p           *process
	cache       *route.Cache
	waiting     []*call // calls that wait for a leader or a descriptor, in order
	remoteCalls map[uint64]*call
	nextID      uint64
	clientCalls []*call               // unanswered calls from clients, in order
	recovering  bool                  // a look for overdue transactions is queued
	coroutines  map[*coroutine]func() // with the function that stops each
}

// call is a request in progress.
type call struct {
	ks          base.KeyspaceID
	key         []byte // key that determines the range
	req         proto.Message
	write       bool
	data        []byte // command of a write
	deadline    base.Instant
	route       route.Request
	tries       int
	remoteID    uint64           // id of the pending remote request; 0 if none
	node        base.NodeID      // target of the remote request
	incarnation base.Incarnation // incarnation of the target
	waiting     bool
	ended       bool
	descriptor  bool       // requests the current descriptor
	fromClient  bool       // from a client: fails when the process ends
	multi       multiRange // state of a multi-range read
	done        func(proto.Message, error)
}

// deleteBytes is so small that a deletion of several keys takes one log entry per key.
const deleteBytes = 1

// errDeadline is the error of a read that exceeded its deadline.
var errDeadline = errors.New("deadline exceeded")

func newGateway(p *process) *gateway {
	g := &gateway{
		p:           p,
		cache:       route.NewCache(base.DescriptorCache),
		remoteCalls: make(map[uint64]*call),
		coroutines:  make(map[*coroutine]func()),
	}
	for _, r := range p.n.w.ranges {
		if r.id < firstSplitRange {
			g.cache.Put(r.initial) // as if learned from other nodes
		}
	}
	return g
}

// serve handles a client's request. It calls done once, with errDied if the process ends first.
func (g *gateway) serve(
	ks base.KeyspaceID, op *linearizability.Op, timeout time.Duration, done func(proto.Message, error),
) {
	if w := g.p.n.w; w.sys != nil {
		if !g.p.membership.serves() {
			w.count("requests to a fenced node")
			done(nil, errFenced)
			return
		}
		done = w.sys.checkServes(g.p.n, done)
	}
	c := &call{
		ks:         ks,
		key:        keyOf(op.Request),
		req:        op.Request,
		done:       done,
		fromClient: true,
		deadline:   g.now().Add(timeout),
	}
	c.data, c.write = encodeCommand(op.Request, g.micros())
	if c.write {
		g.p.n.w.commands[op] = xxhash.Sum64(c.data)
	}
	g.clientCalls = append(g.clientCalls, c)
	switch req := op.Request.(type) {
	case *pb.LeaseGrantRequest, *pb.LeaseRevokeRequest, *pb.LeaseKeepAliveRequest,
		*pb.LeaseTimeToLiveRequest, *pb.LeaseLeasesRequest:
		c.write = !reads(req)
		g.setDeadline(c)
		g.leases(c)
		return
	case *pb.CompactionRequest:
		if ks.Splits() {
			g.setDeadline(c)
			g.compact(c, nil, nil, nil)
			return
		}
	}
	if c.write && ks.Splits() {
		g.writeWithLeases(c)
		return
	}
	g.begin(c)
}

// compact compacts all ranges from a key on, like the router. last is the response of the previous range, refusal the
// error of a range that was already compacted.
func (g *gateway) compact(c *call, key []byte, last proto.Message, refusal error) {
	d := g.cache.Find(c.ks, key)
	if d == nil {
		g.refreshDescriptor(&call{ks: c.ks, key: key})
		g.p.later(10*g.p.n.w.plan.Network.Delay, func() {
			if !c.ended {
				g.compact(c, key, last, refusal)
			}
		})
		return
	}
	propose := func(done func(proto.Message, error)) {
		g.begin(&call{ks: c.ks, key: d.Start, write: true, data: c.data, deadline: c.deadline, done: done})
	}
	var answered func(m proto.Message, err error)
	bumped := false
	answered = func(m proto.Message, err error) {
		switch {
		case multirange.IsFutureRevision(err) && !bumped:
			bumped = true
			a := multirange.Request{
				Kind:     multirange.BumpRevision,
				Key:      d.Start,
				Revision: c.req.(*pb.CompactionRequest).Revision,
			}
			g.propose(c.ks, d.Start, a.Command(0), func(_ proto.Message, err error) {
				if err != nil {
					g.end(c, nil, err)
					return
				}
				propose(answered)
			})
			return
		case err == nil:
			last = m
		case rpctypes.ErrorDesc(err) == rpctypes.ErrorDesc(rpctypes.ErrGRPCCompacted):
			refusal = err
		default:
			g.end(c, nil, err)
			return
		}
		switch {
		case len(d.End) > 0:
			g.compact(c, d.End, last, refusal)
		case last == nil:
			g.end(c, nil, refusal)
		default:
			g.end(c, last, nil)
		}
	}
	propose(answered)
}

func (g *gateway) begin(c *call) {
	g.setDeadline(c)
	g.try(c)
}

// setDeadline ends a call at its deadline.
func (g *gateway) setDeadline(c *call) {
	g.p.later(c.deadline.Sub(g.now()), func() {
		if c.ended {
			return
		}
		delete(g.remoteCalls, c.remoteID)
		if c.write && (c.remoteID != 0 || !c.waiting) {
			g.end(c, nil, &base.Ambiguous{Cause: errDeadline})
		} else {
			g.end(c, nil, errDeadline)
		}
	})
}

func (g *gateway) now() base.Instant { return g.p.store.Now() }

// micros returns the node's wall clock in microseconds.
func (g *gateway) micros() int64 { return int64(g.p.n.wall.read(g.p.n.w.now)) / 1000 }

// encodeCommand returns the log command for a write; false for a read.
func encodeCommand(req proto.Message, micros int64) ([]byte, bool) {
	raw, err := proto.Marshal(req)
	if err != nil {
		panic(err) // requests come from the simulator's own workloads
	}
	cmd := &kvpb.Command{NowMicros: micros, DeleteBytes: deleteBytes}
	switch req := req.(type) {
	case *pb.PutRequest:
		cmd.Body = &kvpb.Command_Put{Put: raw}
	case *pb.DeleteRangeRequest:
		cmd.Body = &kvpb.Command_DeleteRange{DeleteRange: raw}
	case *pb.CompactionRequest:
		cmd.Body = &kvpb.Command_Compaction{Compaction: raw}
	case *pb.TxnRequest:
		if readsOnly(req) {
			return nil, false
		}
		cmd.Body = &kvpb.Command_Txn{Txn: raw}
	default:
		return nil, false
	}
	if raw, err = proto.Marshal(cmd); err != nil {
		panic(err)
	}
	return raw, true
}

// keyOf returns the key that routes a request.
func keyOf(req proto.Message) []byte {
	switch req := req.(type) {
	case *pb.TxnRequest:
		return eval.FirstKey(req)
	case interface{ GetKey() []byte }:
		return req.GetKey()
	}
	return nil
}

// readsOnly reports whether neither branch of a transaction writes.
func readsOnly(t *pb.TxnRequest) bool {
	for _, branch := range [][]*pb.RequestOp{t.Success, t.Failure} {
		for _, op := range branch {
			if inner := op.GetRequestTxn(); op.GetRequestRange() == nil && (inner == nil || !readsOnly(inner)) {
				return false
			}
		}
	}
	return true
}

// try sends a call to the node that is most likely to serve it.
func (g *gateway) try(c *call) {
	if c.ended {
		return
	}
	c.waiting = false
	d := g.cache.Find(c.ks, c.key)
	if d == nil {
		g.onError(c, &route.NoRange{Keyspace: c.ks})
		return
	}
	id := base.RangeID(d.RangeId)
	here := g.p.n.id
	c.route.Keyspace, c.route.Key = c.ks, c.key
	to := c.route.Node(d, g.localReplica(id))
	_, leads := c.req.(*rangepb.QueryLeasesRequest)
	if !c.write && !leads && c.multi.barrier == nil && g.p.store.View(id) != nil {
		to = here
	}
	c.tries++
	c.multi.lastNode = to
	failed := func(m proto.Message, err error) {
		if err != nil {
			g.onError(c, err)
			return
		}
		c.route.Succeeded(g.cache)
		g.end(c, m, nil)
	}
	if to == here {
		g.serveLocal(id, c, c.deadline, failed)
		return
	}
	g.forward(c, to, id, failed)
}

// localReplica returns what this node knows about the range, like the router.
func (g *gateway) localReplica(id base.RangeID) route.LocalReplica {
	own := route.LocalReplica{Node: g.p.n.id, Has: g.p.store.View(id) != nil}
	if own.Has {
		st, _ := g.p.store.State(id)
		own.Leader = st.LeaderNode
	}
	return own
}

// serveLocal serves a call from this node's replica. It calls done after the store has returned.
func (g *gateway) serveLocal(id base.RangeID, c *call, deadline base.Instant, done func(proto.Message, error)) {
	p := g.p
	if p.store.View(id) == nil {
		var known []*metapb.RangeDescriptor
		if d := g.cache.ByID(id); d != nil {
			known = append(known, d)
		}
		done(nil, &base.RangeMoved{Range: id, Descriptors: known, Absent: true})
		return
	}
	if c.multi.barrier != nil {
		p.store.BlockWrites(id, *c.multi.barrier, c.ks, c.key, deadline, func(m proto.Message, err error) {
			p.callbacks = append(p.callbacks, func() { done(m, err) })
		})
		return
	}
	if c.write {
		p.store.Enqueue(raftgroup.Proposal{Range: id, Data: c.data, Barrier: c.multi.throughBarrier},
			deadline, func(m proto.Message, err error) {
				p.callbacks = append(p.callbacks, func() { done(m, err) })
			})
		return
	}
	if c.descriptor {
		g.readAtIndex(id, c, deadline, done)
		return
	}
	if req, ok := c.req.(*rangepb.QueryLeasesRequest); ok {
		done(g.answerLeaseQuery(id, req))
		return
	}
	if r, ok := c.req.(*pb.RangeRequest); ok && r.Serializable {
		done(g.read(id, c.req))
		return
	}
	done = g.awaitingLocks(id, c, deadline, done)
	if lease, ok := p.store.Lease(id); ok && lease.CaughtUp() {
		g.readUnderLease(id, c, deadline, lease, done)
		return
	}
	g.readAtIndex(id, c, deadline, done)
}

// readUnderLease reads under a lease, like store.ReadLeased. Other events may run between its two checks of the lease.
func (g *gateway) readUnderLease(
	id base.RangeID, c *call, deadline base.Instant, lease store.Lease, done func(proto.Message, error),
) {
	p := g.p
	check := p.n.w.rules.checkFreshRead(p, id)
	p.later(p.n.descheduledFor(), func() {
		check()
		m, err := g.read(id, c.req)
		p.later(p.n.descheduledFor(), func() {
			if !lease.Valid() {
				p.n.w.count("leases lost during a read")
				g.readAtIndex(id, c, deadline, done)
				return
			}
			p.n.w.count("reads under a lease")
			done(m, err)
		})
	})
}

// descheduledFor draws the time for which a goroutine is descheduled between two steps of a read: usually microseconds,
// sometimes longer than a lease.
func (n *node) descheduledFor() time.Duration {
	// After the faults, never longer than the clients' timeout.
	if away := chance(n.rand, 20_000); away && !n.w.clientsStopped {
		return exponential(n.rand, 400*time.Millisecond)
	}
	return exponential(n.rand, 20*time.Microsecond)
}

// readAtIndex serves a read after waiting for a read index.
func (g *gateway) readAtIndex(id base.RangeID, c *call, deadline base.Instant, done func(proto.Message, error)) {
	p := g.p
	check := p.n.w.rules.checkFreshRead(p, id)
	p.store.ReadIndex(id, deadline, func(_ proto.Message, err error) {
		p.callbacks = append(p.callbacks, func() {
			if err != nil {
				done(nil, err)
				return
			}
			check()
			if c.descriptor {
				done(g.descriptor(id, c))
				return
			}
			done(g.read(id, c.req))
		})
	})
}

// descriptor returns the range's own descriptor if it contains the key.
func (g *gateway) descriptor(id base.RangeID, c *call) (proto.Message, error) {
	v := g.p.store.View(id)
	switch {
	case v == nil:
		return nil, &base.RangeMoved{Range: id}
	case !desc.Contains(v.Descriptor, c.ks, c.key):
		return nil, &base.RangeMoved{Range: id, Descriptors: []*metapb.RangeDescriptor{v.Descriptor}}
	}
	return v.Descriptor, nil
}

// read evaluates a read on the current state of the local replica.
func (g *gateway) read(id base.RangeID, req proto.Message) (proto.Message, error) {
	if t, ok := req.(*pb.TxnRequest); ok {
		out := &pb.TxnResponse{}
		return out, g.p.store.Read(id, t, out)
	}
	out := &pb.RangeResponse{}
	return out, g.p.store.Read(id, req, out)
}

// forward sends a call to another node. Without a response, the outcome of a write is unknown, and a read is retried
// elsewhere.
func (g *gateway) forward(c *call, to base.NodeID, id base.RangeID, done func(proto.Message, error)) {
	p := g.p
	n, w := p.n, p.n.w
	target := w.node(to)
	if target == nil || p.peers.down[target.i] {
		done(nil, &base.NotLeader{Range: id}) // nothing was sent
		return
	}
	g.nextID++
	rid := g.nextID
	c.remoteID, c.node, c.incarnation = rid, to, target.incarnation
	g.remoteCalls[rid] = c
	w.tracef("%s forwards a request for %[3]s to %[2]s (try %[4]d)", n.id, to, id, c.tries)
	left := c.deadline.Sub(g.now())
	w.net.send(n.i, target.i, classControl, len(c.data), func() {
		q := target.process
		if q == nil {
			return // the caller notices that the peer is down
		}
		q.do(func() {
			q.heardFrom(n.i)
			q.gateway.serveRemote(id, c, left, func(m proto.Message, err error) {
				w.net.send(target.i, n.i, classControl, 64, func() {
					p.do(func() {
						if g.remoteCalls[rid] != c {
							return
						}
						delete(g.remoteCalls, rid)
						c.remoteID = 0
						done(m, err)
					})
				})
			})
		})
	})
}

// serveRemote handles a call from another gateway.
func (g *gateway) serveRemote(id base.RangeID, c *call, timeout time.Duration, done func(proto.Message, error)) {
	answer := func(m proto.Message, err error) {
		var moved *base.RangeMoved
		if errors.As(err, &moved) {
			err = &base.RangeMoved{
				Range:       moved.Range,
				Descriptors: g.cache.WithNeighbors(moved.Descriptors),
				Absent:      moved.Absent,
			}
		}
		if !g.p.crashed {
			done(m, err)
		}
	}
	g.serveLocal(id, c, g.now().Add(min(timeout, base.RequestTimeout)), answer)
}

// onError retries or ends a call, as decided by meta/route.
func (g *gateway) onError(c *call, err error) {
	if c.ended {
		return
	}
	var moved *base.RangeMoved
	var busy *base.Throttled
	elsewhere, frozen := errors.As(err, &moved), errors.As(err, &busy)
	if c.write && (elsewhere || frozen) {
		g.p.n.w.rules.refused[xxhash.Sum64(c.data)] = true
	}
	g.p.n.w.tracef("%s: request failed: %v", g.p.n.id, err)
	if c.multi.barrier != nil && frozen {
		g.end(c, nil, err) // a blocked write barrier would block other calls
		return
	}
	next := c.route.Failed(g.cache, err, g.now())
	var several *base.SeveralRanges
	if errors.As(next.Err, &several) && g.startMultiRangeRead(c, several) || g.startReadTxn(c, next.Err) {
		return
	}
	if next.Err != nil {
		g.end(c, nil, next.Err)
		return
	}
	if g.cache.Find(c.ks, c.key) == nil {
		g.refreshDescriptor(c)
	}
	if next.Refresh != nil {
		g.refreshDescriptor(c)
		g.p.n.w.count("descriptors refreshed because no leader was found")
	}
	if next.Wait == 0 {
		g.try(c)
		return
	}
	c.waiting = true
	g.waiting = append(g.waiting, c)
	tries := c.tries
	g.p.later(next.Wait, func() {
		if c.waiting && c.tries == tries {
			g.try(c)
		}
	})
}

// refreshDescriptor replaces the lookup in root and meta. After two round trips it caches the descriptor of the newest
// replica.
func (g *gateway) refreshDescriptor(c *call) {
	w := g.p.n.w
	found := w.descriptor(c.ks, c.key)
	w.count("lookups")
	g.p.later(4*w.plan.Network.Delay, func() { g.cache.Put(found) })
}

// onStateChange retries the calls that wait for a leader.
func (g *gateway) onStateChange(ch *raftgroup.StateChange) {
	if ch.Descriptor != nil {
		g.cache.Put(ch.Descriptor)
	}
	waiting := g.waiting
	g.waiting = nil
	for _, c := range waiting {
		if c.waiting {
			g.try(c)
		}
	}
}

// onPeerDown ends the calls to an unreachable node. The outcome of writes is unknown. incarnation 0 means all
// incarnations.
func (g *gateway) onPeerDown(to base.NodeID, life base.Incarnation) {
	for _, rid := range sortedKeys(g.remoteCalls) {
		c, ok := g.remoteCalls[rid]
		if !ok || c.node != to || life != 0 && c.incarnation != life {
			continue
		}
		delete(g.remoteCalls, rid)
		c.remoteID = 0
		if c.write {
			g.end(c, nil, &base.Ambiguous{Cause: errors.New("connection lost")})
		} else {
			c.multi.repeated = true
			g.onError(c, &base.NotLeader{})
		}
	}
}

func (g *gateway) end(c *call, m proto.Message, err error) {
	if c.ended || g.p.crashed {
		return
	}
	c.ended, c.waiting = true, false
	g.abandonRead(c)
	if c.fromClient {
		for i, o := range g.clientCalls {
			if o == c {
				g.clientCalls = append(g.clientCalls[:i], g.clientCalls[i+1:]...)
				break
			}
		}
	}
	c.done(m, err)
}

// errDied is the error for clients whose connection ends with the process.
var errDied = &base.Ambiguous{Cause: errors.New("connection reset")}

// resetClients resets the connections of all clients.
func (g *gateway) resetClients() {
	for co := range g.coroutines {
		g.p.n.w.count(co.name + " interrupted by a crash")
	}
	g.stopCoroutines()
	open := g.clientCalls
	g.clientCalls = nil
	for _, c := range open {
		if !c.ended {
			c.ended = true
			c.done(nil, errDied)
		}
	}
}
