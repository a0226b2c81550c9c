package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

// The copies of a partitioned group may share one sorted store, in which a new copy would overwrite the keys of an old
// one. So a shard gets no call of the storage while another local copy overlaps it.

// spans lists the parts of a partitioned group that the storage holds. Shards.mu guards it.
type spans struct {
	reshard.CopyTable
	changed chan struct{} // closed and replaced when a claim ends, or an outdated copy takes a step
	// unclaimed has the copies that the storage held without a claim when it was last asked. It is nil if unknown.
	unclaimed []*shard.Status
}

// errNotCut marks an overlap with a copy that cannot be cut.
var errNotCut = errors.New("the node has no data of the shard")

// spansOf returns the spans of a group. s.mu is held.
func (s *Shards) spansOf(group string) *spans {
	if s.spans[group] == nil {
		s.spans[group] = &spans{changed: make(chan struct{})}
	}
	return s.spans[group]
}

func (p *spans) broadcast() {
	close(p.changed)
	p.changed = make(chan struct{})
}

// overlapping returns the claims of other shards that overlap a copy.
func (s *Shards) overlapping(c *localCopy) []*metapb.ShardCopy {
	if !c.isPartitioned() {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.spansOf(c.groupName).Overlapping(c.part)
}

// copiesInSpan returns the copies that overlap c, whether they are claimed or not.
func (s *Shards) copiesInSpan(c *localCopy) (out []*localCopy) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, other := range s.parts {
		if other.part.KeyspaceId == c.part.KeyspaceId && other.span.Overlaps(c.span) {
			out = append(out, other)
		}
	}
	return out
}

// awaitCut waits briefly until no other claim overlaps a copy. It fails at once if the overlap is known to last. The
// caller must not hold c.recordLock, which a cut needs.
func (s *Shards) awaitCut(ctx context.Context, c *localCopy) error {
	if len(s.overlapping(c)) == 0 {
		return nil
	}
	timeout := time.After(cutWait)
	for first := true; ; first = false {
		s.mu.Lock()
		changed := s.spansOf(c.groupName).changed
		s.mu.Unlock()
		others := s.overlapping(c)
		if len(others) == 0 {
			return nil
		}
		for _, other := range others {
			if err := s.lastingOverlap(c, other, first /* wake */); err != nil {
				return err
			}
		}
		select {
		case <-changed:
		case <-timeout:
			return overlapError(others[0])
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// lastingOverlap returns an error if the copy of another claim is not about to be cut. With wake, it makes that copy
// decide again, because the call for c may show that c's shard has a leader now.
func (s *Shards) lastingOverlap(c *localCopy, claim *metapb.ShardCopy, wake bool) error {
	if claim.KeyspaceId != c.part.KeyspaceId {
		return errClaimed
	}
	other := s.owner(shardName{c.groupName, shard.ID(claim.Shard)})
	if other == nil {
		return nil
	}
	var state outdated
	other.mu.Lock()
	if other.outdated != nil {
		state = *other.outdated
	}
	other.mu.Unlock()
	if state.cutErr != nil {
		return fmt.Errorf("%w: %w", overlapError(claim), state.cutErr)
	}
	if wake {
		s.wake(other)
	}
	d := s.descriptorOf(c)
	acceptsLoss := func(known *metapb.RangeDescriptor) bool {
		return known.GetShard().GetAcceptLoss() && c.isShardOf(known)
	}
	if acceptsLoss(d) && !slices.ContainsFunc(state.basis, acceptsLoss) {
		return nil // the next decision may cut a copy that was kept so far
	}
	cannotCut := state.step.Action == reshard.KeepCopy || d != nil && !reshard.IsSource(claim, d)
	if cannotCut && state.step.Reason != "" && claim.Generation < c.part.Generation && s.owner(c.shardName) == nil {
		return fmt.Errorf("%w, and keeps its copy of %s: %s", errNotCut, other.shardName, state.step.Reason)
	}
	return nil
}

func overlapError(other *metapb.ShardCopy) error {
	return fmt.Errorf("waiting until the local copy of %s/%d is cut or dropped", other.Group, other.Shard)
}

// checkUnclaimed must precede the creation of a copy. It returns an error if that could overwrite a copy that the node
// has not claimed. Such copies appear if the node loses its store, or the database returns with old data.
func (s *Shards) checkUnclaimed(ctx context.Context, c *localCopy) error {
	if !c.isPartitioned() || c.group.IsDataless() {
		return nil
	}
	s.mu.Lock()
	unclaimed := s.spansOf(c.groupName).unclaimed
	isFree := unclaimed != nil && !slices.ContainsFunc(unclaimed, c.conflictsWith)
	s.mu.Unlock()
	if isFree {
		return nil
	}
	all, err := c.group.Storage.Status(ctx)
	if err != nil {
		return err
	}
	unclaimed = []*shard.Status{}
	s.mu.Lock()
	for i := range all {
		if st := &all[i]; !st.Held.Missing && s.owners[shardName{c.groupName, st.ID}] == nil {
			unclaimed = append(unclaimed, st)
		}
	}
	s.spansOf(c.groupName).unclaimed = unclaimed
	s.mu.Unlock()
	for _, st := range unclaimed {
		if !c.conflictsWith(st) {
			continue
		}
		if err := s.dropAncestor(ctx, c, st); err != nil {
			return fmt.Errorf("the storage has a conflicting copy of %s that this node never requested (%w): "+
				"if this lasts, stop the database, and move that data away", shardName{c.groupName, st.ID}, err)
		}
	}
	return nil
}

// conflictsWith reports whether an unclaimed copy has the ID or some keys of c, but is not the same shard.
func (c *localCopy) conflictsWith(st *shard.Status) bool {
	return st.ID == c.shard && st.Span != c.span || st.ID != c.shard && st.Span.Overlaps(c.span)
}

// dropAncestor deletes an unclaimed copy that conflicts with c, or returns why that copy has to be kept.
func (s *Shards) dropAncestor(ctx context.Context, c *localCopy, st *shard.Status) error {
	found := &metapb.ShardCopy{KeyspaceId: c.part.KeyspaceId, Shard: uint32(st.ID)}
	found.Start, found.End = []byte(st.Span.Start), []byte(st.Span.End)
	f := &reshard.ClaimFacts{Node: s.cfg.Node, Claim: found}
	f.Copies = map[uint32]reshard.OutdatedCopy{found.Shard: {Position: positionOf(st.Held.Position)}}
	if err := s.readIndex(ctx, f); err != nil {
		return err
	}
	f.Elsewhere = s.findHolders(ctx, f.Cover())
	step := reshard.DecideUnclaimed(f)
	if step.Action != reshard.DropCopy {
		return errors.New(step.Reason)
	}
	if err := c.group.Storage.Drop(ctx, st.ID); err != nil {
		return err
	}
	event := &clusterpb.Event{Kind: clusterpb.Kind_KIND_COPY_DELETED, Message: step.Reason}
	s.recordEvent(shardName{c.groupName, st.ID}, event)
	return nil
}

// forgetUnclaimed makes checkUnclaimed ask the storage again, which may have restarted with other data.
func (s *Shards) forgetUnclaimed(g *Group) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.spansOf(g.Name).unclaimed = nil
}

// markUnclaimed tells checkUnclaimed about a copy that is kept although its claim is about to end.
func (s *Shards) markUnclaimed(c *localCopy) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if p := s.spansOf(c.groupName); p.unclaimed != nil {
		p.unclaimed = append(p.unclaimed, &shard.Status{ID: c.shard, Span: c.span})
	}
}
