package replacement

import (
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

// Watchdog lets the leader of a stopped shard's range go back to the present data if no operation drives the shard any
// more, because `sys` has no quorum or has lost the record. That is safe at any time: the range applies only the first
// of the marks Switched and Discarded, and a Driver that finds Discarded fails its operation.
//
// The zero value is ready for use. It is not safe for concurrent use.
type Watchdog struct {
	replacement, term uint64
	drivenAt          base.Instant // when an operation was last seen, or when this leader first found the shard stopped
}

// NeedsCheck reports whether the leader of a term must read the operations now, and call OnChecked.
func (w *Watchdog) NeedsCheck(d *metapb.RangeDescriptor, term uint64, now base.Instant) bool {
	if !desc.IsStopped(d) {
		return false
	}
	if id := d.Shard.Replacement.Id; id != w.replacement || term != w.term {
		*w = Watchdog{replacement: id, term: term, drivenAt: now}
	}
	return now.Sub(w.drivenAt) >= watchdogInterval
}

// OnChecked takes the operations in `sys`, or nil if they could not be read. It returns the command that the leader
// must propose, or nil.
func (w *Watchdog) OnChecked(
	d *metapb.RangeDescriptor, ops []*metapb.Operation, now base.Instant,
) *kvpb.MarkReplacement {
	// Any attempt counts, because an operation that starts again leaves the shard stopped during its checks.
	drivesShard := func(op *metapb.Operation) bool {
		return op.State == metapb.OperationState_OPERATION_STATE_RUNNING &&
			op.Replacement.GetKeyspaceId() == d.KeyspaceId && op.Replacement.GetShard() == desc.ShardNumber(d)
	}
	if slices.ContainsFunc(ops, drivesShard) {
		w.drivenAt = now
	}
	if now.Sub(w.drivenAt) < watchdogInterval+shortPatience {
		return nil
	}
	return &kvpb.MarkReplacement{Mark: &metapb.ReplacementMark{Id: w.replacement, State: desc.Discarded}}
}
