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
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

// A copy of a partitioned shard is outdated if no local replica stands for its shard: the shard has split, merged or
// moved. This file cuts or drops such copies, as meta/shards/reshard decides.
//
// An outdated copy takes these steps in the goroutine of its ordinary steps, so they never overtake a Follow or a Lead.

// refresh marks the copy as outdated, or removes that mark. It reports whether the copy has to be cut or dropped
// instead of taking ordinary steps.
func (cu *cleanup) refresh() (isOutdated bool) {
	c := cu.copy
	if !c.isPartitioned() {
		return false
	}
	current := cu.registration.isCurrent()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.retired || current && !c.removed {
		cu.outdated = nil
	} else if cu.outdated == nil {
		cu.outdated = &outdated{since: time.Now()}
	}
	return cu.outdated != nil
}

// cutOrDrop takes the next step of an outdated copy. It reads the index only if the local replicas do not suffice, so a
// split depends on no other range.
func (cu *cleanup) cutOrDrop(ctx context.Context) error {
	assert.Debug(cu.copy.isPartitioned(), "a copy of a modulo group is outdated")
	c := cu.copy
	lookup, cancel := context.WithCancel(ctx)
	defer cancel()
	c.mu.Lock()
	c.role, c.action = role{}, leadership.Idle
	c.started = false
	c.cancel = cancel // a new replica ends the lookup
	cutFailed := cu.outdated.cutErr != nil
	c.mu.Unlock()
	f := &reshard.ClaimFacts{Node: c.host.node}
	err := cu.claim.withLock(ctx, func() error {
		f.Claim = cu.claim.stored()
		if f.Claim == nil || c.group == nil {
			cu.registration.retire()
		}
		return nil
	})
	switch {
	case err != nil || f.Claim == nil || c.group == nil:
		return err
	case c.group.IsDataless():
		return cu.drop(ctx, "" /* reason */)
	}
	if hasReplica, isNew := cu.findReplica(f.Claim); isNew {
		return cu.drop(ctx, replicaRemoved)
	} else if hasReplica {
		return nil
	}
	f.Descriptors = cu.localDescriptors()
	if !cutFailed {
		step, err := cu.decide(ctx, f)
		if err != nil || step.Action != reshard.WaitForClaim && step.Action != reshard.KeepCopy {
			return err
		}
	}
	lookupErr := c.host.readIndex(lookup, f)
	f.Elsewhere = c.host.findHolders(lookup, f.Cover())
	step, err := cu.decide(ctx, f)
	if err == nil && (step.Action == reshard.WaitForClaim || step.Action == reshard.KeepCopy) {
		return errors.Join(errors.New("the outdated copy is kept: "+step.Reason), lookupErr)
	}
	return err
}

// findReplica reports whether a replica of an outdated copy's shard has appeared. isNew is set if the node has left the
// shard, and has joined it again. Otherwise the copy continues with that replica.
func (cu *cleanup) findReplica(claim *metapb.ShardCopy) (found, isNew bool) {
	c := cu.copy
	if !cu.registration.isCurrent() || c.view() == nil {
		return false, false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	st, found := c.host.store.State(c.id)
	if found && uint64(st.Replica) == claim.ReplicaId {
		c.removed = false
	}
	return found, found && c.removed
}

// localDescriptors returns the descriptors of the local replicas that overlap a copy.
func (cu *cleanup) localDescriptors() (out []*metapb.RangeDescriptor) {
	for _, other := range cu.registration.copiesInSpan() {
		if view := cu.copy.host.store.View(other.id); view != nil {
			out = append(out, view.Descriptor)
		}
	}
	return out
}

// decide completes the facts, and carries out the decision.
func (cu *cleanup) decide(ctx context.Context, f *reshard.ClaimFacts) (step reshard.ClaimStep, err error) {
	sources := cu.sourcesOf(f.Origin())
	err = withClaims(ctx, claimsOf(sources), func() error {
		if cu.claim.stored() == nil { // the other source of a merge has cut both
			step.Action = reshard.ReleaseCopy
			return nil
		}
		if err := cu.readSources(ctx, sources, f); err != nil {
			return err
		}
		step = reshard.DecideClaim(f)
		cu.updateOutdated(func(o *outdated) { o.step, o.basis = step, slices.Clone(f.Descriptors) })
		switch step.Action {
		case reshard.CutCopy:
			return cu.cut(ctx, sources, f.Origin())
		case reshard.DropCopy:
			return cu.dropResults(ctx, f.Overlapping)
		case reshard.SetCopyAside:
			if err := cu.dropResults(ctx, f.Overlapping); err != nil {
				return err
			}
			return cu.setAside(ctx, step.Reason)
		}
		return nil
	})
	switch {
	case err != nil:
	case step.Action == reshard.DropCopy || step.Action == reshard.ReleaseCopy:
		err = cu.drop(ctx, step.Reason)
	case step.Action == reshard.SetCopyAside: // only the accepted epoch and the claim are left
		err = cu.drop(ctx, "" /* reason */)
	}
	return step, err
}

// sourcesOf returns the local sources of a cut in key order, or only cu if origin is nil.
func (cu *cleanup) sourcesOf(origin *metapb.ShardCut) (out []*cleanup) {
	if origin == nil {
		return []*cleanup{cu}
	}
	for _, p := range origin.From {
		if shard.ID(p.Id) == cu.copy.shard {
			out = append(out, cu)
		} else if other := cu.registry.owner(shardName{cu.copy.groupName, shard.ID(p.Id)}); other != nil {
			out = append(out, &other.cleanup)
		}
	}
	return out
}

// readSources adds the local state to the facts. The claim of each source is locked.
func (cu *cleanup) readSources(ctx context.Context, sources []*cleanup, f *reshard.ClaimFacts) error {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	ids := agentwire.ConvertAll(sources, func(source *cleanup) shard.ID { return source.copy.shard })
	all, err := cu.copy.group.status(ctx, ids...)
	if err != nil {
		return err
	}
	f.Claim = cu.claim.stored()
	f.Overlapping = cu.registration.overlapping()
	f.CanSetAside = cu.copy.group.salvager() != nil
	f.Copies = map[uint32]reshard.OutdatedCopy{}
	for _, source := range sources {
		i := slices.IndexFunc(all, func(st shard.Status) bool { return st.ID == source.copy.shard && !st.Held.Missing })
		if i < 0 || source.claim.stored() == nil {
			continue
		}
		source.copy.mu.Lock()
		f.Copies[uint32(source.copy.shard)] = reshard.OutdatedCopy{
			Position: positionOf(all[i].Held.Position),
			Whole:    all[i].Held.Whole,
			InUse:    source.outdated == nil,
		}
		if source == cu {
			f.OutdatedFor = time.Since(cu.outdated.since)
		}
		if source == cu && cu.outdated.cutErr != nil {
			f.CutFailedFor = time.Since(cu.outdated.cutFailedAt)
		}
		source.copy.mu.Unlock()
	}
	return nil
}

// cut replaces the sources of a cut by its results. Clients are waiting, so it syncs the node's store only once. The
// claim of each source is locked.
func (cu *cleanup) cut(ctx context.Context, sources []*cleanup, origin *metapb.ShardCut) error {
	assert.Debug(slices.Contains(sources, cu), "a copy runs the cut of other shards")
	c := cu.copy
	var results []*cleanup
	for _, p := range origin.To {
		result := cu.registry.add(&metapb.ShardCopy{
			RangeId: p.RangeId, Group: c.groupName, Shard: p.Id,
			KeyspaceId: cu.claim.stored().KeyspaceId, Start: p.Start, End: p.End, Generation: origin.Generation,
		})
		results = append(results, &result.cleanup)
	}
	// A result inherits the writes that its sources have acknowledged, and the replica ID of the left one.
	replica := sources[0].claim.stored().ReplicaId
	assert.Debug(len(sources) == len(origin.From), "a copy is cut although the node lacks a source")
	pending := claimsOf(results)
	err := withClaims(ctx, pending, func() error {
		return claimResults(c.host.store, pending, replica, origin.Generation)
	})
	if err == nil {
		err = cu.callCut(ctx, origin)
	}
	if err != nil {
		return err
	}
	for _, source := range sources {
		assert.Debug(!slices.Contains(results, source), "a result of a cut loses its claim")
		// After a crash, the node finds that the storage lacks the source, and releases it again.
		if err := source.claim.release(false /* sync */); err != nil {
			return err
		}
	}
	for _, result := range results {
		c.group.monitor.notify(result.copy.shard)
	}
	return nil
}

func (cu *cleanup) callCut(ctx context.Context, origin *metapb.ShardCut) error {
	c := cu.copy
	began, timeout := time.Now(), callTimeout
	c.mu.Lock()
	if cu.outdated.cutErr != nil { // there is no way back, so a Cut that is slow on all nodes must complete eventually
		timeout += began.Sub(cu.outdated.cutFailedAt)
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
	cu.updateOutdated(func(o *outdated) {
		first, o.cutErr = o.cutErr == nil, err
		if first {
			o.cutFailedAt = began
		}
	})
	if first {
		c.host.recordEvent(c.shardName, &clusterpb.Event{Kind: clusterpb.Kind_KIND_REFUSED, Message: err.Error()})
	}
	return err
}

// dropResults deletes what a failed Cut may have left. The results have had no other call, because their source
// overlaps them. Their claims remain, in case a cancelled Cut still completes.
func (cu *cleanup) dropResults(ctx context.Context, results []*metapb.ShardCopy) error {
	ids := agentwire.ConvertAll(results, func(r *metapb.ShardCopy) shard.ID { return shard.ID(r.Shard) })
	ctx, cancel := cu.copy.group.withStallTimeout(ctx, longCallTimeout, ids...)
	defer cancel()
	for _, r := range results {
		result := cu.registry.owner(shardName{cu.copy.groupName, shard.ID(r.Shard)})
		if result == nil {
			continue
		}
		assert.Debug(&result.cleanup != cu, "the source of a failed cut counts as its own result")
		err := result.claim.withLock(ctx, func() error {
			if err := cu.copy.group.Storage.Drop(ctx, result.shard); err != nil || result.claim.stored() == nil {
				return err
			}
			// The next copy is new, not lost.
			return result.claim.rewrite(func(r *metapb.ShardCopy) { r.ReplicaId = 0 })
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// updateOutdated changes the state of an outdated copy, and wakes the calls of awaitCut.
func (cu *cleanup) updateOutdated(change func(*outdated)) {
	c := cu.copy
	c.mu.Lock()
	change(cu.outdated)
	c.mu.Unlock()
	cu.registry.broadcast(c.groupName)
}

func claimsOf(copies []*cleanup) []*claim {
	return agentwire.ConvertAll(copies, func(cu *cleanup) *claim { return cu.claim })
}
