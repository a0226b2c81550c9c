package router

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/tracing"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// Config configures a Router.
type Config struct {
	Node base.NodeID
	// CreatedMicros is the creation time of the cluster, the origin of the revisions of sharded keyspaces.
	CreatedMicros int64
	// UnixMicros is the wall clock that stamps commands. A clock that is behind does no harm. A clock that is ahead
	// raises revisions, which never decrease again. The default is the clock of the machine.
	UnixMicros func() int64
	Tracer     *tracing.Tracer // nil: forwarded requests get no spans
	Logger     *slog.Logger
	// Budget limits the memory of the requests of other nodes, and of their responses. Default: a budget for
	// memory.DefaultLimit.
	Budget *memory.Budget
	// Compactions are those of this node's store. If it is nil, they never lag.
	Compactions Compactions
}

// Peers connects this node to others. transport.GRPC implements it.
type Peers interface {
	OpenStream(ctx context.Context, to base.NodeID, kind transport.StreamKind) (transport.Stream, error)
	Conn(to base.NodeID) grpc.ClientConnInterface
}

// Nodes returns the records of the known nodes.
type Nodes interface {
	Nodes() []*metapb.NodeRecord
}

// Router serves requests of this node's clients and of other nodes. It is safe for concurrent use.
type Router struct {
	cfg    Config
	store  *store.Store
	peers  Peers
	nodes  Nodes
	routes *routes

	pings       pings
	outages     outages
	shortages   Shortages
	lags        lags
	changeSlots chan struct{} // limits concurrent reads of change pages
	nextReplica atomic.Uint64 // round-robin counter for the node that is asked for changes
	nextForRoot atomic.Int64  // index of the node that askRoot asks first
	nextID      atomic.Uint64 // last ID given to a write barrier or a transaction
	attempts    sync.Map      // sequence number → *txnExecutor, for the transaction attempts coordinated here

	mu       sync.Mutex
	streams  map[base.NodeID]*requestStream
	serving  map[*servedStream]struct{}
	draining bool
	changed  chan struct{} // closed and replaced whenever a leader or a descriptor becomes known
	stopped  bool

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// New returns a Router.
func New(cfg Config, s *store.Store, p Peers, n Nodes) *Router {
	if cfg.UnixMicros == nil {
		cfg.UnixMicros = func() int64 { return time.Now().UnixMicro() }
	}
	if cfg.Budget == nil {
		cfg.Budget = memory.NewBudget(memory.DefaultLimit)
	}
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	ctx, cancel := context.WithCancel(context.Background())
	r := &Router{
		cfg:         cfg,
		store:       s,
		peers:       p,
		nodes:       n,
		routes:      newRoutes(),
		pings:       pings{unanswered: make(map[base.NodeID]*ping)},
		outages:     outages{ranges: make(map[base.RangeID]*outage)},
		changeSlots: make(chan struct{}, watchPullsAtOnce),
		streams:     make(map[base.NodeID]*requestStream),
		serving:     make(map[*servedStream]struct{}),
		changed:     make(chan struct{}),
		ctx:         ctx,
		cancel:      cancel,
	}
	r.shortages = Shortages{router: r, reported: make(map[base.NodeID]base.Instant)}
	r.lags = lags{router: r, nodes: make(map[base.NodeID]lag)}
	r.nextID.Store(s.FirstID())
	return r
}

// Start starts the background work. The Router serves requests even before Start.
func (r *Router) Start() {
	r.spawn(r.recoverTxns)
	if r.cfg.Compactions != nil {
		r.spawn(r.lags.follow)
	}
}

// Stop cancels pending requests and waits for all goroutines.
func (r *Router) Stop() {
	r.mu.Lock()
	r.stopped = true
	r.mu.Unlock()
	r.cancel()
	r.wg.Wait()
}

// spawn runs f in a goroutine that Stop waits for. It returns false if the router is stopped.
func (r *Router) spawn(f func()) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.stopped {
		return false
	}
	r.wg.Go(f)
	return true
}

// OnReplicaChanged handles a new leader or descriptor of a local replica, and wakes the requests that wait for one.
func (r *Router) OnReplicaChanged(c raftgroup.StateChange) {
	if c.LeaderNode != 0 || c.Destroyed {
		r.outages.recordEnd(c.Range)
	} else {
		r.outages.record(c.Range, r.store.Now(), true /* continuous */)
	}
	switch {
	case c.Destroyed && desc.IsFrozen(c.Descriptor):
		r.routes.recordSubsumed(c.Descriptor)
	case c.Descriptor != nil:
		r.routes.learn(c.Descriptor)
	}
	r.wake()
}

// OnHibernated drops the cached descriptor of a range whose idle replica hibernates. Ranges of Cairn's own keyspaces
// stay cached, because others are found through them.
func (r *Router) OnHibernated(d *metapb.RangeDescriptor) {
	if base.KeyspaceID(d.GetKeyspaceId()) >= base.KeyspaceDefault {
		r.Forget(d)
	}
}

// wake wakes the requests that wait for a leader or a descriptor.
func (r *Router) wake() {
	r.mu.Lock()
	close(r.changed)
	r.changed = make(chan struct{})
	r.mu.Unlock()
}

// OnSupportGained implements store.SupportObserver. Requests that wait for a silent leader try again at once.
func (r *Router) OnSupportGained() { r.wake() }

// routeChanged returns a channel that is closed at the next change of a leader or a descriptor here.
func (r *Router) routeChanged() <-chan struct{} {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.changed
}

// SinceCreation returns the microseconds since the creation of the cluster, by the wall clock. Revisions of sharded
// keyspaces are based on it.
func (r *Router) SinceCreation() int64 { return r.cfg.UnixMicros() - r.cfg.CreatedMicros }

// Write sends a command to the leader of the range that holds key, and returns its response when it is applied there.
// A transaction or a deletion may have keys in other ranges too.
func (r *Router) Write(ctx context.Context, ks base.KeyspaceID, key []byte, cmd *kvpb.Command) (proto.Message, error) {
	data, err := r.encode(cmd)
	if err != nil {
		return nil, err
	}
	ctx, span := tracing.Start(ctx, "router.write")
	defer span.End(nil)
	for q := r.newWrite(ctx, ks, key, len(data)); ; {
		to, err := r.next(ctx, q) // finds the range, or waits for a leader after a failure
		// Do not return err yet: it may only mean that the command needs several ranges.
		if r.spansRanges(cmd, to.desc) || txn.MaySpanRanges(cmd) && r.needsCoordinator(ctx, q.Keyspace, err) {
			return coordinate(ctx, r, q.Keyspace, func(x txn.Executor) (proto.Message, error) {
				return txn.Write(x, cmd)
			})
		}
		if err != nil {
			return nil, err
		}
		var resp proto.Message
		if to.node == r.cfg.Node {
			if err := r.shortages.admit(to.id, data); err != nil {
				return nil, err
			}
			if err = r.lags.admit(to.id, data); err == nil {
				resp, err = r.store.Propose(ctx, raftgroup.Proposal{Range: to.id, Data: data})
			}
		} else if resp, err = apply.NewResponse(cmd); err == nil {
			err = r.forward(ctx, q, to, cmd, data, resp)
		}
		if err == nil {
			r.recordSuccess(q, to)
			return resp, nil
		}
		q.err = err // r.next decides from the error whether to retry; it never retries an ambiguous write
	}
}

// forward sends a command to another node. A command that publishes descriptors may be applied twice, because an entry
// of the index never goes back to an older generation. Clients wait for such a command just when nodes fail, so it
// moves on to the next node if it is not answered soon.
func (r *Router) forward(
	ctx context.Context, q *request, to target, cmd *kvpb.Command, data []byte, resp proto.Message,
) error {
	const kind = kvpb.RequestKind_REQUEST_KIND_PROPOSE
	if cmd.GetPublishDescriptors() == nil && cmd.GetPublishDescriptor() == nil {
		return r.stream(to.node).call(ctx, to.id, kind, data, resp)
	}
	attempt, cancel := context.WithTimeout(ctx, publishTimeout<<(q.unanswered/publishAttemptsPerDoubling))
	defer cancel()
	err := r.stream(to.node).call(attempt, to.id, kind, data, resp)
	_, isAmbiguous := errors.AsType[*base.Ambiguous](err)
	if err == nil || ctx.Err() != nil || !isAmbiguous && attempt.Err() == nil {
		return err
	}
	if attempt.Err() != nil {
		q.unanswered++
	}
	return &base.NotLeader{Range: to.id}
}

// encode sets a command's time and deletion limit, and marshals it for the Raft log.
func (r *Router) encode(cmd *kvpb.Command) ([]byte, error) {
	if cmd.Body == nil {
		return nil, refusedCommand(errors.New("it is empty")) // in the log, it would stop every replica
	}
	if cmd.NowMicros == 0 {
		cmd.NowMicros = r.SinceCreation()
	}
	cmd.DeleteBytes = uint64(apply.DeleteBytes)
	data, err := proto.Marshal(cmd)
	if len(data) > maxCommandBytes {
		return nil, rpctypes.ErrGRPCRequestTooLarge
	}
	return data, err
}

// Range reads keys of one range, or a consistent snapshot of several ranges (multirange.go).
func (r *Router) Range(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	out := &pb.RangeResponse{}
	if ks < base.KeyspaceDefault && StaleAllowed(ctx) {
		req = proto.CloneOf(req)
		req.Serializable = true
	}
	if req.Serializable {
		if id, ok := r.localRange(ks, req.Key); ok {
			var moved *base.RangeMoved
			err := r.store.ReadCharged(id, req, out, memory.AccountOf(ctx))
			// Unlike mayBeBehind, this asks no leader: a serializable read of a single keyspace must work without one.
			behind := txn.IsFutureRevision(err) && desc.CanSplit(r.routes.find(ks, req.Key))
			if !behind && !errors.As(err, &moved) {
				return out, err
			}
		}
	}
	err := r.read(ctx, ks, req.Key, req, out)
	var several *base.SeveralRanges
	if errors.As(err, &several) {
		return r.readSeveral(ctx, ks, req)
	}
	if r.mayBeBehind(ctx, ks, err) {
		if err = r.BumpRevision(ctx, ks, req.Key, req.Revision); err == nil {
			err = r.read(ctx, ks, req.Key, req, out)
		}
	}
	return out, err
}

// ReadTxn evaluates a read-only transaction.
func (r *Router) ReadTxn(ctx context.Context, ks base.KeyspaceID, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	out := &pb.TxnResponse{}
	err := r.read(ctx, ks, eval.FirstKey(req), req, out)
	if r.needsCoordinator(ctx, ks, err) {
		if err := ChargeReads(ctx, r, ks, LargeReads(req)); err != nil {
			return nil, err
		}
		return coordinate(ctx, r, ks, func(x txn.Executor) (*pb.TxnResponse, error) { return txn.Run(x, req) })
	}
	return out, err
}

// read serves a linearizable read from the local replica, or from another node if there is none.
func (r *Router) read(ctx context.Context, ks base.KeyspaceID, key []byte, req, out proto.Message) error {
	ctx, span := tracing.Start(ctx, "router.read")
	defer span.End(nil)
	var ahead base.NodeID // the leader with which the local replica has failed to catch up
	return r.withRetries(ctx, ks, key, func(to target) error {
		if to.node != ahead {
			to = r.preferLocal(to)
		}
		err := r.readAt(ctx, to, req, out)
		if behind, ok := errors.AsType[*base.NotLeader](err); ok && to.node == r.cfg.Node {
			ahead = behind.HintNode
		}
		return err
	})
}

// readAt reads at one node.
func (r *Router) readAt(ctx context.Context, to target, req, out proto.Message) error {
	account := r.accountFor(ctx, to)
	if to.node == r.cfg.Node {
		return r.readHere(ctx, to.id, req, out, account)
	}
	kind := kvpb.RequestKind_REQUEST_KIND_READ
	switch req.(type) {
	case *pb.TxnRequest:
		kind = kvpb.RequestKind_REQUEST_KIND_READ_TXN
	case *kvpb.PageRequest:
		kind = kvpb.RequestKind_REQUEST_KIND_PAGE
	}
	body, err := proto.Marshal(req)
	if err != nil {
		return err
	}
	if account != nil {
		remote := &kvpb.Request{RangeId: uint64(to.id), Kind: kind, Body: body}
		return r.stream(to.node).readCharged(ctx, remote, out, account)
	}
	return r.stream(to.node).call(ctx, to.id, kind, body, out)
}

// readHere serves a linearizable read from the local replica: at once if it holds a valid lease, and otherwise when it
// has applied all that was committed. If a transaction has locked the keys, it waits until they are unlocked. If that
// takes too long, a follower passes the read to the leader, which alone can keep new transactions out.
func (r *Router) readHere(ctx context.Context, id base.RangeID, req, out proto.Message, account *memory.Account) error {
	err := r.readCaughtUp(ctx, id, req, out, account)
	if locked, ok := err.(*apply.Locked); ok {
		return r.readWhenUnlocked(ctx, locked, req, out)
	}
	return err
}

func (r *Router) readCaughtUp(
	ctx context.Context, id base.RangeID, req, out proto.Message, account *memory.Account,
) error {
	var usedBefore int64
	if account != nil {
		usedBefore = account.Used()
	}
	if served, err := r.store.ReadLeased(id, req, out, account); served {
		return err
	}
	if account != nil {
		account.Rewind(usedBefore) // the lease may have ended after the read
	}
	limit, leader := laggingReadTimeout, r.localReplica(id).Leader
	if leader == 0 || leader == r.cfg.Node { // no other node is known to be ahead
		limit, leader = base.RequestTimeout, 0
	}
	if err := r.store.AwaitReadWithin(ctx, id, limit); err != nil {
		if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
			return &base.NotLeader{Range: id, HintNode: leader}
		}
		return err
	}
	return r.store.ReadCharged(id, req, out, account)
}

// localRange returns the range of a key if this node has a replica of it.
func (r *Router) localRange(ks base.KeyspaceID, key []byte) (base.RangeID, bool) {
	d := r.routes.find(ks, key)
	if d == nil || !r.readsLocally(base.RangeID(d.RangeId)) {
		return 0, false
	}
	return base.RangeID(d.RangeId), true
}
