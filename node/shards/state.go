package shards

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// role is the state of the replica that a step depends on.
type role struct {
	term  uint64
	leads bool
}

func roleOf(st *raftgroup.StateChange) role { return role{st.Term, st.Role == raftgroup.Leader} }

// servingRight is the right of a copy to serve clients at an epoch, for as long as its replica holds the lease of a
// term.
type servingRight struct {
	epoch uint64
	term  uint64
	lease atomic.Pointer[store.Lease]
}

func (c *localCopy) isPartitioned() bool { return c.part != nil }

// isShardOf reports whether a descriptor of the copy's range names the copy's shard.
func (c *localCopy) isShardOf(d *metapb.RangeDescriptor) bool {
	return shard.ID(desc.ShardNumber(d)) == c.shard
}

// viewOf returns the state of a copy's replica, or nil if the replica is gone or stands for another shard.
func (s *Shards) viewOf(c *localCopy) *apply.View {
	if view := s.store.View(c.id); view != nil && c.isShardOf(view.Descriptor) {
		return view
	}
	return nil
}

// descriptorOf returns the descriptor of a copy's range, or nil if the replica is gone. For a hibernated replica it
// reads the disk, so a summary of many shards must not call it.
func (s *Shards) descriptorOf(c *localCopy) *metapb.RangeDescriptor {
	if view := s.viewOf(c); view != nil {
		return view.Descriptor
	}
	return nil
}

func (s *Shards) kindOf(c *localCopy) metapb.ReplicaKind {
	c.mu.Lock()
	defer c.mu.Unlock()
	return desc.ReplicaOn(c.withRoles, s.cfg.Node).GetKind()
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

// updateUnlessRestarted records the result of the current step under c.mu, unless the storage has restarted since the
// step started.
func (c *localCopy) updateUnlessRestarted(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.obsolete {
		f()
	}
}

// awaitsVoters reports whether the current step waits for the acknowledgements of the voters. c.mu is held.
func (c *localCopy) awaitsVoters() bool {
	return c.action == leadership.Lead || c.action == leadership.Confirm
}

// backoffError returns the last failure while it is too early to use the copy again.
func (c *localCopy) backoffError() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Now().Before(c.failures.retryAt) {
		return errors.New(reasonOf(c.failures.cause))
	}
	return nil
}

// proposeInTerm commits a command, provided that the local replica still leads the range in the given term.
func (s *Shards) proposeInTerm(ctx context.Context, c *localCopy, term uint64, cmd *kvpb.Command) error {
	data, err := proto.Marshal(cmd)
	if err != nil {
		return err
	}
	_, err = s.store.Propose(ctx, raftgroup.Proposal{Range: c.id, Data: data, Term: term})
	return err
}

// leads implements shard.Copy.Leads.
func (s *Shards) leads(c *localCopy, epoch uint64) bool {
	l := s.lease(c, epoch)
	if l != nil {
		l.CountRequests(c.id, 1)
	}
	return l != nil
}

// lease returns the lease under which a copy may serve at an epoch now, or nil.
func (s *Shards) lease(c *localCopy, epoch uint64) *store.Lease {
	v := c.serving.Load()
	if v == nil || v.epoch != epoch {
		return nil
	}
	l := v.lease.Load()
	if l == nil || !l.Valid() {
		current, ok := s.store.Lease(c.id)
		if !ok || current.Term() != v.term {
			return nil
		}
		l = &current
		v.lease.Store(l)
	}
	return l
}

// setServing sets the right of a copy to serve clients, or revokes the right if v is nil. If the storage is an agent,
// it also grants or revokes the agent's loan of the range's lease.
func (c *localCopy) setServing(v *servingRight) {
	if c.serving.Swap(v) == v {
		return
	}
	if v == nil {
		c.stopBackups()
	}
	if a, ok := c.group.Storage.(*agent); ok && v == nil {
		a.lender.Revoke(c.id)
	} else if ok {
		a.lender.Grant(c.id, leadership.Right{Shard: c.slot.Load(), Epoch: v.epoch, Term: v.term})
	}
}

// flushLoans must precede the Drop or Cut that frees a copy's slot. Otherwise the next copy in that slot could find a
// right there that the node has revoked, but not yet recalled.
func (c *localCopy) flushLoans(ctx context.Context) {
	if a, ok := c.group.Storage.(*agent); ok && c.isPartitioned() && a.session.Load() != nil {
		a.awaitLend(ctx)
	}
}

// descriptorWithRoles returns d if countRoles needs it, and nil for an ordinary shard, which so costs no memory.
func descriptorWithRoles(d *metapb.RangeDescriptor) *metapb.RangeDescriptor {
	if desc.HasInSyncSet(d) || d.GetShard().GetUpstream() != "" || len(desc.NodesOfKind(d, desc.Observer)) > 0 {
		return d
	}
	return nil
}

// isLearner reports whether a replica is a new copy that is meant to vote.
func isLearner(r *metapb.Replica) bool {
	return r.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER && r.Kind == desc.Copy
}
