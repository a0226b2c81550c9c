package shards

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/replacement"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/shard"
)

// The driver of a restore or an upgrade asks the copies for its steps, but never tells them the outcome. Each node
// derives Switch and Discard from the shard's descriptor, so a node that was down does the same as the others.

// replacer takes a copy's part in restores and upgrades. Its state must survive a restart, so the claim holds it.
type replacer struct {
	copy  *copyState
	claim *claim

	watchdog replacement.Watchdog // used only by the copy's steps
}

var errNotMarked = errors.New("the node has not reached this step of the restore or upgrade")

// takeStep passes a step to the storage, if the local descriptor allows it. So a late request has no effect.
func (rp *replacer) takeStep(ctx context.Context, req *nodepb.ReplaceRequest) (shard.Progress, error) {
	c := rp.copy
	storage, err := c.replacer()
	if err != nil {
		return shard.Progress{}, err
	}
	if err := rp.claim.lock(ctx); err != nil {
		return shard.Progress{}, err
	}
	defer rp.claim.unlock()
	r, d := req.Replacement, c.descriptor()
	c.mu.Lock()
	busy := c.action != leadership.Idle // a cancelled Follow or Lead has not returned yet
	c.mu.Unlock()
	if d == nil || desc.ReplicaOn(d, c.host.node).GetReplicaId() != req.ReplicaId || !replacement.IsMarked(r, d) ||
		desc.IsStopped(d) && busy {
		return shard.Progress{}, errNotMarked
	}
	if err := errors.Join(rp.discardIfEnded(ctx, d), rp.switchLineage(ctx, d, 0 /* epoch */)); err != nil {
		return shard.Progress{}, err
	}
	if r.Step != replacement.Check && r.Step != replacement.Finish {
		if err := rp.claim.update(func(r *metapb.ShardCopy) { r.Replacement = d.Shard.Replacement }); err != nil {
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
			step.Members = append(step.Members, c.describeReplica(d, replica))
		}
		if replica.ReplicaId == r.Source {
			step.Source = c.describeReplica(d, replica)
		}
	}
	p, err := storage.Replace(ctx, step)
	if err == nil && r.Step == replacement.Complete {
		err = rp.recordCompletion(r, p)
	}
	return p, err
}

// recordCompletion stores whether the storage has all of the new data, before the driver learns of it. So a recovery
// finds that data even if no survivor has seen the switch. The claim is locked.
func (rp *replacer) recordCompletion(r *metapb.Replacement, p shard.Progress) error {
	var completed *metapb.CompletedReplacement
	if p.Done && !p.Skipped && p.Failure == "" {
		completed = &metapb.CompletedReplacement{Id: r.Id, History: max(r.History, p.History)}
	}
	return rp.claim.update(func(r *metapb.ShardCopy) { r.Completed = completed })
}

// finish takes the last step on the leader. It is done when all voters that are up have caught up, too.
func (rp *replacer) finish(ctx context.Context, req *nodepb.ReplaceRequest) (shard.Progress, error) {
	c := rp.copy
	c.mu.Lock()
	starting, reason := c.action == leadership.Lead, c.waitReason
	c.mu.Unlock()
	d := c.descriptor()
	if starting {
		return shard.Progress{Activity: "starting to lead, which needs enough copies of the new data"}, nil
	} else if d == nil || c.serving.Load() == nil {
		return shard.Progress{}, errors.New(cmp.Or(reason, "the copy does not lead"))
	}
	p, err := rp.takeStep(ctx, req)
	if err != nil || !p.Done {
		return p, err
	}
	lagging, err := c.lagging(ctx, d)
	for _, id := range lagging {
		node := base.NodeID(desc.Replica(d, id).NodeId)
		if desc.IsVotingCopy(d, uint64(id)) && c.host.store.SupportedBy(node) &&
			!slices.Contains(req.Replacement.Failed, uint64(id)) {
			return shard.Progress{Activity: fmt.Sprintf("serving, while the copy on %s catches up", node)}, nil
		}
	}
	return p, err
}

// interruptIfStopped cancels the current step of a stopped shard. The storage is about to stop the copy, which is not a
// failure. d comes from the replica's loop, which learns of a switch later than the step does. A step that it cancelled
// then would be chosen again at once. copy.mu is held.
func (rp *replacer) interruptIfStopped(d *metapb.RangeDescriptor) {
	c := rp.copy
	if !desc.IsStopped(d) || d.Generation < c.generation {
		return
	}
	c.started = false
	if c.action != leadership.Idle {
		c.cancel()
	}
}

// goBackIfAbandoned discards the replacement that has stopped the shard, if no operation drives it any more. The steps
// of a stopped shard repeat, because they end with a reason to wait.
func (rp *replacer) goBackIfAbandoned(ctx context.Context, f leadership.Facts) error {
	c := rp.copy
	if !f.Leads || !rp.watchdog.NeedsCheck(f.Descriptor, f.Term, f.Now) {
		return nil
	}
	readCtx, cancel := context.WithTimeout(ctx, operationsTimeout)
	defer cancel()
	ops, _ := sysrecords.Operations(readCtx, c.host.router) // an unreadable operation drives nothing
	mark := rp.watchdog.OnChecked(f.Descriptor, ops, c.host.store.Now())
	if mark == nil {
		return nil
	}
	c.host.logger.Warn("ending the restore or upgrade of a stopped shard: sys has no quorum, or no such operation",
		"shard", c.shardName)
	ctx, cancel = context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	cmd := &kvpb.Command{Body: &kvpb.Command_ChangeShard{ChangeShard: &kvpb.ChangeShard{Replacement: mark}}}
	return c.proposeInTerm(ctx, f.Term, cmd)
}

// enterEpoch makes sure that the storage has the data that an epoch belongs to. It must precede Fence and Follow, and a
// copy leads only after Fence. The claim is locked.
func (rp *replacer) enterEpoch(ctx context.Context, d *metapb.RangeDescriptor, epoch uint64) error {
	if err := rp.claim.setLateSurvivorAside(ctx, d); err != nil {
		return err
	}
	if rp.claim.stored().GetReplicaId() == 0 {
		if err := rp.claim.checkUnclaimed(ctx); err != nil {
			return err
		}
	}
	discardErr := rp.discardIfEnded(ctx, d) // a failure matters only if the present data was stopped
	if err := rp.switchLineage(ctx, d, epoch); err != nil {
		return err
	}
	assert.Debug(d.Shard.Lineage == nil || rp.claim.stored().GetLineage() == d.Shard.Lineage.Id,
		"a copy enters an epoch with the data of another lineage")
	// The claim counts too, because a node that has restarted may not have applied the mark again yet.
	if desc.IsStopped(d) || rp.claim.stored().GetReplacement().GetState() == desc.Stopped {
		return cmp.Or(discardErr, errors.New(desc.ShardStopped))
	}
	return nil
}

// discardIfEnded makes the storage delete what it has built for a replacement that has ended, unless that is the
// shard's present data. The claim is locked.
func (rp *replacer) discardIfEnded(ctx context.Context, d *metapb.RangeDescriptor) error {
	id, latest := rp.claim.stored().GetReplacement().GetId(), d.Shard.Replacement
	ended := latest.GetId() > id || latest.GetId() == id && latest.GetState() == desc.Discarded
	if id == 0 || !ended || id == d.Shard.Lineage.GetId() {
		return nil
	}
	storage, err := rp.copy.replacer()
	if err == nil {
		err = storage.Discard(ctx, rp.copy.shard, id)
	}
	if err != nil {
		return fmt.Errorf("discard the data of a restore or an upgrade: %s", reasonOf(err))
	}
	return rp.claim.update(func(r *metapb.ShardCopy) { r.Replacement, r.Completed = nil, nil })
}

// discardWhileIdle is discardIfEnded for a copy that has no other step to take.
func (rp *replacer) discardWhileIdle(ctx context.Context, d *metapb.RangeDescriptor) error {
	if d.Shard.Replacement == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return rp.claim.withLock(ctx, func() error { return rp.discardIfEnded(ctx, d) })
}

// switchLineage moves the storage to the shard's lineage. It asks the storage even if the claim has that lineage,
// because the storage may have got an older disk since. The claim is locked.
func (rp *replacer) switchLineage(ctx context.Context, d *metapb.RangeDescriptor, epoch uint64) error {
	c := rp.copy
	l := d.Shard.Lineage
	if l == nil {
		return nil
	}
	storage, err := c.replacer()
	if err = cmp.Or(err, rp.claim.ensure(rp.claim.stored().GetReplicaId())); err != nil {
		return err
	}
	replica, first := desc.ReplicaOn(d, c.host.node).GetReplicaId(), rp.claim.stored().Lineage != l.Id
	// Later, the prepared data would lack writes that the copy has acknowledged.
	next := shard.Lineage{ID: l.Id, Prepared: first && slices.Contains(l.Prepared, replica)}
	if err := storage.Switch(ctx, c.shard, shard.Epoch(max(epoch, l.FirstEpoch)), next); err != nil {
		return fmt.Errorf("switch to the restored or upgraded data: %s", reasonOf(err))
	}
	if !first {
		return nil
	}
	c.mu.Lock()
	rp.claim.endCreation()
	c.mu.Unlock()
	return rp.claim.update(func(r *metapb.ShardCopy) {
		// A copy without the new data is new. But one that the switch has put into the in-sync set would be lost.
		r.Lineage, r.ReplicaId = l.Id, 0
		r.Stamp, r.RolledBack = 0, false
		if next.Prepared && desc.HasInSyncSet(d) {
			r.ReplicaId = replica
		}
		if r.Replacement.GetId() == l.Id {
			r.Replacement, r.Completed = nil, nil
		}
	})
}
