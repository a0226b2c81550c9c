package placement

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/scheduler"
)

// log counts and logs a scheduler's event with its reason, so that the log explains why each replica has moved.
func (r *runner) log(e *scheduler.Event) {
	r.placement.events[e.Kind].Add(1)
	log := r.placement.cfg.Logger.With("index", r.index.id)
	if e.Range != 0 {
		log = log.With("range", e.Range, "generation", uint64(e.Generation))
	}
	switch e.Kind {
	case scheduler.Decided:
		log.Info("placement decided", "change", e.What, "reason", e.Reason, "candidates", formatScores(e.Scores))
	case scheduler.Assigned:
		log.Debug("placement assigned to the range's leader", "change", e.What, "reason", e.Reason)
	case scheduler.Done:
		log.Info("placement done", "change", e.What, "took", e.Took)
	case scheduler.Abandoned:
		log.Info("placement abandoned", "change", e.What, "reason", e.Reason, "took", e.Took)
	case scheduler.Withdrawn:
		log.Debug("placement withdrawn", "change", e.What, "took", e.Took)
	case scheduler.Blocked:
		log.Warn("placement blocked", "change", e.What, "reason", e.Reason)
	case scheduler.Unblocked:
		log.Info("placement no longer blocked", "change", e.What, "reason", e.Reason)
	}
}

// recordEvent records the outcome of a decision as an event.
func (r *runner) recordEvent(e *scheduler.Event) {
	out := &clusterpb.Event{
		Kind:           clusterpb.Kind_KIND_PLACEMENT,
		RangeId:        uint64(e.Range),
		OperationId:    e.Operation,
		UserRange:      base.KeyspaceID(e.Descriptor.GetKeyspaceId()) > base.KeyspaceDefault,
		DurationMicros: e.Took.Microseconds(),
		Message:        e.Kind.String() + ": " + e.What,
	}
	switch e.Kind {
	case scheduler.Assigned, scheduler.Withdrawn:
		return
	case scheduler.Decided:
		out.Detail = clusterpb.Detail_DETAIL_BEGUN
		out.Message += " (" + e.Reason + ")"
	case scheduler.Done, scheduler.Abandoned:
		out.Detail = clusterpb.Detail_DETAIL_DONE
		if e.Kind == scheduler.Abandoned && !votersHaveMoved(e) {
			out.Detail = clusterpb.Detail_DETAIL_FAILED
		}
		out.Message += fmt.Sprintf(" (after %s)", e.Took.Round(time.Millisecond))
	case scheduler.Blocked:
		out.Detail = clusterpb.Detail_DETAIL_BLOCKED
		out.Message += " (" + scheduler.GoalName(e.Goal) + ")"
	case scheduler.Unblocked: // omit the reason, which would read as if it still applied
		out.Detail = clusterpb.Detail_DETAIL_UNBLOCKED
		out.Message = "no longer blocked (" + scheduler.GoalName(e.Goal) + ")"
	}
	if shard := e.Descriptor.GetShard(); shard != nil {
		out.Group, out.Shard = shard.Group, new(desc.ShardNumber(e.Descriptor))
	}
	out.Move = moveOf(e)
	out.Move.IndexRangeId, out.Move.SoleScheduler = uint64(r.index.id), r.coversAllUsers()
	r.placement.cfg.Events.Record(out)
}

// votersHaveMoved reports whether a decision has had its effect on the voters. A scheduler also abandons a decision if
// the range gets a new leader just before the last step, which that leader then takes without an assignment.
func votersHaveMoved(e *scheduler.Event) bool {
	votes := func(n base.NodeID) bool {
		inNew, _ := desc.Votes(desc.ReplicaOn(e.Descriptor, n).GetRole())
		return inNew && desc.ReplicaOn(e.Descriptor, n) != nil
	}
	d := e.Decision
	return len(d.Adds) > 0 && len(d.Removes) > 0 && !slices.ContainsFunc(d.Removes, votes) &&
		!slices.ContainsFunc(d.Adds, func(n base.NodeID) bool { return !votes(n) })
}

// coversAllUsers reports whether the runner's index range is the only one of the keyspace `meta`.
func (r *runner) coversAllUsers() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	d := r.descriptor
	return base.KeyspaceID(d.KeyspaceId) == base.KeyspaceMeta && len(d.Start)+len(d.End) == 0
}

func moveOf(e *scheduler.Event) *clusterpb.Move {
	move, d := &clusterpb.Move{Purpose: purposeOf(e.Goal)}, e.Decision
	if d == nil {
		return move
	}
	move.Added, move.Removed = uint32(len(d.Adds)), uint32(len(d.Removes))
	if len(d.Adds) > 0 {
		move.ToNodeId = uint64(d.Adds[0])
	}
	switch {
	case d.Repairs != 0:
		move.FromNodeId = uint64(d.Repairs)
	case len(d.Removes) > 0:
		move.FromNodeId = uint64(d.Removes[0])
	case len(d.Adds) == 0:
		move.ToNodeId = uint64(d.Leader)
		if e.Kind == scheduler.Decided { // later, the descriptor may name the successor
			move.FromNodeId = e.Descriptor.GetShardLeader().GetNodeId()
		}
	}
	return move
}

func purposeOf(g allocator.Goal) clusterpb.Move_Purpose {
	switch g {
	case allocator.GoalQuorum, allocator.GoalReplace:
		return clusterpb.Move_PURPOSE_REPAIR
	case allocator.GoalJoint:
		return clusterpb.Move_PURPOSE_CLEANUP
	case allocator.GoalRequested:
		return clusterpb.Move_PURPOSE_REQUESTED
	case allocator.GoalDrain:
		return clusterpb.Move_PURPOSE_DRAIN
	case allocator.GoalBalance:
		return clusterpb.Move_PURPOSE_BALANCE
	case allocator.GoalLeader, allocator.GoalSplit:
		return clusterpb.Move_PURPOSE_LEADERS
	}
	return clusterpb.Move_PURPOSE_POLICY
}

// Counts holds statistics of this node's schedulers. The first four fields count events since the node started.
type Counts struct {
	Decided, Done, GivenUp, Held uint64
	UnderWay                     int // pending decisions, for all index ranges led here
	Withheld                     int // changes that are needed but blocked
}

// Counts returns the counters.
func (p *Placement) Counts() Counts {
	count := func(k scheduler.EventKind) uint64 { return p.events[k].Load() }
	c := Counts{
		Decided: count(scheduler.Decided),
		Done:    count(scheduler.Done),
		GivenUp: count(scheduler.Abandoned),
		Held:    count(scheduler.Blocked),
	}
	for _, r := range p.allRunners() {
		c.UnderWay += int(r.pending.Load())
		c.Withheld += int(r.blocked.Load())
	}
	return c
}

// formatScores formats the candidates of a decision, in the planner's order, best first.
func formatScores(scores []allocator.Score) string {
	var b strings.Builder
	for i, s := range scores {
		if i == loggedScores {
			fmt.Fprintf(&b, " and %d more", len(scores)-i)
			break
		}
		if i > 0 {
			b.WriteString(", ")
		}
		if s.RejectReason != "" {
			fmt.Fprintf(&b, "%s rejected (%s)", s.Node, s.RejectReason)
		} else {
			fmt.Fprintf(&b, "%s %.3f", s.Node, s.Score)
		}
	}
	return b.String()
}

// loggedScores is the maximum number of candidates in a log line.
const loggedScores = 5
