// Package drill decides which parts of a drill can run on a shard, and judges their results (ledger.go). node/drills
// carries the drill out, and docs/design/postgres-backups.md has the design. The package does no I/O.
package drill

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// The parts of a drill.
const (
	Switchover = metapb.DrillPart_DRILL_PART_SWITCHOVER
	Restore    = metapb.DrillPart_DRILL_PART_RESTORE
)

// The outcomes of a part.
const (
	Planned      = metapb.DrillOutcome_DRILL_OUTCOME_PLANNED
	Passed       = metapb.DrillOutcome_DRILL_OUTCOME_PASSED
	Failed       = metapb.DrillOutcome_DRILL_OUTCOME_FAILED
	Skipped      = metapb.DrillOutcome_DRILL_OUTCOME_SKIPPED
	Inapplicable = metapb.DrillOutcome_DRILL_OUTCOME_INAPPLICABLE
	Unverified   = metapb.DrillOutcome_DRILL_OUTCOME_UNVERIFIED
)

// Copies has the nodes of a shard's voting copies, by their state.
type Copies struct {
	Leader   base.NodeID   // 0 if no copy serves
	CaughtUp []base.NodeID // followers that have the leader's data
	Behind   []base.NodeID // all other followers, and witnesses that do not answer
}

// Facts are the input of NewPlan.
type Facts struct {
	Status     *clusterpb.ShardStatus
	Last       *metapb.DrillRecord
	Operations []*metapb.Operation // of the whole cluster
	// CannotLead and CannotRestore have the reason of each node that would refuse a part.
	CannotLead, CannotRestore map[base.NodeID]string
	// Losses name what a hand-over would discard according to each copy, unless the operator has accepted that.
	Losses []string
}

// Plan is what a drill will do. The outcome of each part is Planned, Skipped or Inapplicable.
type Plan struct {
	Copies
	Switchover, Restore *metapb.DrillResult
}

// CopiesOf classifies the voting copies of a shard.
func CopiesOf(st *clusterpb.ShardStatus) (c Copies) {
	d, leader := st.Descriptor_, leaderOf(st)
	c.Leader = base.NodeID(leader.GetNodeId())
	for _, r := range d.GetReplicas() {
		node := base.NodeID(r.NodeId)
		answers := slices.ContainsFunc(st.Copies, func(c *clusterpb.CopyStatus) bool { return c.NodeId == r.NodeId })
		caughtUp := slices.ContainsFunc(leader.GetFollowers(), func(f *clusterpb.FollowerStatus) bool {
			return f.ReplicaId == r.ReplicaId && f.CaughtUp && !f.Stalled
		})
		switch {
		case node == c.Leader, r.Kind == desc.Observer, r.Kind == desc.Witness && answers:
		case answers && caughtUp && desc.CanLead(d, r):
			c.CaughtUp = append(c.CaughtUp, node)
		default:
			c.Behind = append(c.Behind, node)
		}
	}
	return c
}

// Current returns the leader, and then the followers that have caught up.
func (c Copies) Current() []base.NodeID { return append([]base.NodeID{c.Leader}, c.CaughtUp...) }

// Check returns a *base.Refused if no part of a drill can run on a shard.
func Check(st *clusterpb.ShardStatus) error {
	switch d := st.Descriptor_; {
	case desc.Partitioned(d):
		return refuse("the shards of this group split and merge", "try a hand-over with cairn shard transfer")
	case desc.ModeOf(d) == desc.ModeDataless || desc.ModeOf(d) == desc.ModeSelfElecting:
		return refuse("the shard has no data, or its database elects its own leaders", "use the database's tools")
	case leadership.FollowsUpstream(d):
		return refuse("the shard follows a foreign primary", "run the drill on that primary's cluster")
	case leaderOf(st) == nil:
		return refuse("the shard has no leader that answers", "see cairn shard show")
	case d.Shard.Paused:
		return refuse("the shard is paused", "run cairn shard resume first")
	case d.Shard.Replacement.GetState() == desc.Preparing:
		return refuse("the shard is being restored or upgraded", "wait for that operation: see cairn op ls")
	}
	return nil
}

// NewPlan plans the drill of a shard that has passed Check.
func NewPlan(f Facts) Plan {
	c := CopiesOf(f.Status)
	return Plan{Copies: c, Switchover: f.planSwitchover(c), Restore: f.planRestore(c)}
}

// ResultOf returns the stored result of a part, or nil. The record may be nil.
func ResultOf(record *metapb.DrillRecord, part metapb.DrillPart) *metapb.DrillResult {
	for _, r := range record.GetResults() {
		if r.Part == part {
			return r
		}
	}
	return nil
}

// Update adds a result to a record. A part that was skipped has shown nothing, so it hides no earlier failure. A part
// that is inapplicable can never pass again, so its earlier result is removed.
func Update(record *metapb.DrillRecord, result *metapb.DrillResult) {
	if result.Outcome == Skipped || result.Outcome == Planned {
		return
	}
	isSamePart := func(r *metapb.DrillResult) bool { return r.Part == result.Part }
	record.Results = slices.DeleteFunc(record.Results, isSamePart)
	if result.Outcome != Inapplicable {
		record.Results = append(record.Results, result)
	}
	slices.SortFunc(record.Results, func(a, b *metapb.DrillResult) int { return cmp.Compare(a.Part, b.Part) })
}

// Conclude sets the outcome of a part, and its explanation.
func Conclude(r *metapb.DrillResult, outcome metapb.DrillOutcome, format string, args ...any) {
	detail := strings.Join(strings.Fields(fmt.Sprintf(format, args...)), " ")
	r.Outcome = outcome
	r.Detail = strings.ToValidUTF8(detail[:min(len(detail), maxDetailBytes)], "")
}

// PartName returns the name of a part for display, such as "restore".
func PartName(p metapb.DrillPart) string {
	return strings.ToLower(strings.TrimPrefix(p.String(), "DRILL_PART_"))
}

// OutcomeName returns the name of an outcome for display, such as "passed".
func OutcomeName(o metapb.DrillOutcome) string {
	return strings.ToLower(strings.TrimPrefix(o.String(), "DRILL_OUTCOME_"))
}

// planSwitchover allows a switchover only on a shard that is entirely well, because the former leader may not return.
func (f Facts) planSwitchover(c Copies) *metapb.DrillResult {
	st, ops := f.Status, f.Operations
	follower := nextNode(c.CaughtUp, f.CannotLead, ResultOf(f.Last, Switchover))
	r := &metapb.DrillResult{Part: Switchover}
	interferes := slices.IndexFunc(ops, func(op *metapb.Operation) bool {
		hasCopy := func(node uint64) bool { return desc.ReplicaOn(st.Descriptor_, base.NodeID(node)) != nil }
		return operation.Active(op) &&
			(op.Rollout != nil || op.RangeId == st.Descriptor_.RangeId || slices.ContainsFunc(op.Nodes, hasCopy))
	})
	switch {
	case len(c.Behind) > 0:
		Conclude(r, Skipped, "%s is behind, or does not answer", c.Behind[0])
	case len(c.CaughtUp) == 0:
		Conclude(r, Inapplicable, "the shard has only one voting copy")
	case interferes >= 0:
		Conclude(r, Skipped, "operation %d (%s) is active", ops[interferes].OpId, operation.Describe(ops[interferes]))
	case leaderOf(st).Backups.GetRunningSinceUnixMicros() != 0:
		Conclude(r, Skipped, "a backup is running, and a switchover would abandon it")
	case f.CannotLead[c.Leader] != "": // the drill could not hand back
		Conclude(r, Skipped, "%s", f.CannotLead[c.Leader])
	case follower == 0:
		Conclude(r, Skipped, "%s", f.CannotLead[c.CaughtUp[0]])
	case outageWithout(st.Descriptor_, c.Leader, follower) != allocator.NoOutage:
		Conclude(r, Skipped, "the shard would stop if %s did not return after the hand-over: %s",
			c.Leader, outageWithout(st.Descriptor_, c.Leader, follower))
	case len(f.Losses) > 0:
		losses := strings.Join(slices.Compact(slices.Sorted(slices.Values(f.Losses))), "; ")
		Conclude(r, Skipped, "a hand-over would discard %s: to allow that, add --accept-data-loss", losses)
	default:
		r.NodeId = uint64(follower)
		Conclude(r, Planned, "hand over from %s to %s and back", c.Leader, follower)
	}
	return r
}

// outageWithout judges a shard whose copies have all caught up, after its leader has handed over and was lost.
func outageWithout(d *metapb.RangeDescriptor, leader, successor base.NodeID) allocator.Outage {
	s, r := allocator.NewSnapshot(), scheduler.PlannerRange(d)
	for _, p := range r.Replicas {
		s.SetNode(allocator.Node{ID: p.Node, State: allocator.Active})
	}
	r.Leader = successor
	s.Put(r)
	return allocator.Judge(s, r.ID, leader).Outage
}

// planRestore keeps the load of a restore away from the leader, unless the shard has no other copy.
func (f Facts) planRestore(c Copies) *metapb.DrillResult {
	candidates := c.CaughtUp
	if len(candidates) == 0 {
		candidates = []base.NodeID{c.Leader}
	}
	r := &metapb.DrillResult{Part: Restore}
	switch node := nextNode(candidates, f.CannotRestore, ResultOf(f.Last, Restore)); {
	case leaderOf(f.Status).Archive.GetRepository() == "":
		Conclude(r, Inapplicable, "the shard has no repository for backups")
	case len(c.Behind) > 0: // all commits may depend on the disk of the remaining follower
		Conclude(r, Skipped, "%s is behind, or does not answer", c.Behind[0])
	case node == 0:
		Conclude(r, Skipped, "%s: %s", candidates[0], f.CannotRestore[candidates[0]])
	default:
		r.NodeId = uint64(node)
		Conclude(r, Planned, "restore the last backup beside the copy on %s", node)
	}
	return r
}

// nextNode returns the candidate for a part, or 0 if all refuse. The candidates take turns, so that repeated drills
// test them all. After a failure, the same one is tested again: the success of another would hide the fault.
func nextNode(candidates []base.NodeID, refusals map[base.NodeID]string, last *metapb.DrillResult) base.NodeID {
	candidates = slices.DeleteFunc(slices.Clone(candidates), func(n base.NodeID) bool { return refusals[n] != "" })
	if len(candidates) == 0 {
		return 0
	}
	i := slices.Index(candidates, base.NodeID(last.GetNodeId()))
	if i >= 0 && last.Outcome == Failed {
		return candidates[i]
	}
	return candidates[(i+1)%len(candidates)]
}

// leaderOf returns the copy that serves, or nil if there is none, or if its storage has not answered.
func leaderOf(st *clusterpb.ShardStatus) *clusterpb.CopyStatus {
	for _, c := range st.Copies {
		if c.Serves && c.Position != nil {
			return c
		}
	}
	return nil
}

func refuse(reason, instead string) error {
	return &base.Refused{For: base.RefusedState, Reason: reason, Instead: instead}
}
