package lease

import (
	"context"
	"log/slog"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
)

// Leases grants, renews, attaches and revokes the leases of this node's clients. It also answers other nodes' queries
// about the ranges that this node leads. It is safe for concurrent use.
type Leases struct {
	*Lessor
	nodepb.UnimplementedLeasesServer
	router     *router.Router
	keepAlives keepAlives
	repairs    sync.Map // its keys are the recoveries whose repair has started
}

// New returns the leases of a node. Start runs them.
func New(s *store.Store, rt *router.Router, log *slog.Logger) *Leases {
	l := &Leases{router: rt}
	l.Lessor = NewLessor(Config{Store: s, Cluster: l, Logger: log})
	return l
}

// QueryLeases implements nodepb.LeasesServer.
func (l *Leases) QueryLeases(ctx context.Context, q *kvpb.QueryLeasesRequest) (*kvpb.QueryLeasesResponse, error) {
	id := base.RangeID(q.RangeId)
	if err := l.router.CheckLeads(id); err != nil {
		return nil, err
	}
	return l.AnswerWithin(ctx, id, q)
}

// query asks the leader of the range that holds key. newQuery is called for each attempt, with the current descriptor.
func (l *Leases) query(
	ctx context.Context,
	ks base.KeyspaceID,
	key []byte,
	newQuery func(*metapb.RangeDescriptor) *kvpb.QueryLeasesRequest,
) (out *kvpb.QueryLeasesResponse, err error) {
	err = l.router.OnLeader(ctx, ks, key, func(ctx context.Context, leader router.Leader) (err error) {
		q := newQuery(leader.Range)
		q.KeyspaceId, q.RangeId = uint64(ks), leader.Range.RangeId
		out, err = nodepb.NewLeasesClient(leader.Conn).QueryLeases(ctx, q)
		return err
	})
	return out, err
}

// routerExecutor executes the steps of a Coordinator with the router.
type routerExecutor struct {
	leases   *Leases
	ctx      context.Context
	keyspace base.KeyspaceID
}

var _ Executor = routerExecutor{}

func (l *Leases) coordinator(ctx context.Context, ks base.KeyspaceID) Coordinator {
	return Coordinator{Keyspace: ks, Executor: routerExecutor{l, ctx, ks}}
}

// Propose implements Executor.
func (s routerExecutor) Propose(key []byte, cmd *kvpb.Command) (proto.Message, error) {
	cmd.NowMicros = 0 // the router then sets the current time, instead of keeping that of an earlier attempt
	return s.leases.router.Write(s.ctx, s.keyspace, key, cmd)
}

// Query implements Executor.
func (s routerExecutor) Query(key []byte, q *kvpb.QueryLeasesRequest) (*kvpb.QueryLeasesResponse, error) {
	return s.leases.query(s.ctx, s.keyspace, key, func(*metapb.RangeDescriptor) *kvpb.QueryLeasesRequest {
		return q
	})
}

// Revision implements Executor.
func (s routerExecutor) Revision(key []byte) (int64, error) {
	resp, err := s.leases.router.Range(s.ctx, s.keyspace, &pb.RangeRequest{Key: key, CountOnly: true})
	return resp.GetHeader().GetRevision(), err
}

// Descriptor implements Executor.
func (s routerExecutor) Descriptor(key []byte) (*metapb.RangeDescriptor, error) {
	return s.leases.router.Descriptor(s.ctx, s.keyspace, key)
}

// Each implements Executor.
func (routerExecutor) Each(n int, do func(i int)) {
	var all errgroup.Group
	all.SetLimit(maxParallelSteps)
	for i := range n {
		all.Go(func() error {
			do(i)
			return nil
		})
	}
	_ = all.Wait() // no call returns an error
}

// DetachAll implements Executor.
func (s routerExecutor) DetachAll(l *kvpb.LeaseRecord) (int64, error) {
	return s.leases.router.Detach(s.ctx, s.keyspace, l)
}

// WriteAttached repeats a write that its range refused because it does not know a lease of the write. It attaches the
// leases to the range first.
func (l *Leases) WriteAttached(
	ctx context.Context, ks base.KeyspaceID, key []byte, cmd *kvpb.Command,
) (proto.Message, error) {
	if splits, err := l.router.CanSplit(ctx, ks); err != nil {
		return nil, err
	} else if !splits {
		return nil, rpctypes.ErrGRPCLeaseNotFound // all leases of the keyspace are in the range
	}
	return l.coordinator(ctx, ks).WriteAttached(key, cmd)
}

// Grant creates a lease. ttl is in seconds.
func (l *Leases) Grant(ctx context.Context, ks base.KeyspaceID, id, ttl int64) (*kvpb.LeaseGrantResponse, error) {
	return l.coordinator(ctx, ks).Grant(id, ttl)
}

// Revoke ends a lease and deletes its keys. See Coordinator.Revoke.
func (l *Leases) Revoke(
	ctx context.Context, ks base.KeyspaceID, id int64, writable *kvpb.LeaseSpans,
) (revision int64, err error) {
	return l.coordinator(ctx, ks).Revoke(id, writable)
}

// EndLease implements Cluster.
func (l *Leases) EndLease(
	ctx context.Context, ks base.KeyspaceID, ending *kvpb.LeaseRevokeResponse,
) (revision int64, err error) {
	return l.coordinator(ctx, ks).End(ending)
}

// SinceCreation implements Cluster.
func (l *Leases) SinceCreation() int64 { return l.router.SinceCreation() }

// TimeToLive returns the remaining time of a lease.
func (l *Leases) TimeToLive(ctx context.Context, ks base.KeyspaceID, id int64) (*kvpb.QueryLeasesResponse, error) {
	return l.coordinator(ctx, ks).TimeToLive(id)
}

// Keys returns the keys attached to a lease, in order.
func (l *Leases) Keys(ctx context.Context, ks base.KeyspaceID, rec *kvpb.LeaseRecord) ([][]byte, error) {
	return l.coordinator(ctx, ks).Keys(rec)
}

// List returns all leases of a keyspace. The one that expires first comes first.
func (l *Leases) List(ctx context.Context, ks base.KeyspaceID) (ids []int64, revision int64, err error) {
	return l.coordinator(ctx, ks).List()
}
