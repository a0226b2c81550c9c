package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// SurveyCopies adds the positions of this node's copies to a survey. It leaves out those of a storage that does not
// answer.
func (s *Shards) SurveyCopies(ctx context.Context, survey *clusterpb.Survey) {
	held := map[*Group]map[shard.ID]shard.Held{}
	for g, m := range s.monitors {
		if all, err := m.read(ctx); err == nil {
			held[g] = make(map[shard.ID]shard.Held, len(all))
			for i := range all {
				held[g][all[i].ID] = all[i].Held
			}
		}
	}
	for _, r := range survey.Replicas {
		c := s.findCopy(base.RangeID(r.Descriptor_.RangeId))
		if c == nil || held[c.group] == nil {
			continue
		}
		h := held[c.group][c.shard]
		if l := r.Descriptor_.Shard.GetLineage(); l != nil && !c.hasSwitched(ctx, l) { // h describes former data
			h = shard.Held{Whole: slices.Contains(l.Prepared, r.ReplicaId)}
		}
		if whole := h.Whole && !h.Missing; !whole || h.Position != (shard.Position{}) { // else it is still starting
			r.Copy = &clusterpb.Copy{
				Whole:    whole,
				Position: positionOf(h.Position).Proto(),
				Heard:    positionOf(h.Heard).Proto(),
			}
		}
	}
}

// promote commits one step of making a learner or an observer a voter, after an accepted loss.
func (s *Shards) promote(ctx context.Context, c *localCopy, f leadership.Facts, step leadership.Step) error {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	cmd, change, err := apply.Change(f.Descriptor, step.Descriptor)
	if err != nil {
		return err
	}
	data, err := proto.Marshal(cmd)
	if err != nil {
		return err
	}
	s.cfg.Logger.Info("promoting a copy for a recovery", "shard", c.shardName, "reason", step.Reason)
	_, err = s.store.Propose(ctx, raftgroup.Proposal{Range: c.id, Data: data, Change: change, Term: f.Term})
	return err
}

// markRecovered records that the storage has led or followed since the shard's latest recovery. From then on, the
// storage is responsible for the superseded data, so a later move deletes the copy as usual.
func (s *Shards) markRecovered(ctx context.Context, c *localCopy, d *metapb.RangeDescriptor) error {
	if d.Recovery == 0 || !c.storesClaim() {
		return nil
	}
	return c.withRecord(ctx, func() error {
		if c.record == nil { // a cut has released the claim
			return nil
		}
		return s.rewriteClaim(c, func(claim *metapb.ShardCopy) { claim.Recovery = d.Recovery })
	})
}

// keepIfSuperseded releases the claim on a removed copy without deleting its data, if a recovery has removed it. Such a
// copy may have writes that the recovered shard lacks. c.recordLock is held.
func (s *Shards) keepIfSuperseded(ctx context.Context, c *localCopy) error {
	if c.group == nil || c.record.GetReplicaId() == 0 {
		return nil
	}
	recoveries, err := s.knownRecoveries(c)
	if err != nil || recoveries <= max(c.record.Recovery, desc.RecoveriesBefore(base.ReplicaID(c.record.ReplicaId))) {
		return err
	}
	if err := c.require(shard.Recovery); errors.Is(err, errDetached) {
		return err
	} else if err != nil {
		return nil
	}
	// The copy must not replicate with the lost nodes if they return. A damaged copy may never answer Fence, and
	// waiting for it would keep the node from getting a new copy.
	epoch := leadership.Epoch(&metapb.RangeDescriptor{Recovery: recoveries}, 0 /* term */)
	if _, err := c.group.Storage.Fence(ctx, c.shard, shard.Epoch(epoch)); err != nil {
		s.cfg.Logger.Warn("cannot fence a copy from before a recovery", "shard", c.shardName, "error", err)
	}
	s.markUnclaimed(c)
	if err := s.release(c, true /* sync */); err != nil {
		return err
	}
	s.recordEvent(c.shardName, &clusterpb.Event{
		Kind:    clusterpb.Kind_KIND_COPY_UNKNOWN,
		Message: "the shard was recovered from another copy; this one is kept",
	})
	return nil
}

// knownRecoveries returns how often the shard of a removed copy has been recovered. The replica's tombstone shows that,
// unless the shard has split or merged since. Then the descriptors of its successors do.
func (s *Shards) knownRecoveries(c *localCopy) (recoveries uint64, _ error) {
	tombstone, err := s.store.Tombstone(c.id)
	if tombstone != store.MergedTombstone {
		recoveries = desc.RecoveriesBefore(tombstone)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.outdated != nil && c.outdated.step.Action == reshard.DropCopy {
		facts := reshard.ClaimFacts{Claim: c.record, Descriptors: c.outdated.basis}
		for _, d := range facts.Cover() {
			recoveries = max(recoveries, d.Recovery)
		}
	}
	return recoveries, err
}

// checkObserversReached returns an error if the node has just started, and has not heard from the observers of a shard.
// Their site may have taken over meanwhile. In that case they refuse this node, and it exits. Without this check, a
// site that returns could elect a second leader in less time than a connection to the other site takes.
//
// A hand-over from a running leader needs no check, because that leader has passed it. So an observer that is down does
// not interrupt the shard during a rolling restart.
func (s *Shards) checkObserversReached(c *localCopy, d *metapb.RangeDescriptor) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.handedOver {
		return nil
	}
	for _, r := range d.Replicas {
		node := base.NodeID(r.NodeId)
		if r.Kind == desc.Observer && time.Since(s.startedAt) < observerContactWait && !s.store.SupportedBy(node) {
			return fmt.Errorf("the node has just started, and has not reached the observer on %s", node)
		}
	}
	return nil
}
