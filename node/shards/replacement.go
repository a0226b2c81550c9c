package shards

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/replacement"
	"github.com/cairndb/cairn/shard"
)

// The driver of a restore or an upgrade asks the copies for its steps, but never tells them the outcome. Each node
// derives Switch and Discard from the shard's descriptor, so a node that was down does the same as the others.

var (
	errNoReplacer = errors.New("the storage can neither restore nor upgrade a shard: upgrade the database or its agent")
	errNotMarked  = errors.New("the node has not reached this step of the restore or upgrade")
)

// callReplace passes a step to the storage, if the local descriptor allows it. So a late request has no effect.
func (s *Shards) callReplace(ctx context.Context, c *localCopy, req *nodepb.ReplaceRequest) (shard.Progress, error) {
	storage, err := c.replacer()
	if err != nil {
		return shard.Progress{}, err
	}
	if err := c.recordLock.Acquire(ctx, 1); err != nil {
		return shard.Progress{}, err
	}
	defer c.recordLock.Release(1)
	r, d := req.Replacement, s.descriptorOf(c)
	c.mu.Lock()
	busy := c.action != leadership.Idle // a cancelled Follow or Lead has not returned yet
	c.mu.Unlock()
	if d == nil || desc.ReplicaOn(d, s.cfg.Node).GetReplicaId() != req.ReplicaId || !replacement.IsMarked(r, d) ||
		desc.IsStopped(d) && busy {
		return shard.Progress{}, errNotMarked
	}
	if err := errors.Join(s.discardIfEnded(ctx, c, d), s.switchLineage(ctx, c, d, 0 /* epoch */)); err != nil {
		return shard.Progress{}, err
	}
	if r.Step != replacement.Check && r.Step != replacement.Finish {
		if err := s.updateClaim(c, func(r *metapb.ShardCopy) { r.Replacement = d.Shard.Replacement }); err != nil {
			return shard.Progress{}, err
		}
	}
	step := shard.Replacement{
		ID:      r.Id,
		Shard:   c.shard,
		Kind:    shard.ReplacementKind(r.Kind),
		Options: r.Options,
		Step:    shard.Step(r.Step),
		Replica: req.ReplicaId,
		Epoch:   shard.Epoch(d.ShardLeader.GetEpoch()),
		History: d.ShardLeader.GetHistory(),
		Result:  r.Result,
	}
	for _, replica := range d.Replicas {
		if replica.Kind != desc.Witness {
			step.Members = append(step.Members, s.member(c, d, replica))
		}
		if replica.ReplicaId == r.Source {
			step.Source = s.member(c, d, replica)
		}
	}
	return storage.Replace(ctx, step)
}

// finishReplacement takes the last step on the leader. It is done when all voters that are up have caught up, too.
func (s *Shards) finishReplacement(
	ctx context.Context, c *localCopy, req *nodepb.ReplaceRequest,
) (shard.Progress, error) {
	c.mu.Lock()
	starting, reason := c.action == leadership.Lead, c.waitReason
	c.mu.Unlock()
	d := s.descriptorOf(c)
	if starting {
		return shard.Progress{Activity: "starting to lead, which needs enough copies of the new data"}, nil
	} else if d == nil || c.serving.Load() == nil {
		return shard.Progress{}, errors.New(cmp.Or(reason, "the copy does not lead"))
	}
	p, err := s.callReplace(ctx, c, req)
	if err != nil || !p.Done {
		return p, err
	}
	lagging, err := s.Lagging(ctx, d)
	for _, id := range lagging {
		node := base.NodeID(desc.Replica(d, id).NodeId)
		if desc.IsVotingCopy(d, uint64(id)) && s.store.SupportedBy(node) &&
			!slices.Contains(req.Replacement.Failed, uint64(id)) {
			return shard.Progress{Activity: fmt.Sprintf("serving, while the copy on %s catches up", node)}, nil
		}
	}
	return p, err
}

// interruptIfStopped cancels the current step of a stopped shard. The storage is about to stop the copy, which is not a
// failure. c.mu is held.
func (c *localCopy) interruptIfStopped(d *metapb.RangeDescriptor) {
	if !desc.IsStopped(d) {
		return
	}
	c.started = false
	if c.action != leadership.Idle {
		c.cancel()
	}
}

// enterEpoch makes sure that the storage has the data that an epoch belongs to. It must precede Fence and Follow, and a
// copy leads only after Fence. c.recordLock is held.
func (s *Shards) enterEpoch(ctx context.Context, c *localCopy, d *metapb.RangeDescriptor, epoch uint64) error {
	if c.record.GetReplicaId() == 0 {
		if err := s.checkUnclaimed(ctx, c); err != nil {
			return err
		}
	}
	discardErr := s.discardIfEnded(ctx, c, d) // a failure matters only if the present data was stopped
	if err := s.switchLineage(ctx, c, d, epoch); err != nil {
		return err
	}
	// The claim counts too, because a node that has restarted may not have applied the mark again yet.
	if desc.IsStopped(d) || c.record.GetReplacement().GetState() == desc.Stopped {
		return cmp.Or(discardErr, errors.New(desc.ShardStopped))
	}
	return nil
}

// discardIfEnded makes the storage delete what it has built for a replacement that has ended, unless that is the
// shard's present data. c.recordLock is held.
func (s *Shards) discardIfEnded(ctx context.Context, c *localCopy, d *metapb.RangeDescriptor) error {
	id, latest := c.record.GetReplacement().GetId(), d.Shard.Replacement
	ended := latest.GetId() > id || latest.GetId() == id && latest.GetState() == desc.Discarded
	if id == 0 || !ended || id == d.Shard.Lineage.GetId() {
		return nil
	}
	storage, err := c.replacer()
	if err == nil {
		err = storage.Discard(ctx, c.shard, id)
	}
	if err != nil {
		return fmt.Errorf("discard the data of a restore or an upgrade: %s", reasonOf(err))
	}
	return s.updateClaim(c, func(r *metapb.ShardCopy) { r.Replacement = nil })
}

// discardWhileIdle is discardIfEnded for a copy that has no other step to take.
func (s *Shards) discardWhileIdle(ctx context.Context, c *localCopy, d *metapb.RangeDescriptor) error {
	if d.Shard.Replacement == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return c.withRecord(ctx, func() error { return s.discardIfEnded(ctx, c, d) })
}

// switchLineage moves the storage to the shard's lineage. It asks the storage even if the claim has that lineage,
// because the storage may have got an older disk since. c.recordLock is held.
func (s *Shards) switchLineage(ctx context.Context, c *localCopy, d *metapb.RangeDescriptor, epoch uint64) error {
	l := d.Shard.Lineage
	if l == nil {
		return nil
	}
	storage, err := c.replacer()
	if err = cmp.Or(err, s.claim(c, c.record.GetReplicaId())); err != nil {
		return err
	}
	replica, first := desc.ReplicaOn(d, s.cfg.Node).GetReplicaId(), c.record.Lineage != l.Id
	// Later, the prepared data would lack writes that the copy has acknowledged.
	next := shard.Lineage{ID: l.Id, Prepared: first && slices.Contains(l.Prepared, replica)}
	if err := storage.Switch(ctx, c.shard, shard.Epoch(max(epoch, l.FirstEpoch)), next); err != nil {
		return fmt.Errorf("switch to the restored or upgraded data: %s", reasonOf(err))
	}
	if !first {
		return nil
	}
	c.mu.Lock()
	c.creating = false
	c.mu.Unlock()
	return s.updateClaim(c, func(r *metapb.ShardCopy) {
		// A copy without the new data is new. But one that the switch has put into the in-sync set would be lost.
		r.Lineage, r.ReplicaId = l.Id, 0
		if next.Prepared && desc.HasInSyncSet(d) {
			r.ReplicaId = replica
		}
		if r.Replacement.GetId() == l.Id {
			r.Replacement = nil
		}
	})
}
