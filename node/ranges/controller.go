// Package ranges changes ranges: it creates, moves, splits, merges, publishes and drops them, on the node that leads
// each range. (node/placement decides where replicas belong, and node/store runs the replicas held here.)
//
// For each range that this node leads, the Controller repeats one cycle: observe, decide, take one idempotent step. It
// publishes the descriptor to the index, completes interrupted merges, and takes the steps that a scheduler has
// assigned. meta/change derives the next step from the stored descriptor, so any node can continue the work of another.
// The Controller also splits large and hot ranges, merges small ones, and removes replicas that no longer belong to
// their range.
//
// One such cycle is called a visit. A range is visited when it changes. While work remains, the range is also polled,
// because no event reports that a follower has caught up. Ranges without work are not visited, so ten thousand of them
// cost nothing. A visit that hangs holds up no other range (queue.go).
package ranges

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/transport"
)

// Config configures a Controller.
type Config struct {
	Node       base.NodeID
	UnixMicros func() int64 // wall clock
	// Locality is that of change.Observed.
	Locality func(base.NodeID) []*metapb.LocalityTier
	// Health and NamesFile are those of KeyspacesConfig.
	Health    func() []*metapb.NodeHealth
	NamesFile string
	Logger    *slog.Logger
}

// Peers returns which nodes are reachable. transport.GRPC implements it.
type Peers interface {
	Peers() []transport.PeerStatus
}

// Shards knows the data of the ranges that stand for shards of a database. shards.Shards implements it.
type Shards interface {
	// ChangeBlockers returns what holds up a change of the range's replicas. The replicas in lagging must not vote or
	// lead yet, because their data has not caught up. If wait is not empty, it explains why no replica may change now.
	ChangeBlockers(ctx context.Context, st *raftgroup.Status) (lagging []base.ReplicaID, wait string)
	// HandOver starts a planned change of the leader. It does not wait for the result. It returns false if the range
	// does not stand for a shard.
	HandOver(base.RangeID, base.ReplicaID) bool
	// Obstacles returns why replicas of a shard that this node leads must not take over now.
	Obstacles(*metapb.RangeDescriptor) map[base.ReplicaID]string
	// Stuck returns the nodes, ascending, of those lagging replicas that have made no progress for a while.
	Stuck(d *metapb.RangeDescriptor, lagging []base.ReplicaID) []base.NodeID
	// Bytes returns the size of the local copy.
	Bytes(base.RangeID) int64
	// TransferProgress returns how many bytes of the shard's data have been sent to its learners.
	TransferProgress(*metapb.RangeDescriptor) (sent, total uint64)
}

// Controller changes the ranges that this node leads. It is safe for concurrent use.
type Controller struct {
	nodepb.UnimplementedRangesServer
	cfg       Config
	store     *store.Store
	router    *router.Router
	peers     Peers
	nodes     router.Nodes
	shards    Shards
	keyspaces *Keyspaces
	reports   *Reports
	queue     *queue
	publisher *publisher
	splits    struct{ size, load atomic.Uint64 }     // numbers of automatic splits, by reason
	merging   sync.Map                               // the base.RangeIDs of the right shards in calls of MergeShards
	policies  atomic.Pointer[[]*metapb.PolicyRecord] // nil until SetPolicies is called

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu          sync.Mutex
	states      map[base.RangeID]*state
	written     map[base.RangeID]struct{} // ranges written since the last size check
	quietTicks  map[base.RangeID]int      // size checks since the last write
	lagging     map[base.RangeID]struct{} // ranges led here that had a lagging replica at the last visit
	alignments  map[base.RangeID]alignment
	assignments map[base.RangeID]*change.Assignment
}

// state is what the controller remembers of a range between visits. All fields except the last one belong to the worker
// that visits the range.
type state struct {
	publishedGeneration uint64    // generation that the index has acknowledged
	leaderlessSince     time.Time // start of the local replica's time without a leader
	frozen              frozenSince
	lastStep            time.Time
	failures            int              // consecutive visits that failed
	quarantined         []base.ReplicaID // followers that were found in quarantine before a transfer
	awaitsFollowers     bool             // a follower on a reachable node was behind at the last visit
	rechecks            int              // early visits since awaitsFollowers was set
	// loggedUnsplittable is set once the log has said that the range is hot, but that no split would help.
	loggedUnsplittable bool

	work work // guarded by Controller.mu
}

// work lists the extra tasks for the next visit of a range, besides its regular steps.
type work struct {
	checkSize bool            // the range was written: check its size
	tryMerge  bool            // the range has been quiet: merge it with its neighbors if they are small
	hot       *store.HotRange // the range serves many requests: split it
}

// New returns a Controller. Start runs it.
func New(cfg Config, s *store.Store, rt *router.Router, p Peers, n router.Nodes, sh Shards) *Controller {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	ctx, cancel := context.WithCancel(context.Background())
	c := &Controller{
		cfg:         cfg,
		store:       s,
		router:      rt,
		peers:       p,
		nodes:       n,
		shards:      sh,
		queue:       newQueue(),
		ctx:         ctx,
		cancel:      cancel,
		states:      make(map[base.RangeID]*state),
		written:     make(map[base.RangeID]struct{}),
		quietTicks:  make(map[base.RangeID]int),
		lagging:     make(map[base.RangeID]struct{}),
		alignments:  make(map[base.RangeID]alignment),
		assignments: make(map[base.RangeID]*change.Assignment),
	}
	c.publisher = newPublisher(rt, s.Has, cfg.Logger)
	c.reports = NewReports(s.Incarnation(), c.measure)
	c.keyspaces = NewKeyspaces(KeyspacesConfig{
		Cluster:       cluster{rt},
		Nodes:         c.candidates,
		Health:        cfg.Health,
		ListUnclaimed: cluster{rt}.listUnclaimed,
		UnixMicros:    cfg.UnixMicros,
		NamesFile:     cfg.NamesFile,
		Logger:        cfg.Logger,
	})
	return c
}

// Keyspaces returns the keyspaces of the cluster.
func (c *Controller) Keyspaces() *Keyspaces { return c.keyspaces }

// SetPolicies passes the stored policies, which must not be modified afterwards. The controller starts no automatic
// split or merge before the first call, because a policy may rule it out.
func (c *Controller) SetPolicies(records []*metapb.PolicyRecord) { c.policies.Store(&records) }

// splitLimits returns the limits at which a range splits.
func (c *Controller) splitLimits(d *metapb.RangeDescriptor) policy.RangeLimits {
	records := c.policies.Load()
	if records == nil {
		return policy.RangeLimits{}
	}
	return policy.RangeLimitsOf(*records, base.KeyspaceID(d.KeyspaceId))
}

// measure returns the descriptor and the approximate size of a local range.
func (c *Controller) measure(id base.RangeID) (*metapb.RangeDescriptor, int64, bool) {
	v := c.store.View(id)
	if v == nil {
		return nil, 0, false
	}
	bytes, err := c.size(v.Descriptor)
	return v.Descriptor, bytes, err == nil
}

// size returns the size of a local range: of its keys, or of the shard that it stands for.
func (c *Controller) size(d *metapb.RangeDescriptor) (int64, error) {
	if base.KeyspaceID(d.KeyspaceId).Managed() {
		return c.shards.Bytes(base.RangeID(d.RangeId)), nil
	}
	return c.store.Size(d)
}

// unreachable returns the nodes that cannot be reached now. A node without any traffic so far counts as reachable; the
// first message will show whether it is.
func (c *Controller) unreachable() (down []base.NodeID) {
	for _, p := range c.peers.Peers() {
		if !p.Up && p.Node != c.cfg.Node {
			down = append(down, p.Node)
		}
	}
	return down
}

// Start starts the workers and the periodic checks.
func (c *Controller) Start() {
	c.visitAll()
	c.wg.Go(func() { c.queue.run(c.visit) })
	c.wg.Go(func() { c.publisher.run(c.ctx) })
	c.wg.Go(c.watchSizes)
	c.wg.Go(c.watchLoads)
	c.wg.Go(c.watchLagging)
	c.wg.Go(c.watchTombstones)
	c.wg.Go(func() { c.keyspaces.watchNames(c.ctx, c.cfg.Node) })
}

// Stop stops the Controller and waits for its goroutines. The next leader of each range completes the pending steps.
func (c *Controller) Stop() {
	c.cancel()
	c.queue.close()
	c.wg.Wait()
}

// enqueue schedules a visit of a range.
func (c *Controller) enqueue(id base.RangeID) {
	st, _ := c.store.State(id)
	c.queue.add(id, isUrgent(st.Descriptor))
}

// isUrgent reports whether a range belongs to Cairn's own keyspaces, on which all other ranges depend. d is nil if the
// replica hibernates or has no snapshot yet.
func isUrgent(d *metapb.RangeDescriptor) bool {
	return d != nil && base.KeyspaceID(d.KeyspaceId) < base.KeyspaceDefault
}

// addWork calls set to add a task to the work of a range, and schedules a visit.
func (c *Controller) addWork(id base.RangeID, set func(*work)) {
	c.mu.Lock()
	set(&c.state(id).work)
	c.mu.Unlock()
	c.enqueue(id)
}

// state returns the state of a range. c.mu is held.
func (c *Controller) state(id base.RangeID) *state {
	s := c.states[id]
	if s == nil {
		s = &state{}
		c.states[id] = s
	}
	return s
}

// visitAll schedules a visit of every range.
func (c *Controller) visitAll() {
	for _, id := range c.store.Ranges() {
		c.enqueue(id)
	}
}

// OnReplicaChanged implements store.ReplicaObserver.
func (c *Controller) OnReplicaChanged(ch raftgroup.StateChange) {
	c.reports.OnReplicaChanged(ch)
	c.queue.add(ch.Range, isUrgent(ch.Descriptor))
}

// OnApplied implements store.ApplyObserver. The size of the range may have changed.
func (c *Controller) OnApplied(a store.Applied) {
	c.mu.Lock()
	c.written[a.Range] = struct{}{}
	c.mu.Unlock()
}

// OnShardChanged implements shards.Observer.
func (c *Controller) OnShardChanged(id base.RangeID) { c.enqueue(id) }

// OnShardSized implements shards.Observer.
func (c *Controller) OnShardSized(id base.RangeID, bytes int64, usage shard.Usage) {
	c.reports.SetSize(id, bytes)
	c.reports.SetCopyTime(id, usage.CopyTime)
	c.reports.SetNeeds(id, bytes, usage.Needs)
}

// OnConditionsChanged implements shards.Observer.
func (c *Controller) OnConditionsChanged(id base.RangeID, conditions []*metapb.Condition) {
	c.reports.SetConditions(id, conditions)
}

// OnShardBackingUp implements shards.Observer.
func (c *Controller) OnShardBackingUp(id base.RangeID, running bool) {
	c.reports.SetBackingUp(id, running)
}

// PeerUp implements transport.PeerObserver. It retries the steps that may have failed while the node was down.
func (c *Controller) PeerUp(base.NodeID) { c.visitAll() }

// PeerDown implements transport.PeerObserver. It does nothing: the replicas on that node lag, so watchLagging polls
// their ranges anyway.
func (c *Controller) PeerDown(base.NodeID, error) {}

// SplitCounts returns how many ranges this node has split because of their size, because of their load, and on request,
// since it started.
func (c *Controller) SplitCounts() (size, load, requested uint64) {
	return c.splits.size.Load(), c.splits.load.Load(), c.keyspaces.splits.Load()
}
