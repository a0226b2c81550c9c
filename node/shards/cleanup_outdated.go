package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

// A copy of a partitioned shard is outdated if no local replica stands for its shard: the shard has split, merged or
// moved. This file cuts or drops such copies, as meta/shards/reshard decides.
//
// An outdated copy takes these steps in the goroutine of its ordinary steps, so they never overtake a Follow or a Lead.

// isOutdated reports whether a copy has to be cut or dropped instead of taking ordinary steps.
func (s *Shards) isOutdated(c *localCopy) bool {
	if !c.isPartitioned() {
		return false
	}
	current := s.findCopy(c.id) == c
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.retired || current && !c.removed {
		c.outdated = nil
	} else if c.outdated == nil {
		c.outdated = &outdated{}
	}
	return c.outdated != nil
}

// cutOrDrop takes the next step of an outdated copy. It reads the index only if the local replicas do not suffice, so a
// split depends on no other range.
func (s *Shards) cutOrDrop(ctx context.Context, c *localCopy) error {
	lookup, cancel := context.WithCancel(ctx)
	defer cancel()
	c.mu.Lock()
	c.role, c.action, c.cancel, c.started = role{}, leadership.Idle, cancel, false // a new replica ends the lookup
	cutFailed := c.outdated.cutErr != nil
	c.mu.Unlock()
	f := &reshard.ClaimFacts{Node: s.cfg.Node}
	err := c.withRecord(ctx, func() error {
		f.Claim = c.record
		if f.Claim == nil || c.group == nil {
			s.retire(c)
		}
		return nil
	})
	switch {
	case err != nil || f.Claim == nil || c.group == nil:
		return err
	case c.group.IsDataless():
		return s.drop(ctx, c, "" /* reason */)
	}
	if hasReplica, isNew := s.findReplica(c, f.Claim); isNew {
		return s.drop(ctx, c, replicaRemoved)
	} else if hasReplica {
		return nil
	}
	f.Descriptors = s.localDescriptors(c)
	if !cutFailed {
		if step, err := s.decide(ctx, c, f); err != nil || step.Action != reshard.WaitForClaim && step.Action != reshard.KeepCopy {
			return err
		}
	}
	lookupErr := s.readIndex(lookup, f)
	f.Elsewhere = s.findHolders(lookup, f.Cover())
	step, err := s.decide(ctx, c, f)
	if err == nil && (step.Action == reshard.WaitForClaim || step.Action == reshard.KeepCopy) {
		return errors.Join(errors.New("the outdated copy is kept: "+step.Reason), lookupErr)
	}
	return err
}

// findReplica reports whether a replica of an outdated copy's shard has appeared. isNew is set if the node has left the
// shard, and has joined it again. Otherwise the copy continues with that replica.
func (s *Shards) findReplica(c *localCopy, claim *metapb.ShardCopy) (found, isNew bool) {
	if s.findCopy(c.id) != c || s.viewOf(c) == nil {
		return false, false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	st, found := s.store.State(c.id)
	if found && uint64(st.Replica) == claim.ReplicaId {
		c.removed = false
	}
	return found, found && c.removed
}

// localDescriptors returns the descriptors of the local replicas that overlap a copy.
func (s *Shards) localDescriptors(c *localCopy) (out []*metapb.RangeDescriptor) {
	for _, other := range s.copiesInSpan(c) {
		if view := s.store.View(other.id); view != nil {
			out = append(out, view.Descriptor)
		}
	}
	return out
}

// decide completes the facts, and carries out the decision.
func (s *Shards) decide(ctx context.Context, c *localCopy, f *reshard.ClaimFacts) (step reshard.ClaimStep, err error) {
	sources := s.sourcesOf(c, f.Origin())
	err = withRecords(ctx, sources, func() error {
		if c.record == nil { // the other source of a merge has cut both
			step.Action = reshard.ReleaseCopy
			return nil
		}
		if err := s.readSources(ctx, c, sources, f); err != nil {
			return err
		}
		step = reshard.DecideClaim(f)
		s.updateOutdated(c, func(o *outdated) { o.step, o.basis = step, slices.Clone(f.Descriptors) })
		switch step.Action {
		case reshard.CutCopy:
			return s.cut(ctx, c, sources, f.Origin())
		case reshard.DropCopy:
			return s.dropResults(ctx, c.group, f.Overlapping)
		}
		return nil
	})
	if err == nil && (step.Action == reshard.DropCopy || step.Action == reshard.ReleaseCopy) {
		err = s.drop(ctx, c, step.Reason)
	}
	return step, err
}

// sourcesOf returns the local sources of a cut in key order, or only c if origin is nil.
func (s *Shards) sourcesOf(c *localCopy, origin *metapb.ShardCut) (out []*localCopy) {
	if origin == nil {
		return []*localCopy{c}
	}
	for _, p := range origin.From {
		if shard.ID(p.Id) == c.shard {
			out = append(out, c)
		} else if other := s.owner(shardName{c.groupName, shard.ID(p.Id)}); other != nil {
			out = append(out, other)
		}
	}
	return out
}

// readSources adds the local state to the facts. The recordLock of each source is held.
func (s *Shards) readSources(ctx context.Context, c *localCopy, sources []*localCopy, f *reshard.ClaimFacts) error {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	ids := agentwire.ConvertAll(sources, func(c *localCopy) shard.ID { return c.shard })
	all, err := c.group.Storage.Status(ctx, ids...)
	if err != nil {
		return err
	}
	f.Claim, f.Overlapping, f.Copies = c.record, s.overlapping(c), map[uint32]reshard.OutdatedCopy{}
	for _, source := range sources {
		i := slices.IndexFunc(all, func(st shard.Status) bool { return st.ID == source.shard && !st.Held.Missing })
		if i < 0 || source.record == nil {
			continue
		}
		source.mu.Lock()
		f.Copies[uint32(source.shard)] = reshard.OutdatedCopy{
			Position: positionOf(all[i].Held.Position),
			Whole:    all[i].Held.Whole,
			InUse:    source.outdated == nil,
		}
		if source == c && c.outdated.cutErr != nil {
			f.CutFailedFor = time.Since(c.outdated.cutFailedAt)
		}
		source.mu.Unlock()
	}
	return nil
}

// cut replaces the sources of a cut by its results. Clients are waiting, so it syncs the node's store only once. The
// recordLock of each source is held.
func (s *Shards) cut(ctx context.Context, c *localCopy, sources []*localCopy, origin *metapb.ShardCut) error {
	var results []*localCopy
	for _, p := range origin.To {
		results = append(results, s.add(&metapb.ShardCopy{
			RangeId: p.RangeId, Group: c.groupName, Shard: p.Id,
			KeyspaceId: c.record.KeyspaceId, Start: p.Start, End: p.End, Generation: origin.Generation,
		}))
	}
	// A result inherits the writes that its sources have acknowledged, and the replica ID of the left one.
	replica := sources[0].record.ReplicaId
	err := withRecords(ctx, results, func() error { return s.claimResults(results, replica, origin.Generation) })
	if err == nil {
		err = s.callCut(ctx, c, origin)
	}
	if err != nil {
		return err
	}
	for _, source := range sources {
		// After a crash, the node finds that the storage lacks the source, and releases it again.
		if err := s.release(source, false /* sync */); err != nil {
			return err
		}
	}
	for _, result := range results {
		s.notify(c.group, result.shard)
	}
	return nil
}

func (s *Shards) callCut(ctx context.Context, c *localCopy, origin *metapb.ShardCut) error {
	began, timeout := time.Now(), callTimeout
	c.mu.Lock()
	if c.outdated.cutErr != nil { // there is no way back, so a Cut that is slow on all nodes must complete eventually
		timeout += began.Sub(c.outdated.cutFailedAt)
	}
	c.mu.Unlock()
	call, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	storage, err := c.splitter()
	if err == nil {
		c.flushLoans(call)
		err = storage.Cut(call, agentwire.DecodeCut(origin))
	}
	if err == nil || ctx.Err() != nil {
		return err
	}
	err = fmt.Errorf("the storage cannot cut the copy: %s", reasonOf(err))
	first := false
	s.updateOutdated(c, func(o *outdated) {
		first, o.cutErr = o.cutErr == nil, err
		if first {
			o.cutFailedAt = began
		}
	})
	if first {
		s.recordEvent(c.shardName, &clusterpb.Event{Kind: clusterpb.Kind_KIND_REFUSED, Message: err.Error()})
	}
	return err
}

// dropResults deletes what a failed Cut may have left. The results have had no other call, because their source
// overlaps them. Their claims remain, in case a cancelled Cut still completes.
func (s *Shards) dropResults(ctx context.Context, g *Group, results []*metapb.ShardCopy) error {
	ctx, cancel := context.WithTimeout(ctx, longCallTimeout)
	defer cancel()
	for _, r := range results {
		c := s.owner(shardName{g.Name, shard.ID(r.Shard)})
		if c == nil {
			continue
		}
		err := c.withRecord(ctx, func() error {
			if err := g.Storage.Drop(ctx, c.shard); err != nil || c.record == nil {
				return err
			}
			return s.rewriteClaim(c, func(r *metapb.ShardCopy) { r.ReplicaId = 0 }) // the next copy is new, not lost
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// updateOutdated changes the state of an outdated copy, and wakes the calls of awaitCut.
func (s *Shards) updateOutdated(c *localCopy, change func(*outdated)) {
	c.mu.Lock()
	change(c.outdated)
	c.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.spansOf(c.groupName).broadcast()
}
