package reshard

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

// The states of an attempt.
const (
	Planned   = clusterpb.ReshardState_RESHARD_STATE_PLANNED
	Running   = clusterpb.ReshardState_RESHARD_STATE_RUNNING
	Committed = clusterpb.ReshardState_RESHARD_STATE_COMMITTED
	Done      = clusterpb.ReshardState_RESHARD_STATE_DONE
	Cancelled = clusterpb.ReshardState_RESHARD_STATE_CANCELLED
)

// ErrForgotten means that the descriptors no longer show how an attempt has ended.
var ErrForgotten = errors.New("the outcome is unknown, because the shards have changed again: see cairn events")

// Halves returns the two results of a split, or the two sources of a merge. It returns nil for a malformed cut.
func Halves(cut *metapb.ShardCut) []*metapb.ShardPart {
	switch from, to := cut.GetFrom(), cut.GetTo(); {
	case len(from) == 1 && len(to) == 2:
		return to
	case len(from) == 2 && len(to) == 1:
		return from
	}
	return nil
}

// Outcome returns the state of an attempt without the help of the node that runs it. The text tells what the attempt
// waits for, or why it was cancelled. current has the descriptors at the start keys of the cut's Halves.
func Outcome(a *clusterpb.Reshard, current []*metapb.RangeDescriptor) (_ clusterpb.ReshardState, text string, _ error) {
	committed := a.State == Committed
	for _, d := range current {
		isResult := hasShard(a.Cut.To, desc.ShardNumber(d))
		if isResult && (d.Shard.GetUnsettled() || d.Absorbing != 0) {
			return Committed, desc.ShardName(d) + " has not settled yet", nil
		}
		committed = committed || isResult || isCutFrom(d, a.Cut.To)
	}
	isSource := func(d *metapb.RangeDescriptor) bool { return hasShard(a.Cut.From, desc.ShardNumber(d)) }
	switch {
	case committed && slices.ContainsFunc(current, isSource): // the commit came between the two reads
		return Committed, "the new shards have not settled yet", nil
	case committed:
		return Done, "", nil
	}
	for _, d := range current {
		switch {
		case isCutFrom(d, a.Cut.From):
			return Cancelled, "another split or merge came first", nil
		case desc.ShardNumber(d) == a.Shard && d.ShardLeader.GetEpoch() > a.Epoch:
			return Cancelled, "the leader of " + desc.ShardName(d) + " has changed", nil
		}
	}
	if !slices.ContainsFunc(current, isSource) {
		return 0, "", ErrForgotten
	}
	return Running, "the outcome is unknown until the shard has a leader that answers", nil
}

// Names returns a phrase such as "orders/3 and orders/4".
func Names(group string, parts []*metapb.ShardPart) string {
	var names []string
	for _, p := range parts {
		names = append(names, fmt.Sprintf("%s/%d", group, p.Id))
	}
	return strings.Join(names, " and ")
}

// Describe returns the message of the event for a committed cut.
func Describe(source *metapb.RangeDescriptor, cut *metapb.ShardCut) string {
	from, to := Names(source.Shard.Group, cut.From), Names(source.Shard.Group, cut.To)
	if len(cut.To) == 1 {
		return fmt.Sprintf("merged %s into %s: %s", from, to, cut.Reason)
	}
	key := desc.FormatPoint(source, cut.To[1].Start, "" /* empty */)
	return fmt.Sprintf("split at %s into %s: %s", key, to, cut.Reason)
}

func hasShard(parts []*metapb.ShardPart, id uint32) bool {
	return slices.ContainsFunc(parts, func(p *metapb.ShardPart) bool { return p.GetId() == id })
}

// isCutFrom reports whether one of the parts is a direct predecessor of a shard.
func isCutFrom(d *metapb.RangeDescriptor, parts []*metapb.ShardPart) bool {
	isSource := func(p *metapb.ShardPart) bool { return hasShard(d.Shard.GetOrigin().GetFrom(), p.GetId()) }
	return slices.ContainsFunc(parts, isSource)
}
