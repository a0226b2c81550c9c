package scheduler

import (
	"fmt"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
)

// If the scheduler abandons a decision that it has already assigned, it withdraws the assignment. It repeats the
// withdrawal until the range's leader confirms that it no longer follows the decision and has no step in flight.
// Replicas may still move until then, so the reservations stay, the range gets no new decision, and balancing pauses
// for all ranges. If the leader does not answer, the assignment expires.
//
// A Scheduler withdraws nothing when it ends, and may not even know that its node no longer leads the index range. Its
// assignments expire, usually during the next Scheduler's DecideGrace. An assignment that lasts longer is still safe:
// see the package comment.

// abandonment is the reason why an entry ends.
type abandonment struct {
	reason     string
	pauseUntil base.Instant // the range gets no new decision until then
	nextSend   base.Instant // when to repeat the withdrawal
}

// withdrawTimeout is how long a leader may follow an assignment after it was sent, including the time for its delivery.
const withdrawTimeout = change.AssignTimeout + change.SchedulerRequestTimeout

// abandon gives up a decision, and makes no new decision for the range during backoff. The entry ends at once if it was
// never assigned, and otherwise after its withdrawal.
func (s *Scheduler) abandon(e *entry, why string, backoff time.Duration) {
	e.abandoned = &abandonment{reason: why, pauseUntil: s.now.Add(backoff), nextSend: s.now}
	s.emitEvent(e, Abandoned, why)
	if e.assignment.lastSent == 0 {
		s.removeEntry(e)
		s.pauseRange(e)
		return
	}
	s.snap.MarkUncertain(e.id)
	s.withdraw(e, s.ranges[e.id])
}

// withdraw sends the withdrawal to the range's leader, or ends the entry if the assignment has expired.
func (s *Scheduler) withdraw(e *entry, r *rangeInfo) {
	if s.now >= e.assignment.lastSent.Add(withdrawTimeout) {
		s.end(e, Withdrawn, fmt.Sprintf("the assignment expired after %s", withdrawTimeout))
		s.pauseRange(e)
		return
	}
	if s.now < e.abandoned.nextSend {
		return
	}
	e.abandoned.nextSend = s.now.Add(change.AssignRenew)
	s.send(Action{Node: r.leader, Range: e.id, Seq: e.seq, Descriptor: r.desc, Assign: &kvpb.Assignment{
		Scheduler:          uint64(s.cfg.Node),
		Seq:                e.seq,
		ExpectedGeneration: uint64(e.decision.Generation),
		Voters:             nodeIDsToProto(e.decision.Voters),
		Leader:             uint64(e.decision.Leader),
		Reason:             e.abandoned.reason,
		OpId:               e.operationID,
		Withdraw:           true,
	}})
}

// onWithdrawResponse handles the answer to a withdrawal, or to an earlier assignment.
func (s *Scheduler) onWithdrawResponse(e *entry, responder base.NodeID, m *kvpb.AssignResponse, err error) {
	switch {
	case err != nil:
		e.abandoned.nextSend = min(e.abandoned.nextSend, s.now.Add(DecideRetry))
	case m.GetWithdrawn():
		s.end(e, Withdrawn, fmt.Sprintf("confirmed by %s", responder))
		s.pauseRange(e)
	default: // a step is in flight, or the answer belongs to an earlier request
		e.abandoned.nextSend = min(e.abandoned.nextSend, s.now.Add(maxDecideSoon))
	}
}

// pauseRange leaves the range alone for as long as the obstacle is expected to last.
func (s *Scheduler) pauseRange(e *entry) {
	if e.abandoned.pauseUntil > s.now {
		s.pauses[e.id] = pause{
			e.abandoned.pauseUntil,
			fmt.Sprintf("%s was abandoned a moment ago: %s", Describe(&e.decision), e.abandoned.reason),
		}
		s.updatePlanner(e.id)
	}
}
