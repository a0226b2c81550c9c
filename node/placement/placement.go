package placement

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/recorder"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// Config configures a Placement.
type Config struct {
	Node   base.NodeID
	Events *events.Log // nil: events are discarded
	// Passes records the planner's inputs and decisions, with timestamps from UnixMicros. If it is nil, nothing is
	// recorded.
	Passes     *recorder.Recorder
	UnixMicros func() int64
	// OnPolicies is called with all stored policies when they were first read, and whenever one has changed.
	OnPolicies func([]*metapb.PolicyRecord)
	Logger     *slog.Logger
}

// Members is what a Placement needs to know of the nodes. membership.Members implements it.
type Members interface {
	router.Nodes
	// Health returns the known health of all nodes.
	Health() (nodes []*metapb.NodeHealth, by base.NodeID, age time.Duration)
	// WantAllHealth makes Health include the healthy nodes too. It blocks until their data has arrived, or for the
	// given time at most.
	WantAllHealth(wait time.Duration)
	// Load returns the load of this node, or nil if it is unknown.
	Load() *metapb.NodeLoad
	// CheckAcceptsReplicas returns why this node accepts no replicas now, or nil.
	CheckAcceptsReplicas() error
}

// Shards is the database's storage on this node. shards.Shards implements it.
type Shards interface {
	// Refusal returns the reason why the storage refuses the copy of a range, or "".
	Refusal(base.RangeID) string
	// ReadNeeds asks a node for the space that another copy of its shard takes now. It returns nil without an answer.
	ReadNeeds(context.Context, *metapb.RangeDescriptor, base.NodeID) map[string]int64
	// OrderRebuild makes a node set its copy of a shard aside. An error is the reason why the copy stays.
	OrderRebuild(_ context.Context, _ *metapb.RangeDescriptor, _ base.NodeID, id uint64, reason string) (bool, error)
}

// Placement runs the schedulers of this node, and accepts or rejects replicas for it. It is safe for concurrent use.
// The methods that report changes do not block.
type Placement struct {
	nodepb.UnimplementedSchedulerServer
	cfg       Config
	store     *store.Store
	router    *router.Router
	members   Members
	shards    Shards
	admission *admission
	events    [scheduler.Unblocked + 1]atomic.Uint64 // by event kind

	wake    chan struct{} // capacity 1; signals a leader change of an index range
	sysWake chan struct{} // capacity 1; signals a change of the records in sys
	loaded  chan struct{} // closed when those records have been read for the first time
	ctx     context.Context
	cancel  context.CancelFunc
	wg      sync.WaitGroup

	mu       sync.Mutex
	started  uint64 // number of schedulers started
	sysState *sysState
	changed  map[base.RangeID]struct{} // index ranges to check
	runners  map[base.RangeID]*runner
}

// New returns a Placement. Start runs it.
func New(cfg Config, s *store.Store, rt *router.Router, m Members, sh Shards) *Placement {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	ctx, cancel := context.WithCancel(context.Background())
	p := &Placement{
		cfg:      cfg,
		store:    s,
		router:   rt,
		members:  m,
		shards:   sh,
		wake:     make(chan struct{}, 1),
		sysWake:  make(chan struct{}, 1),
		loaded:   make(chan struct{}),
		ctx:      ctx,
		cancel:   cancel,
		sysState: &sysState{},
		changed:  make(map[base.RangeID]struct{}),
		runners:  make(map[base.RangeID]*runner),
	}
	p.admission = newAdmission(p.capacity, s.Now)
	return p
}

// Start starts the schedulers of the index ranges that this node leads, now and later.
func (p *Placement) Start() {
	p.wg.Go(p.run)
	p.wg.Go(p.watchSys)
	p.wg.Go(p.throttle)
}

// Stop stops all schedulers. Their assignments are not withdrawn, and expire after change.AssignTimeout.
func (p *Placement) Stop() {
	p.cancel()
	p.wg.Wait()
}

// Reserve implements nodepb.SchedulerServer: it accepts or rejects a replica for this node.
func (p *Placement) Reserve(_ context.Context, req *kvpb.ReserveRequest) (*kvpb.ReserveResponse, error) {
	if reason := p.shards.Refusal(base.RangeID(req.RangeId)); reason != "" && !req.Release {
		return &kvpb.ReserveResponse{Refused: reason, Final: true}, nil
	}
	return p.admission.reserve(req), nil
}

// OnReplicaChanged implements store.ReplicaObserver.
func (p *Placement) OnReplicaChanged(c raftgroup.StateChange) {
	ks := base.KeyspaceID(c.Descriptor.GetKeyspaceId())
	if p.runner(c.Range) != nil || ks == base.KeyspaceRoot || ks == base.KeyspaceMeta {
		p.requestSync(c.Range)
	}
}

// requestSync makes run call syncRunner for an index range. It does not block.
func (p *Placement) requestSync(id base.RangeID) {
	p.mu.Lock()
	p.changed[id] = struct{}{}
	p.mu.Unlock()
	signal(p.wake)
}

// OnApplied implements store.ApplyObserver.
func (p *Placement) OnApplied(a store.Applied) {
	if len(a.Index) > 0 {
		if r := p.runner(a.Range); r != nil {
			r.index.enqueue(a.Index)
		}
	}
	if a.Range == base.RangeSys {
		p.sysChanged()
	}
}

// OnNodesChanged is called when node records have changed. It does not block. Changes of a node's health need no such
// call, because the runners poll for them.
func (p *Placement) OnNodesChanged() {
	for _, r := range p.allRunners() {
		r.update(func(r *runner) { r.nodesChanged = true })
	}
}

// sysChanged makes watchSys read the records again.
func (p *Placement) sysChanged() { signal(p.sysWake) }

func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// run starts and stops schedulers as this node gains and loses index ranges. It starts none before it knows the
// policies and operations: with the default policy, a scheduler would remove replicas and ignore constraints.
func (p *Placement) run() {
	select {
	case <-p.loaded:
	case <-p.ctx.Done():
		return
	}
	for {
		select {
		case <-p.wake:
		case <-p.ctx.Done():
			for _, r := range p.allRunners() {
				r.stop()
			}
			return
		}
		p.mu.Lock()
		ids := slices.Sorted(maps.Keys(p.changed))
		clear(p.changed)
		p.mu.Unlock()
		for _, id := range ids {
			p.syncRunner(id)
		}
	}
}

// syncRunner ensures that an index range has a scheduler here if and only if this node leads it.
func (p *Placement) syncRunner(id base.RangeID) {
	st, ok := p.store.State(id)
	view, err := p.store.LoadView(id)
	r := p.runner(id)
	switch leads := ok && view != nil && st.Role == raftgroup.Leader; {
	case err != nil && st.Role == raftgroup.Leader: // the replica may not change again for a long time
		time.AfterFunc(base.RetryMax, func() { p.requestSync(id) })
	case leads && r == nil:
		p.mu.Lock()
		p.started++
		r = newRunner(p, view.Descriptor, scheduler.Config{
			Node:       p.cfg.Node,
			Instance:   uint64(p.store.Incarnation())<<16 | p.started&0xffff,
			Index:      base.KeyspaceID(view.Descriptor.KeyspaceId),
			Seed:       uint64(p.store.Incarnation())<<32 ^ uint64(p.cfg.Node)<<16 ^ p.started,
			KeepPasses: p.cfg.Passes != nil,
		})
		p.runners[id] = r
		p.mu.Unlock()
		p.sysChanged() // the stored records may be outdated
		p.wg.Go(r.run)
	case leads:
		r.setDescriptor(view.Descriptor)
	case r != nil:
		p.mu.Lock()
		delete(p.runners, id)
		p.mu.Unlock()
		r.stop()
	}
}

func (p *Placement) runner(id base.RangeID) *runner {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.runners[id]
}

func (p *Placement) allRunners() []*runner {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.SortedFunc(maps.Values(p.runners), func(a, b *runner) int {
		return cmp.Compare(a.index.id, b.index.id)
	})
}
