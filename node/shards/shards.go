// Package shards runs the storage agents of this node: it tells the database which copies to open, follow and drop, and which of them leads.
//
// meta/leadership decides the steps, one copy at a time. A copy without work has no goroutine and no timer, so idle shards cost nothing. Start reading at run.
package shards

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/api/nodepb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/systable"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// Group is a shard group for which this node has storage.
type Group struct {
	Name     string
	Endpoint string // where the database's clients and its other nodes reach it
	Storage  shard.Storage
	// Socket is the Unix socket of another process with the storage (shard.Serve). Only one of Storage and Socket is set.
	Socket string
}

// CheckGroups returns the errors of a configuration.
func CheckGroups(groups []Group) (errs []error) {
	for i := range groups {
		g := &groups[i]
		if _, _, err := net.SplitHostPort(g.Endpoint); err != nil {
			errs = append(errs, fmt.Errorf("shard group %q: endpoint %q: %w: want the HOST:PORT at which others reach the database", g.Name, g.Endpoint, err))
		}
		if (g.Storage == nil) == (g.Socket == "") {
			errs = append(errs, fmt.Errorf("shard group %q: want either the storage of this process, or the socket of another one", g.Name))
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

// Shards runs the copies of shards on this node. It is safe for concurrent use. The methods that report changes do not block.
type Shards struct {
	nodepb.UnimplementedShardsServer
	cfg    Config
	store  *store.Store
	router *router.Router
	nodes  router.Nodes

	handingOver chan struct{} // one element for each copy that has stopped for a hand-over

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu      sync.Mutex
	stopped bool
	copies  map[base.RangeID]*localCopy
	groups  map[base.KeyspaceID]*Group // as far as they are known; nil: this node has no storage for the group
	bytes   map[base.RangeID]int64
}

// New returns the shards of a node. Start runs them.
func New(cfg Config, s *store.Store, rt *router.Router, n router.Nodes) (*Shards, error) {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	cfg.Groups = slices.Clone(cfg.Groups)
	for i := range cfg.Groups {
		if g := &cfg.Groups[i]; g.Socket != "" {
			a, err := newAgent(g)
			if err != nil {
				return nil, err
			}
			g.Storage = a
		}
	}
	ctx, cancel := context.WithCancel(context.Background())
	return &Shards{
		cfg: cfg, store: s, router: rt, nodes: n, ctx: ctx, cancel: cancel,
		handingOver: make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/coresPerHandOver)), copies: make(map[base.RangeID]*localCopy), groups: make(map[base.KeyspaceID]*Group),
	}, nil
}

// Start starts the copies of the local replicas.
func (s *Shards) Start() {
	for id, v := range s.store.Views() {
		if base.KeyspaceID(v.Descriptor.KeyspaceId).Managed() {
			s.wake(s.copy(id, v.Descriptor))
		}
	}
	s.wg.Go(s.maintain)
	for i := range s.cfg.Groups {
		s.wg.Go(func() { s.dropOrphans(&s.cfg.Groups[i]) })
		if a, ok := s.cfg.Groups[i].Storage.(*agent); ok {
			s.wg.Go(func() { a.run(s) })
		}
	}
}

// Stop stops all work. Calls of the storage are cancelled. No copy leads afterwards.
func (s *Shards) Stop() {
	s.mu.Lock()
	s.stopped = true
	for _, c := range s.copies {
		c.serving.Store(nil)
	}
	s.mu.Unlock()
	s.cancel()
	s.wg.Wait()
	if err := EndRights(context.Background(), s.cfg.Groups); err != nil { // before another replica can be elected
		s.cfg.Logger.Warn("cannot reach the storage agents", "error", err)
	}
	for i := range s.cfg.Groups {
		if a, ok := s.cfg.Groups[i].Storage.(*agent); ok {
			_ = a.conn.Close() // nothing is left to send
		}
	}
}

// OnReplicaChanged implements store.ReplicaObserver.
func (s *Shards) OnReplicaChanged(ch raftgroup.StateChange) {
	s.mu.Lock()
	c := s.copies[ch.Range]
	s.mu.Unlock()
	if c == nil {
		if ch.Destroyed || !base.KeyspaceID(ch.Descriptor.GetKeyspaceId()).Managed() {
			return
		}
		c = s.copy(ch.Range, ch.Descriptor)
	}
	if c.onReplicaChanged(&ch) {
		<-s.handingOver
	}
	s.wake(c)
}

// OnApplied implements store.ApplyObserver. A new leader may take over when it has applied an entry of its term.
func (s *Shards) OnApplied(a store.Applied) {
	s.mu.Lock()
	c := s.copies[a.Range]
	s.mu.Unlock()
	if c != nil {
		s.wake(c)
	}
}

// OnNodesChanged is called when node records may have changed. Copies that wait for a storage agent or its endpoint try again.
func (s *Shards) OnNodesChanged() {
	for _, c := range s.all() {
		c.mu.Lock()
		waits := c.waiting != ""
		c.mu.Unlock()
		if waits {
			s.wake(c)
		}
	}
}

func (s *Shards) all() []*localCopy {
	s.mu.Lock()
	defer s.mu.Unlock()
	out := make([]*localCopy, 0, len(s.copies))
	for _, c := range s.copies {
		out = append(out, c)
	}
	return out
}

// ofGroup returns the copies of a group.
func (s *Shards) ofGroup(g *Group) (out []*localCopy) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.copies {
		if s.groups[c.keyspace] == g {
			out = append(out, c)
		}
	}
	return out
}

// wakeGroup makes the copies of a group continue after its agent has attached, or has ended.
func (s *Shards) wakeGroup(g *Group, ended bool) {
	for _, c := range s.ofGroup(g) {
		if ended {
			c.onStorageEnded()
		}
		s.wake(c)
	}
}

// notify implements shard.Copy.Notify.
func (s *Shards) notify(g *Group, id shard.ID) {
	for _, c := range s.ofGroup(g) {
		if c.shard == id {
			s.wake(c)
		}
	}
}

// copy returns the copy of a range, and creates it if necessary.
func (s *Shards) copy(id base.RangeID, d *metapb.RangeDescriptor) *localCopy {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.copies[id]
	if c == nil {
		c = &localCopy{id: id, keyspace: base.KeyspaceID(d.KeyspaceId), shard: numberOf(d), woken: make(chan struct{}, 1)}
		s.copies[id] = c
	}
	return c
}

// wake makes a copy take its next steps, if it has any.
func (s *Shards) wake(c *localCopy) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stopped {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.changed = true
	if c.running {
		select {
		case c.woken <- struct{}{}:
		default:
		}
		return
	}
	c.running = true
	s.wg.Go(func() { s.run(c) })
}

// numberOf returns the number of the shard that a range stands for. Shard i starts at key i.
func numberOf(d *metapb.RangeDescriptor) shard.ID {
	if len(d.GetStart()) != 4 {
		return 0
	}
	return shard.ID(binary.BigEndian.Uint32(d.Start))
}

var (
	errNoStorage = errors.New("this node has no storage for the shard group")
	errNoRecord  = errors.New("the shard group has no record")
)

// group returns the group of a keyspace, or errNoStorage.
func (s *Shards) group(ctx context.Context, ks base.KeyspaceID) (*Group, error) {
	if len(s.cfg.Groups) == 0 {
		return nil, errNoStorage
	}
	s.mu.Lock()
	g, known := s.groups[ks]
	s.mu.Unlock()
	if !known {
		records, err := systable.Keyspaces(ctx, systable.Serializable(s.router))
		if err != nil {
			return nil, fmt.Errorf("read the name of %s: %w", ks, err)
		}
		for _, r := range records {
			if base.KeyspaceID(r.KeyspaceId) != ks {
				continue
			}
			known = true
			for i := range s.cfg.Groups {
				if s.cfg.Groups[i].Name == r.Name {
					g = &s.cfg.Groups[i]
				}
			}
		}
		if !known {
			return nil, fmt.Errorf("%s: %w", ks, errNoRecord)
		}
		s.mu.Lock()
		s.groups[ks] = g
		s.mu.Unlock()
	}
	if g == nil {
		return nil, errNoStorage
	}
	return g, nil
}

// members returns the copies of a shard for its storage. Copies on nodes without an agent have no endpoint.
func (s *Shards) members(g *Group, d *metapb.RangeDescriptor) []shard.Member {
	endpoints := map[uint64]string{}
	for _, n := range s.nodes.Nodes() {
		for _, a := range n.Agents {
			if a.Group == g.Name {
				endpoints[n.NodeId] = a.Endpoint
			}
		}
	}
	var out []shard.Member
	for _, r := range d.Replicas {
		inNew, inOld := desc.Votes(r.Role)
		out = append(out, shard.Member{
			Replica: r.ReplicaId, Node: r.NodeId, Endpoint: endpoints[r.NodeId], Voter: inNew || inOld, Joining: inNew && !inOld, Leaving: inOld && !inNew,
		})
	}
	return out
}

// maintain keeps the leaders' leases, which end when an idle range hibernates, and reads the sizes of the copies.
func (s *Shards) maintain() {
	tick := time.NewTicker(store.HibernateAfter / 4)
	defer tick.Stop()
	for {
		for _, c := range s.all() {
			if c.serving.Load() != nil {
				s.store.KeepAwake(c.id)
			}
		}
		s.readSizes()
		select {
		case <-tick.C:
		case <-s.ctx.Done():
			return
		}
	}
}
