package scheduler

import (
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// A decision to rebuild a copy in place changes no descriptor, so it has no assignment. The scheduler repeats an order
// to the copy's node until that node has set the data aside. The decision then stays in flight until the copy works,
// so that it counts against the limits on moves and trials.

// RebuildOrder asks a node to set its copy of a shard aside. The sender must first check that the shard can do without
// that copy (leadership.CheckRebuild). Action.Seq identifies the order, so that a repetition has no further effect.
type RebuildOrder struct{ Reason string }

// OnRebuilt handles the answer to a Rebuild action. isSetAside is false while the outcome is open, and refused is the
// reason why the copy stays as it is, or "".
func (s *Scheduler) OnRebuilt(id base.RangeID, seq uint64, isSetAside bool, refused string, now base.Instant) {
	s.setDue(now)
	e := s.ledger[id]
	switch {
	case e == nil || e.seq != seq || e.isSetAside:
	case refused != "":
		s.forbidRebuild(e, "the attempt was refused: "+refused, now.Add(refusalTTL))
		s.abandon(e, "the copy was not set aside: "+refused, 0 /* backoff */)
	case isSetAside:
		e.isSetAside, e.accepted, e.progressAt = true, true, now
		e.lastStep, e.waitingFor = "the old data was set aside", "the new copy does not work yet"
		// Another attempt would only fill the disk with more data that an operator has to delete.
		s.forbidRebuild(e, "it was rebuilt already, and has failed again", base.Never)
	}
}

func (s *Scheduler) forbidRebuild(e *entry, why string, until base.Instant) {
	if d := s.ranges[e.id].debts[e.decision.Repairs]; d != nil {
		d.noRebuild, d.noRebuildUntil = why, until
		s.updatePlanner(e.id)
	}
}

// advanceRebuild takes the next step of a decision to rebuild a copy in place.
func (s *Scheduler) advanceRebuild(e *entry, r *rangeInfo) {
	id := e.decision.Repairs
	n, works := s.nodes[id], s.faultOf(r, id).Effect < allocator.Unfit
	switch patience := NoProgressTimeout + 2*r.copyTime; {
	case n == nil || !n.reportsOnStorage || desc.ReplicaOn(r.desc, id) == nil:
		s.abandon(e, fmt.Sprintf("%s is not available", id), 0 /* backoff */)
	case r.desc.Shard.GetPaused():
		s.abandon(e, desc.ShardPaused, 0 /* backoff */)
	case works && e.rebuild.lastSent != 0 && !slices.Contains(r.behind, id):
		s.end(e, Done, Describe(&e.decision))
	case works && e.isSetAside: // the copy catches up, which may take long
	case s.now.Sub(e.progressAt) >= patience:
		s.abandonFailed(e, fmt.Sprintf("no progress for %s: %s", patience, s.faultOf(r, id).Reason), 0 /* backoff */)
	case !e.isSetAside && s.now >= e.rebuild.nextSend:
		e.rebuild.markSent(s.now, reserveRenew)
		e.waitingFor = fmt.Sprintf("%s has not set the copy aside yet", id)
		s.send(Action{
			Node:       id,
			Range:      e.id,
			Seq:        e.seq,
			Descriptor: r.desc,
			Rebuild:    &RebuildOrder{Reason: e.decision.Reason},
		})
	}
}

// abandonFailed abandons a decision whose new copy has failed.
func (s *Scheduler) abandonFailed(e *entry, why string, backoff time.Duration) {
	s.trials.OnFailed(&e.decision, why, e.since, s.now)
	s.abandon(e, why, backoff)
}
