package shards

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/api/nodepb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/leadership"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// localCopy is the copy of a shard on this node.
type localCopy struct {
	id       base.RangeID
	keyspace base.KeyspaceID
	shard    shard.ID
	serving  atomic.Pointer[serving] // nil unless the copy leads
	woken    chan struct{}           // capacity 1; ends a pause of run

	mu      sync.Mutex
	core    leadership.Copy
	running bool // a goroutine takes steps
	changed bool // since run last looked
	drop    bool // the replica was removed: delete its data
	waiting string

	successor base.ReplicaID // wanted by HandOver
	until     time.Time      // end of that wish
	restarts  int            // of its storage
	seen      int            // restarts when the present step started
	stopped   bool           // for the hand-over, and counted in Shards.handingOver
	role      role           // of the replica when the present step started
	cancel    context.CancelFunc
}

// role is what a step of a copy depends on.
type role struct {
	term  uint64
	leads bool
}

// serving is the right of a copy to serve clients at an epoch, for as long as its replica holds the lease of a term.
type serving struct {
	epoch uint64
	term  uint64
	lease atomic.Pointer[store.Lease]
}

// leads reports whether the copy may serve clients now. It sends no message.
func (s *Shards) leads(c *localCopy, epoch uint64) bool {
	v := c.serving.Load()
	if v == nil || v.epoch != epoch {
		return false
	}
	if l := v.lease.Load(); l != nil && l.Valid() {
		l.CountRequests(c.id, 1)
		return true
	}
	l, ok := s.store.Lease(c.id) // another view of the same lease, after a change of members
	if !ok || l.Term() != v.term {
		return false
	}
	v.lease.Store(&l)
	return true
}

// onReplicaChanged ends a step that has become pointless. It reports whether a hand-over is complete.
func (c *localCopy) onReplicaChanged(ch *raftgroup.StateChange) (handedOver bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if ch.Destroyed {
		c.drop = true
	}
	if ch.Role != raftgroup.Leader {
		handedOver = c.stopped
		c.successor, c.until, c.stopped = 0, time.Time{}, false
	}
	if c.cancel != nil && (ch.Destroyed || c.role != role{ch.Term, ch.Role == raftgroup.Leader}) {
		c.cancel()
	}
	return handedOver
}

// run takes the steps of a copy until none is left.
func (s *Shards) run(c *localCopy) {
	pause, logged := time.Duration(0), ""
	for s.ctx.Err() == nil {
		c.mu.Lock()
		c.changed = false
		c.mu.Unlock()
		left, err := s.step(c)
		if err == nil && left {
			pause = 0
			continue
		}
		c.mu.Lock()
		c.waiting = ""
		if err != nil {
			c.waiting = err.Error()
		}
		if err == nil && !c.changed {
			c.running = false
			c.mu.Unlock()
			return
		}
		c.mu.Unlock()
		if err == nil {
			continue
		}
		limit := base.RetryMax
		if errors.Is(err, errNoStorage) {
			limit = noStorageRetry
		}
		if pause >= base.RetryMax && err.Error() != logged { // it has lasted for a second
			logged = err.Error()
			s.cfg.Logger.Info("shard waits", "shard", c.shard, "range", c.id, "reason", err)
		}
		pause = min(max(2*pause, base.RetryMin), limit)
		if errors.Is(err, errTransferring) {
			pause = transferRetry
		}
		s.pause(c, pause, errors.Is(err, errTransferring))
	}
}

// pause waits until the time has passed, or the copy is woken: with onlyRole only by a change of the replica's role.
func (s *Shards) pause(c *localCopy, d time.Duration, onlyRole bool) {
	again := time.NewTimer(d)
	defer again.Stop()
	for {
		select {
		case <-again.C:
			return
		case <-s.ctx.Done():
			return
		case <-c.woken:
		}
		st, ok := s.store.State(c.id)
		c.mu.Lock()
		same := ok && c.role == role{st.Term, st.Role == raftgroup.Leader}
		c.mu.Unlock()
		if !onlyRole || !same {
			return
		}
	}
}

var errTransferring = errors.New("another replica takes over")

// step takes the next step of a copy. It returns false if there is none, and an error if the step has to be repeated after a pause.
func (s *Shards) step(c *localCopy) (left bool, err error) {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	c.mu.Lock()
	drop := c.drop
	c.mu.Unlock()
	if drop {
		return false, s.drop(ctx, c)
	}
	st, ok := s.store.State(c.id)
	view := s.store.View(c.id)
	if !ok || view == nil {
		return false, nil // the replica is uninitialized, or was just destroyed
	}
	leads := st.Role == raftgroup.Leader
	f := leadership.Facts{Descriptor: view.Descriptor, Replica: st.Replica, Term: st.Term, Leads: leads && view.AppliedTerm == st.Term}
	c.mu.Lock()
	if time.Now().Before(c.until) {
		f.Successor = c.successor
	}
	next := c.core.Next(f)
	c.role, c.cancel, c.seen = role{st.Term, leads}, cancel, c.restarts
	if !c.core.Serves(f) {
		c.serving.Store(nil)
	}
	c.mu.Unlock()
	if next.Action == leadership.Rest {
		if next.Reason != "" {
			err = errors.New(next.Reason)
		}
		return false, err
	}
	g, err := s.group(ctx, c.keyspace)
	if err != nil && next.Action == leadership.Follow {
		return false, err
	}
	return true, s.take(ctx, c, g, f, next)
}

// take carries out a step. g is nil if this node has no storage for the group; then another node has to lead.
func (s *Shards) take(ctx context.Context, c *localCopy, g *Group, f leadership.Facts, next leadership.Step) error {
	switch next.Action {
	case leadership.Fence:
		return s.fence(ctx, c, f, next)
	case leadership.Propose:
		if g == nil {
			return errNoStorage
		}
		next.Leader.Endpoint = g.Endpoint
		err := s.propose(ctx, c, f, next.Leader)
		if err == nil {
			s.recordLeader(g.Name, c.shard, f.Descriptor.ShardLeader, next.Leader)
		}
		return err
	case leadership.Transfer:
		s.cfg.Logger.Info("transferring leadership", "range", c.id, "to", next.To, "reason", next.Reason)
		s.store.Transfer(c.id, next.To)
		c.update(func(core *leadership.Copy) { core.OnTransfer(next.Epoch) })
		return errTransferring
	}
	if g == nil {
		return errNoStorage
	}
	order := shard.Copy{
		Group: g.Name, ID: c.shard, Replica: uint64(f.Replica), Epoch: shard.Epoch(next.Epoch), Members: s.members(g, f.Descriptor), Generation: f.Descriptor.Generation,
		History: f.Descriptor.GetShardLeader().GetHistory(), Async: f.Descriptor.GetShard().GetAcks() == metapb.ShardAcks_SHARD_ACKS_ASYNC, Notify: func() { s.wake(c) },
	}
	member := func(id uint64) (m shard.Member) {
		for _, m := range order.Members {
			if m.Replica == id {
				return m
			}
		}
		return m
	}
	order.Leader = member(f.Descriptor.GetShardLeader().GetReplicaId())
	order.Leader.Endpoint = f.Descriptor.GetShardLeader().GetEndpoint()
	switch next.Action {
	case leadership.Follow:
		return s.follow(ctx, c, g, order)
	case leadership.Lead:
		return s.lead(ctx, c, g, f, order)
	case leadership.Confirm:
		if err := g.Storage.Confirm(ctx, order); err != nil {
			return err
		}
		c.update(func(core *leadership.Copy) { core.OnConfirmed(next.Epoch, order.Generation) })
	case leadership.Yield:
		return s.yield(ctx, c, g, next.Epoch, member(uint64(next.To)))
	}
	return nil
}

// yield stops a copy for its successor. Only a few copies stop at once, so that each pause is short.
func (s *Shards) yield(ctx context.Context, c *localCopy, g *Group, epoch uint64, to shard.Member) error {
	c.mu.Lock()
	stopped := c.stopped // by an earlier attempt
	c.mu.Unlock()
	if !stopped {
		select {
		case s.handingOver <- struct{}{}:
		case <-ctx.Done():
			return ctx.Err()
		}
		c.mu.Lock()
		lost := ctx.Err() != nil // meanwhile the replica has lost its leadership
		c.stopped = !lost
		c.mu.Unlock()
		if lost {
			<-s.handingOver
			return ctx.Err()
		}
	}
	c.serving.Store(nil)
	ctx, cancel := context.WithTimeout(ctx, handOverTimeout)
	defer cancel()
	at, err := g.Storage.Yield(ctx, c.shard, shard.Epoch(epoch), to)
	if err != nil {
		c.update(func(core *leadership.Copy) { core.OnYielded(epoch, nil) })
		if c.endHandOver() {
			<-s.handingOver
		}
		return err
	}
	p := positionOf(at)
	c.update(func(core *leadership.Copy) { core.OnYielded(epoch, &p) })
	return nil
}

// update records the result of a step, unless the storage has restarted since.
func (c *localCopy) update(f func(*leadership.Copy)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.seen == c.restarts {
		f(&c.core)
	}
}

// onStorageEnded is called when the storage's process has ended, or does not answer any more.
func (c *localCopy) onStorageEnded() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.restarts++
	c.core.OnRestarted()
	c.serving.Store(nil)
	if c.cancel != nil {
		c.cancel()
	}
}

func (s *Shards) follow(ctx context.Context, c *localCopy, g *Group, order shard.Copy) error {
	had, err := s.markCopy(c, order.Replica)
	if err != nil {
		return err
	}
	if had {
		all, err := g.Storage.Status(ctx, c.shard)
		if err != nil {
			return err
		}
		if order.Lost = len(all) == 0 || all[0].Held.Missing; order.Lost {
			s.cfg.Logger.Warn("copy of a shard is lost; copying it again", "group", g.Name, "shard", c.shard)
		}
	}
	if err := g.Storage.Follow(ctx, order); err != nil {
		return err
	}
	c.update(func(core *leadership.Copy) { core.OnFollowing(uint64(order.Epoch)) })
	return nil
}

func (s *Shards) lead(ctx context.Context, c *localCopy, g *Group, f leadership.Facts, order shard.Copy) error {
	epoch := uint64(order.Epoch)
	order.Leads = func() bool { return s.leads(c, epoch) }
	if _, err := s.markCopy(c, order.Replica); err != nil {
		return err
	}
	start := s.store.Now()
	if err := g.Storage.Lead(ctx, order); err != nil {
		return err
	}
	c.update(func(core *leadership.Copy) {
		if core.OnLeading(epoch, order.Generation); core.Serves(f) {
			c.serving.Store(&serving{epoch: epoch, term: f.Term})
		}
	})
	if a, ok := g.Storage.(*agent); ok {
		a.signal()
	}
	s.cfg.Logger.Info("shard has a leader", "group", g.Name, "shard", c.shard, "epoch", epoch, "took", s.store.Now().Sub(start))
	return nil
}

// markCopy records that the replica gets a copy, and reports whether it had one before.
func (s *Shards) markCopy(c *localCopy, replica uint64) (had bool, err error) {
	had, err = s.store.HadShardCopy(c.id, base.ReplicaID(replica))
	if err != nil || had {
		return had, err
	}
	return false, s.store.SetShardCopy(c.id, base.ReplicaID(replica))
}

func (s *Shards) propose(ctx context.Context, c *localCopy, f leadership.Facts, l *metapb.ShardLeader) error {
	data, err := proto.Marshal(&kvpb.Command{Body: &kvpb.Command_SetShardLeader{SetShardLeader: &kvpb.SetShardLeader{Leader: l}}})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	_, err = s.store.Propose(ctx, raftgroup.Proposal{Range: c.id, Data: data, Term: f.Term})
	if heard := leadership.PositionOf(l.Heard); err == nil && heard.Compare(leadership.PositionOf(l.Position)) > 0 {
		s.cfg.Logger.Warn("writes of a shard are lost", "shard", c.shard, "range", c.id, "epoch", l.Epoch, "has", l.Position, "former leader had", l.Heard)
	}
	return err
}

// fence asks the nodes of several replicas what they hold, until the answers suffice for the next step.
func (s *Shards) fence(ctx context.Context, c *localCopy, f leadership.Facts, step leadership.Step) error {
	type answer struct {
		replica base.ReplicaID
		held    leadership.Held
		err     error
	}
	answers := make(chan answer, len(step.Replicas))
	for _, id := range step.Replicas {
		req := &nodepb.FenceRequest{RangeId: uint64(c.id), ReplicaId: uint64(id), Term: f.Term}
		to := base.NodeID(desc.Replica(f.Descriptor, id).GetNodeId())
		s.wg.Go(func() { // not cancelled with the step: the copy should refuse the former leader in any case
			ctx, cancel := context.WithTimeout(s.ctx, fenceTimeout)
			defer cancel()
			resp, err := s.fenceAt(ctx, to, req)
			answers <- answer{id, heldOf(resp), err}
		})
	}
	var errs []error
	for range step.Replicas {
		select {
		case a := <-answers:
			if a.err != nil {
				errs = append(errs, fmt.Errorf("replica %s: %w", a.replica, a.err))
				continue
			}
			enough := false
			c.update(func(core *leadership.Copy) {
				core.OnHeld(step.Epoch, a.replica, a.held)
				enough = core.Next(f).Action != leadership.Fence
			})
			if enough {
				return nil
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if step.Reason != "" {
		errs = append(errs, errors.New(step.Reason))
	}
	return errors.Join(errs...)
}

func (s *Shards) fenceAt(ctx context.Context, to base.NodeID, req *nodepb.FenceRequest) (*nodepb.FenceResponse, error) {
	if to == s.cfg.Node {
		return s.Fence(ctx, req)
	}
	return nodepb.NewShardsClient(s.router.Conn(to)).Fence(ctx, req)
}

// drop deletes the data of a replica that its range has removed.
func (s *Shards) drop(ctx context.Context, c *localCopy) error {
	g, err := s.group(ctx, c.keyspace)
	switch {
	case errors.Is(err, errNoRecord):
		s.cfg.Logger.Warn("copy of a shard is kept: its group was dropped while the node was down", "keyspace", c.keyspace, "shard", c.shard)
	case err != nil && !errors.Is(err, errNoStorage):
		return err
	}
	if g != nil {
		if err := g.Storage.Drop(ctx, c.shard); err != nil {
			return err
		}
		s.cfg.Logger.Info("copy of a shard deleted", "group", g.Name, "shard", c.shard, "reason", "the shard has moved, or was dropped")
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.drop, c.core = false, leadership.Copy{}
	if _, ok := s.store.State(c.id); ok { // it has a new replica
		c.changed = true
	} else {
		delete(s.copies, c.id)
	}
	return nil
}
