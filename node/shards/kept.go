package shards

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/stall"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

// This file sets copies aside, and salvages them (docs/design/recovery.md). Only an operator deletes what was set
// aside.

// setAside makes the storage keep its copy of a shard out of the way. A recovery may salvage that copy if it has a
// note.
func (c *copyState) setAside(ctx context.Context, id shard.ID, note *kvpb.KeptCopy, reason string) error {
	keeper, err := c.group.keeper()
	if err != nil {
		return err
	}
	raw, err := proto.Marshal(note)
	if err != nil {
		return err
	}
	c.flushLoans(ctx)
	if err := keeper.SetAside(ctx, id, raw); err != nil {
		return fmt.Errorf("the storage cannot set the copy aside: %s", reasonOf(stall.Explain(ctx, err)))
	}
	event := &clusterpb.Event{Kind: clusterpb.Kind_KIND_COPY_SET_ASIDE, Message: reason}
	c.host.recordEvent(shardName{c.groupName, id}, event)
	return nil
}

// salvage creates the missing copy of a shard that is being recovered, if the storage has kept an earlier copy of its
// keys. It reports whether it has done so. The claim is locked.
func (c *copyState) salvage(ctx context.Context, d *metapb.RangeDescriptor) (created bool, _ error) {
	storage := c.group.salvager()
	if !c.isPartitioned() || storage == nil || !reshard.IsRecovering(d) {
		return false, nil
	}
	kept, err := listKeptCopies(ctx, storage)
	spans, at := reshard.PlanSalvage(d, c.host.node, kept)
	if err != nil || len(spans) == 0 {
		return false, err
	}
	var from []shard.KeptSpan
	var names []string
	for _, s := range spans {
		span := shard.Span{Start: string(s.Start), End: string(s.End)}
		from = append(from, shard.KeptSpan{Name: s.From.Name, Span: span})
		names = append(names, shardName{c.groupName, shard.ID(s.From.Claim.Shard)}.String())
	}
	to := shard.Part{ID: c.shard, Span: c.span, Position: agentwire.DecodePosition(at.Proto())}
	if err := storage.Salvage(ctx, to, from); err != nil {
		return false, fmt.Errorf("the storage cannot salvage an earlier copy: %s", reasonOf(err))
	}
	c.host.recordEvent(c.shardName, &clusterpb.Event{
		Kind:    clusterpb.Kind_KIND_POSSIBLE_LOSS,
		Message: "the node has created its copy from old data of " + strings.Join(slices.Compact(names), " and "),
	})
	return true, nil
}

// listKeptCopies returns the data of a storage that has a valid note.
func listKeptCopies(ctx context.Context, storage shard.Keeper) (copies []reshard.KeptCopy, _ error) {
	all, err := storage.ListKept(ctx)
	for _, k := range all {
		if note := (&kvpb.KeptCopy{}); proto.Unmarshal(k.Note, note) == nil && note.Claim != nil {
			copies = append(copies, reshard.KeptCopy{Name: k.Name, KeptCopy: note})
		}
	}
	return copies, err
}
