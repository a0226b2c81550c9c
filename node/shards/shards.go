// Package shards manages the copies of shards on this node: it tells the database which copies to open, follow and
// drop, and which of them leads.
//
// meta/shards/leadership decides the steps, one copy at a time. A copy without work has no goroutine and no timer, so
// idle shards cost nothing.
//
//	copy.go      the loop of one copy; start here
//	steps.go     follow, lead, propose
//	fence.go     both sides of Fence
//	handover.go  planned changes of the leader
//	reshard.go   the leader's side of splits and merges
//	insync.go    changes of the in-sync set
//	obstacles.go which copies could not take over
//	failover.go  how long to wait for an unresponsive leader
//	policy.go    conversion to an in-sync set, and never_lead
//	claim.go     which range owns the data of a shard, and its deletion
//	outdated.go  cuts or drops a copy whose shard has split, merged or moved
//	holders.go   asks whether other nodes hold the keys of such a copy
//	overlap.go   keeps the copies of a partitioned group from overlapping
//	recovery.go  before and after cairn recover
//	replace.go   restores and upgrades
//	monitor.go   reads the status of a storage, and paces its copying
//	triggers.go  starts automatic splits and merges
//	backups.go   takes backups; backups_request.go has the requests of operators
//	status.go    answers for node/ranges and node/placement
//	inspect.go   answers for operators
//	configure.go settings and health, for node/configsync
//	agent.go     a storage in another process
//	dataless.go  groups whose shards have owners, but no data
//	service.go   an owner in another process
package shards

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"net"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// Group is a shard group for which this node has storage.
type Group struct {
	Name     string
	Endpoint string // where the database's clients and its other nodes reach it
	Storage  shard.Storage
	// Socket is the Unix socket of another process with the storage (agent.Serve). Only one of Storage and Socket is
	// set.
	Socket string
	// Document is the configuration document for a storage that is shard.Configurable. Default: Name.
	Document string
	// Shards is the number of shards of a dataless group, which the node creates if necessary. Without Storage and
	// Socket, the owner is a separate process, which calls Own.
	Shards int
	// Partition is that of the group that Shards describes.
	Partition shard.Partition
}

// CheckGroups returns the errors of a configuration.
func CheckGroups(groups []Group) (errs []error) {
	for i := range groups {
		g := &groups[i]
		if _, _, err := net.SplitHostPort(g.Endpoint); err != nil {
			errs = append(errs,
				fmt.Errorf("shard group %q: endpoint %q: %w: want the HOST:PORT at which others reach the database",
					g.Name, g.Endpoint, err))
		}
		if g.Shards < 0 || g.Shards > math.MaxInt32 {
			errs = append(errs, fmt.Errorf("shard group %q: invalid number of shards: %d", g.Name, g.Shards))
		}
		if g.Shards > 0 && g.Storage != nil && !shard.Supports(g.Storage, shard.Dataless) {
			errs = append(errs, fmt.Errorf("shard group %q: only a shard.Owner can name its number of shards: "+
				"create a group with data with cairn shard-group create", g.Name))
		}
		if g.Partition != shard.Modulo && g.Shards == 0 {
			errs = append(errs, fmt.Errorf("shard group %q: a partition needs the initial number of shards", g.Name))
		}
		if g.Storage != nil && g.Socket != "" || g.Storage == nil && g.Socket == "" && g.Shards == 0 {
			errs = append(errs,
				fmt.Errorf("shard group %q: want either the storage of this process, or the socket of another one",
					g.Name))
		}
		if g.Name == "" || slices.ContainsFunc(groups[:i], func(o Group) bool { return o.Name == g.Name }) {
			errs = append(errs, fmt.Errorf("shard group %q: want a name that no other group of this node has", g.Name))
		}
	}
	return errs
}

// Config configures Shards.
type Config struct {
	Node   base.NodeID
	Groups []Group
	Events *events.Log // nil: events are discarded
	Logger *slog.Logger
}

// Observer learns what the storage reports about the shards that this node leads. Its methods must not block.
type Observer interface {
	// OnShardChanged is called when the result of ChangeBlockers may have changed.
	OnShardChanged(base.RangeID)
	OnShardSized(id base.RangeID, bytes int64, copyTime time.Duration)
	// OnShardBackingUp is called when a backup starts or ends.
	OnShardBackingUp(id base.RangeID, running bool)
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

// partID identifies a shard of a partitioned group. Its range stands for another shard after each split or merge.
type partID struct {
	id    base.RangeID
	shard shard.ID
}

// shardName identifies a shard for its storage and for users.
type shardName struct {
	groupName string
	shard     shard.ID
}

func (n shardName) String() string { return fmt.Sprintf("%s/%d", n.groupName, n.shard) }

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

// findCopy returns the copy of the shard that a range stands for now, or nil.
func (s *Shards) findCopy(id base.RangeID) *localCopy {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.copies[id]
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

// add returns the copy that a claim describes, and creates it if necessary. It does not store the claim.
func (s *Shards) add(r *metapb.ShardCopy) *localCopy {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.addLocked(r)
}

func (s *Shards) addLocked(r *metapb.ShardCopy) *localCopy {
	id, n, partitioned := base.RangeID(r.RangeId), shardName{r.Group, shard.ID(r.Shard)}, r.KeyspaceId != 0
	c := s.copies[id]
	if partitioned {
		c = s.parts[partID{id, n.shard}]
	}
	if c != nil {
		return c
	}
	c = &localCopy{id: id, shardName: n, woken: make(chan struct{}, 1), recordLock: semaphore.NewWeighted(1)}
	if i := slices.IndexFunc(s.cfg.Groups, func(g Group) bool { return g.Name == n.groupName }); i >= 0 {
		c.group = &s.cfg.Groups[i]
	}
	if partitioned {
		c.part, c.span, s.parts[partID{id, n.shard}] = r, agentwire.DecodeSpan(r), c
	} else {
		c.slot.Store(r.Shard)
		s.copies[id] = c
	}
	return c
}

// allCopies returns the present copy of each range.
func (s *Shards) allCopies() []*localCopy {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Values(s.copies))
}

// copiesOfGroup returns the copies of a group.
func (s *Shards) copiesOfGroup(g *Group) []*localCopy {
	return slices.DeleteFunc(s.allCopies(), func(c *localCopy) bool { return c.group != g })
}

// wakeGroup wakes all copies of a group after its agent has attached or detached.
func (s *Shards) wakeGroup(g *Group, storageEnded bool) {
	for _, c := range s.copiesOfGroup(g) {
		if storageEnded {
			c.onStorageEnded()
		}
		s.wake(c)
	}
}

// wake makes a copy take its next steps, if it has any.
func (s *Shards) wake(c *localCopy) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.running {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.running {
		signal(c.woken)
		return
	}
	c.running = true
	s.wg.Go(func() { s.run(c) })
}

func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
