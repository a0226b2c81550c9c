package shards

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// Config configures Shards.
type Config struct {
	Node   base.NodeID
	Groups []Group
	Events *events.Log // nil: events are discarded
	Logger *slog.Logger
}

// Shards runs the copies of shards on this node. It is safe for concurrent use. The methods that report changes do not
// block.
type Shards struct {
	nodepb.UnimplementedShardsServer
	cfg        Config
	store      *store.Store
	router     *router.Router
	nodes      router.Nodes
	observer   Observer
	ranges     Ranges
	attempts   attempts
	configured <-chan struct{}     // see LeadAfter
	monitors   map[*Group]*monitor // immutable
	handOvers  *semaphore.Weighted
	policies   atomic.Pointer[[]*metapb.PolicyRecord]
	bytes      atomic.Int64  // total size of all copies
	stopping   atomic.Bool   // HandOverAll was called
	reviewsDue chan struct{} // wakes reviewSets; capacity 1

	startedAt time.Time

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu      sync.Mutex
	running bool
	copies  map[base.RangeID]*localCopy // the copy of the shard that each range stands for now
	parts   map[partID]*localCopy       // all copies of partitioned shards, including outdated ones
	spans   map[string]*spans           // by the name of the group
	owners  map[shardName]*localCopy    // the copies that have data in a storage (see claim)

	obstructed      map[*localCopy]bool // copies whose obstacle, or its end, has to be reported; guarded by mu
	obstacleChanged chan struct{}       // wakes reportObstacles; capacity 1
}

// New returns the shards of a node. Start runs them.
func New(cfg Config, s *store.Store, rt *router.Router, n router.Nodes) (*Shards, error) {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	cfg.Groups = slices.Clone(cfg.Groups)
	for i := range cfg.Groups {
		if g := &cfg.Groups[i]; g.Socket != "" {
			a, err := newAgent(g, s)
			if err != nil {
				return nil, err
			}
			g.Storage = a
		}
	}
	ctx, cancel := context.WithCancel(context.Background())
	sh := &Shards{
		cfg:             cfg,
		store:           s,
		router:          rt,
		nodes:           n,
		attempts:        attempts{byID: map[uint64]*attempt{}, byRange: map[base.RangeID]*attempt{}},
		ctx:             ctx,
		cancel:          cancel,
		monitors:        make(map[*Group]*monitor),
		handOvers:       semaphore.NewWeighted(int64(idleHandOvers * max(1, runtime.GOMAXPROCS(0)/coresPerHandOver))),
		copies:          make(map[base.RangeID]*localCopy),
		parts:           make(map[partID]*localCopy),
		spans:           make(map[string]*spans),
		owners:          make(map[shardName]*localCopy),
		obstructed:      make(map[*localCopy]bool),
		reviewsDue:      make(chan struct{}, 1),
		obstacleChanged: make(chan struct{}, 1),
	}
	for i := range cfg.Groups {
		if g := &cfg.Groups[i]; g.Storage == nil {
			g.Storage = newService(sh, g)
		}
		sh.monitors[&cfg.Groups[i]] = newMonitor(sh, &cfg.Groups[i])
	}
	sh.SetPolicies(nil)
	return sh, sh.loadClaims()
}

// Observe sets the observer. Call it before Start.
func (s *Shards) Observe(o Observer) { s.observer = o }

// ReshardWith sets the part that changes ranges. Call it before Start.
func (s *Shards) ReshardWith(r Ranges) { s.ranges = r }

// LeadAfter keeps the copies of configurable storages from leading until a channel is closed. Call it before Start.
func (s *Shards) LeadAfter(configured <-chan struct{}) { s.configured = configured }

// Start starts the copies of the local replicas, and deletes those whose replica was removed before the node stopped.
// The store must have started.
func (s *Shards) Start() {
	s.startedAt = time.Now()
	for _, v := range s.store.Views() {
		s.getOrCreateCopy(v.Descriptor)
	}
	s.mu.Lock()
	s.running = s.ctx.Err() == nil
	parts := slices.Collect(maps.Values(s.parts))
	s.mu.Unlock()
	for _, c := range s.allCopies() {
		c.mu.Lock()
		c.removed = c.removed || !s.store.Has(c.id)
		c.mu.Unlock()
		s.wake(c)
	}
	for _, c := range parts {
		s.wake(c)
	}
	s.wg.Go(s.reportObstacles)
	s.wg.Go(s.reviewSets)
	for i := range s.cfg.Groups {
		s.wg.Go(s.monitors[&s.cfg.Groups[i]].run)
		if a, ok := s.cfg.Groups[i].Storage.(*agent); ok {
			s.wg.Go(func() { a.run(s) })
		}
	}
}

// Stop stops all work. Calls of the storage are cancelled. No copy in this process leads afterwards, and the copies of
// an agent stop leading when their loan of the lease expires.
func (s *Shards) Stop() {
	s.mu.Lock()
	s.running = false
	for _, c := range s.copies {
		c.mu.Lock() // no backupRunner starts afterwards
		c.setServing(nil)
		c.mu.Unlock()
	}
	s.mu.Unlock()
	s.cancel()
	s.wg.Wait()
}

// StopOwners cancels the functions of the shards that the node could not hand over, and waits for them. It returns an
// error if one of them does not return. Call it after HandOverAll.
func (s *Shards) StopOwners(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, ownerStopTimeout)
	defer cancel()
	var all errgroup.Group
	for _, c := range s.allCopies() {
		if c.group == nil || c.group.Socket != "" || !c.group.IsDataless() {
			continue
		}
		all.Go(func() error {
			if err := c.group.Storage.Drop(ctx, c.shard); err != nil {
				return fmt.Errorf("cannot stop %s: %w", c.shardName, err)
			}
			return nil
		})
	}
	return all.Wait()
}

// OnReplicaChanged implements store.ReplicaObserver.
func (s *Shards) OnReplicaChanged(ch raftgroup.StateChange) {
	c := s.findCopy(ch.Range)
	if !ch.Destroyed && (c == nil || ch.Descriptor != nil && !c.isShardOf(ch.Descriptor)) {
		c = s.getOrCreateCopy(ch.Descriptor)
	}
	if c != nil {
		c.onReplicaChanged(&ch)
		s.wake(c)
	}
}

// OnApplied implements store.ApplyObserver. A new leader may be waiting for an entry (leadership.Standing).
func (s *Shards) OnApplied(a store.Applied) {
	if c := s.findCopy(a.Range); c != nil {
		s.wake(c)
	}
}

// OnSilenceChanged implements store.SilenceObserver.
func (s *Shards) OnSilenceChanged() { signal(s.reviewsDue) }

// SetPolicies applies the stored policies: the limits of copying, min_copies and failover_after. The default of
// failover_after depends on the kind of storage, so this package computes the setting for all keyspaces. The records
// must not be modified afterwards.
func (s *Shards) SetPolicies(records []*metapb.PolicyRecord) {
	previous := s.policies.Swap(&records)
	s.applyFailoverAfter()
	signal(s.reviewsDue)
	for _, r := range records {
		if r.ShardGroup != "" && r.Generation != policy.Of(*previous, base.KeyspaceID(r.KeyspaceId)).GetGeneration() {
			s.wakeLeaders(r.ShardGroup)
		}
	}
}

// Own answers one request of a service in another process. It waits until there is news, or the lease needs renewal.
func (s *Shards) Own(ctx context.Context, req *clusterpb.OwnRequest) (*clusterpb.OwnResponse, error) {
	for i := range s.cfg.Groups {
		if v, ok := s.cfg.Groups[i].Storage.(*service); ok && v.group.Name == req.Group {
			return v.poll(ctx, req)
		}
	}
	return nil, &base.Refused{
		For:     base.RefusedUnknown,
		Reason:  "this node expects no service for the group " + req.Group,
		Instead: "start it with --owner group=" + req.Group + ",shards=N",
	}
}

func (s *Shards) loadClaims() error {
	records, err := s.store.ShardCopies()
	for _, r := range records {
		c := s.add(r)
		c.record, s.owners[c.shardName] = r, c
		if c.isPartitioned() {
			c.slot.Store(r.Slot)
			s.spansOf(r.Group).Put(r)
		}
	}
	return err
}

// getOrCreateCopy returns the copy of a range, and creates it if necessary. If the range stood for another shard
// before, the copy of that shard becomes outdated. getOrCreateCopy returns nil if the range does not stand for a shard,
// or if a later shard has replaced that of d.
func (s *Shards) getOrCreateCopy(d *metapb.RangeDescriptor) *localCopy {
	if d.GetShard() == nil {
		return nil
	}
	r := &metapb.ShardCopy{RangeId: d.RangeId, Group: d.Shard.Group, Shard: desc.ShardNumber(d)}
	if !desc.Partitioned(d) {
		return s.add(r)
	}
	r.KeyspaceId, r.Start, r.End, r.Generation = d.KeyspaceId, d.Start, d.End, d.Generation
	s.mu.Lock()
	former := s.copies[base.RangeID(d.RangeId)]
	if former != nil && !former.isShardOf(d) && d.Generation < former.part.Generation {
		s.mu.Unlock()
		return nil
	}
	c := s.addLocked(r)
	s.copies[c.id] = c
	s.mu.Unlock()
	if former != nil && former != c {
		former.onReplicaChanged(&raftgroup.StateChange{Destroyed: true})
		s.wake(former)
	}
	return c
}

// wakeLeaders lets the leaders of a group act on its new policy.
func (s *Shards) wakeLeaders(group string) {
	for _, c := range s.allCopies() {
		if c.groupName == group && c.serving.Load() != nil {
			s.wake(c)
		}
	}
}

// reviewSets reviews all shards after each event that concerns a whole node.
func (s *Shards) reviewSets() {
	for {
		select {
		case <-s.reviewsDue:
		case <-s.ctx.Done():
			return
		}
		for _, c := range s.allCopies() {
			s.review(c)
		}
	}
}
