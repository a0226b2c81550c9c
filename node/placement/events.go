package placement

import (
	"fmt"
	"strings"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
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
		Kind:    clusterpb.Kind_KIND_PLACEMENT,
		RangeId: uint64(e.Range),
		Message: e.Kind.String() + ": " + e.What,
	}
	switch e.Kind {
	case scheduler.Assigned, scheduler.Withdrawn:
		return
	case scheduler.Decided:
		out.Message += " (" + e.Reason + ")"
	case scheduler.Done, scheduler.Abandoned:
		out.Message += fmt.Sprintf(" (after %s)", e.Took.Round(time.Millisecond))
	case scheduler.Blocked:
		out.Message += " (" + scheduler.GoalName(e.Goal) + ")"
	case scheduler.Unblocked: // omit the reason, which would read as if it still applied
		out.Message = "no longer blocked (" + scheduler.GoalName(e.Goal) + ")"
	}
	if shard := e.Descriptor.GetShard(); shard != nil {
		out.Group, out.Shard = shard.Group, new(desc.ShardNumber(e.Descriptor))
	}
	r.placement.cfg.Events.Record(out)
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
