package shards

import (
	"context"
	"fmt"
	"log/slog"
	"runtime"
	"slices"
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
	"github.com/cairndb/cairn/node/shards/agentclient"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/hosts"
)

// Config configures Shards.
type Config struct {
	Node      base.NodeID
	ClusterID uint64
	Groups    []Group
	Routes    agentclient.RouteSource // for the agents that follow the routes of their group
	Events    *events.Log             // nil: events are discarded
	Hosts     *hosts.Resolver         // resolves the endpoints of databases; nil: a new one, which stores nothing
	Logger    *slog.Logger
}

// Shards runs the copies of shards on this node. It is safe for concurrent use. The methods that report changes do not
// block.
type Shards struct {
	nodepb.UnimplementedShardsServer
	host       *host
	registry   *registry
	resharder  *resharder
	monitors   map[*localGroup]*monitor // immutable
	stampers   map[*localGroup]*stamper // immutable; nil for a storage without stamps
	reviewsDue chan struct{}            // wakes reviewSets; capacity 1
	cancel     context.CancelFunc       // ends host.ctx
}

// New returns the shards of a node. Start runs them.
func New(cfg Config, st *store.Store, rt *router.Router, n router.Nodes) (*Shards, error) {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	if cfg.Hosts == nil {
		cfg.Hosts = hosts.Open("" /* dir */)
	}
	ctx, cancel := context.WithCancel(context.Background())
	h := &host{
		node:      cfg.Node,
		store:     st,
		router:    rt,
		nodes:     n,
		hosts:     cfg.Hosts,
		events:    cfg.Events,
		logger:    cfg.Logger,
		handOvers: semaphore.NewWeighted(idleHandOvers * int64(max(1, runtime.GOMAXPROCS(0)/coresPerHandOver))),
		ctx:       ctx,
	}
	s := &Shards{
		host:       h,
		monitors:   map[*localGroup]*monitor{},
		stampers:   map[*localGroup]*stamper{},
		reviewsDue: make(chan struct{}, 1),
		cancel:     cancel,
	}
	s.registry = newRegistry(h, s.newCopy)
	s.resharder = newResharder(h, s.registry)
	for _, g := range cfg.Groups {
		if err := s.addGroup(g, cfg.ClusterID, cfg.Routes); err != nil {
			cancel()
			return nil, err
		}
	}
	s.SetPolicies(nil)
	return s, s.loadClaims()
}

// Observe sets the observer. Call it before Start.
func (s *Shards) Observe(o Observer) { s.host.observer = o }

// ReshardWith sets the part that changes ranges. Call it before Start.
func (s *Shards) ReshardWith(r Ranges) { s.resharder.ranges = r }

// LeadAfter keeps the copies of configurable storages from leading until a channel is closed. Call it before Start.
func (s *Shards) LeadAfter(configured <-chan struct{}) { s.host.configured = configured }

// Start starts the copies of the local replicas, and deletes those whose replica was removed before the node stopped.
// The store must have started.
func (s *Shards) Start() {
	s.host.startedAt = time.Now()
	for _, v := range s.host.store.Views() {
		s.getOrCreateCopy(v.Descriptor)
	}
	for _, m := range s.monitors {
		m.addresses.check()
	}
	parts := s.registry.start()
	for _, c := range s.registry.all() {
		c.mu.Lock()
		c.removed = c.removed || !s.host.store.Has(c.id)
		c.mu.Unlock()
		c.wake()
	}
	for _, c := range parts {
		c.wake()
	}
	s.host.wg.Go(s.reviewSets)
	for _, g := range s.host.groups {
		s.host.wg.Go(s.monitors[g].run)
		s.host.wg.Go(g.vitals.run)
		if s.stampers[g] != nil {
			s.host.wg.Go(s.stampers[g].run)
		}
		if g.agent != nil {
			copies := &agentCopies{host: s.host, registry: s.registry, group: g, monitor: s.monitors[g]}
			s.host.wg.Go(func() { g.agent.Run(s.host.ctx, copies) })
		}
	}
}

// Stop stops all work. Calls of the storage are cancelled. No copy in this process leads afterwards, and the copies of
// an agent stop leading when their loan of the lease expires.
func (s *Shards) Stop() {
	s.registry.stop()
	s.cancel()
	s.host.wg.Wait()
}

// StopOwners cancels the functions of the shards that the node could not hand over, and waits for them. It returns an
// error if one of them does not return. Call it after Drain.
func (s *Shards) StopOwners(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, ownerStopTimeout)
	defer cancel()
	var all errgroup.Group
	for _, c := range s.registry.all() {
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
	c := s.registry.find(ch.Range)
	if !ch.Destroyed && (c == nil || ch.Descriptor != nil && !c.isShardOf(ch.Descriptor)) {
		c = s.getOrCreateCopy(ch.Descriptor)
	}
	if c != nil {
		c.onReplicaChanged(&ch)
		c.wake()
	}
}

// OnApplied implements store.ApplyObserver. A new leader may be waiting for an entry (leadership.Standing).
func (s *Shards) OnApplied(a store.Applied) {
	if c := s.registry.find(a.Range); c != nil {
		c.wake()
	}
}

// OnSilenceChanged implements store.SilenceObserver.
func (s *Shards) OnSilenceChanged() { signal(s.reviewsDue) }

// SetPolicies applies the stored policies: the limits of copying, min_copies and failover_after. The default of
// failover_after depends on the kind of storage, so this package computes the setting for all keyspaces. The records
// must not be modified afterwards.
func (s *Shards) SetPolicies(records []*metapb.PolicyRecord) {
	previous := s.host.policies.Swap(&records)
	s.host.applyFailoverAfter()
	signal(s.reviewsDue)
	for _, r := range records {
		if r.ShardGroup != "" && r.Generation != policy.Of(*previous, base.KeyspaceID(r.KeyspaceId)).GetGeneration() {
			s.wakeLeaders(r.ShardGroup)
		}
	}
}

// Own answers one request of a service in another process. It waits until there is news, or the lease needs renewal.
func (s *Shards) Own(ctx context.Context, req *clusterpb.OwnRequest) (*clusterpb.OwnResponse, error) {
	for _, g := range s.host.groups {
		if v, ok := g.Storage.(*service); ok && g.Name == req.Group {
			return v.poll(ctx, req)
		}
	}
	return nil, &base.Refused{
		For:     base.RefusedUnknown,
		Reason:  "this node expects no service for the group " + req.Group,
		Instead: "start it with --owner group=" + req.Group + ",shards=N",
	}
}

// addGroup sets up the storage and the monitor of a group. The store must not have started.
func (s *Shards) addGroup(cfg Group, cluster uint64, routes agentclient.RouteSource) (err error) {
	g := &localGroup{
		Group:        cfg,
		backupSlots:  semaphore.NewWeighted(concurrentBackups),
		listingSlots: semaphore.NewWeighted(concurrentListings),
	}
	switch {
	case g.Socket != "":
		g.agent, err = agentclient.New(agentclient.Config{
			Node:       s.host.node,
			ClusterID:  cluster,
			IsRestored: s.host.isRestored,
			Group:      g.Name,
			Socket:     g.Socket,
			Store:      s.host.store,
			Routes:     routes,
			Events:     s.host.events,
			Logger:     s.host.logger,
		})
		if err != nil {
			return err
		}
		g.Storage = g.agent
	case g.Storage == nil && g.Raft == nil:
		g.Storage = newService(s.host, s.registry, g)
	}
	g.members = &raftStorage{host: s.host, registry: s.registry, group: g, strays: map[shard.ID]bool{}}
	s.monitors[g] = newMonitor(s.host, s.registry, g, newResizer(s.host, s.registry, s.resharder))
	g.monitor = s.monitors[g]
	s.stampers[g] = newStamper(s.host, s.registry, g)
	g.vitals = &vitalsReader{host: s.host, registry: s.registry, group: g, stamper: s.stampers[g]}
	s.host.groups = append(s.host.groups, g)
	return nil
}

// newCopy returns the copy that a claim describes, with the storage of its group if the node has one.
func (s *Shards) newCopy(r *metapb.ShardCopy) *localCopy {
	c := newLocalCopy(s.host, s.registry, r)
	if i := slices.IndexFunc(s.host.groups, func(g *localGroup) bool { return g.Name == r.Group }); i >= 0 {
		c.group = s.host.groups[i]
		c.onLeading = s.monitors[c.group].resizer.onLeading
	}
	return c
}

func (s *Shards) loadClaims() error {
	records, err := s.host.store.ShardCopies()
	for _, r := range records {
		s.registry.add(r).claim.load(r)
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
		return s.registry.add(r)
	}
	r.KeyspaceId, r.Start, r.End, r.Generation = d.KeyspaceId, d.Start, d.End, d.Generation
	c, former := s.registry.addCurrent(r)
	if former != nil && former != c {
		former.onReplicaChanged(&raftgroup.StateChange{Destroyed: true})
		former.wake()
	}
	return c
}

// wakeLeaders lets the leaders of a group act on its new policy.
func (s *Shards) wakeLeaders(group string) {
	for _, c := range s.registry.all() {
		if c.groupName == group && c.serving.Load() != nil {
			c.wake()
		}
	}
}

// reviewSets reviews all shards after each event that concerns a whole node.
func (s *Shards) reviewSets() {
	for {
		select {
		case <-s.reviewsDue:
		case <-s.host.ctx.Done():
			return
		}
		for _, c := range s.registry.all() {
			c.inSync.review()
		}
	}
}
