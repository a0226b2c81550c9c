package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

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
