package scheduler

import (
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/rangepb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
)

// An abandoned decision that was assigned is withdrawn: its range's leader is told until it confirms that it no longer
// follows the decision and has no step in flight. Until then, nothing else is decided for the range, nothing is
// balanced anywhere, and reservations stay, because replicas may still move. If the leader does not answer, the
// assignment expires by itself.
//
// A Scheduler that ends withdraws nothing. It may not know that it lost the index range. Its assignments expire,
// usually during the successor's DecideGrace. One that lasts longer is safe: see the package comment.

// abandonment is the reason why an entry ends.
type abandonment struct {
	why  string
	rest base.Instant // the range is left alone until then
	next base.Instant // when to tell the leader again
}

// withdrawTimeout is how long a leader may follow an assignment after it was sent, including the time for its delivery.
const withdrawTimeout = change.AssignTimeout + change.DecideAskTimeout

// abandon ends an entry, at once if no leader has received it, and leaves the range alone for a while.
func (s *Scheduler) abandon(e *entry, why string, alone time.Duration) {
	e.abandoned = &abandonment{why: why, rest: s.now.Add(alone), next: s.now}
	s.event(e, Abandoned, why)
	if e.assignment.last == 0 {
		s.close(e)
		s.pauseRange(e)
		return
	}
	s.snap.MarkUncertain(e.id)
	s.withdraw(e, s.ranges[e.id])
}

// withdraw tells the range's leader, unless the assignment has expired.
func (s *Scheduler) withdraw(e *entry, r *rangeInfo) {
	if s.now >= e.assignment.last.Add(withdrawTimeout) {
		s.end(e, Withdrawn, fmt.Sprintf("the assignment expired after %s", withdrawTimeout))
		s.pauseRange(e)
		return
	}
	if s.now < e.abandoned.next {
		return
	}
	e.abandoned.next = s.now.Add(change.AssignRenew)
	s.send(Action{Node: r.leader, Range: e.id, Seq: e.seq, Descriptor: r.desc, Assign: &rangepb.Assignment{
		Scheduler:          uint64(s.cfg.Node),
		Seq:                e.seq,
		ExpectedGeneration: uint64(e.decision.Generation),
		Voters:             numbers(e.decision.Voters),
		Leader:             uint64(e.decision.Leader),
		Reason:             e.abandoned.why,
		OpId:               e.op,
		Withdraw:           true,
	}})
}

// withdrawn handles the answer to a withdrawal, or to an earlier assignment.
func (s *Scheduler) withdrawn(e *entry, by base.NodeID, m *rangepb.AssignResponse, err error) {
	switch {
	case err != nil:
		e.abandoned.next = min(e.abandoned.next, s.now.Add(DecideRetry))
	case m.GetWithdrawn():
		s.end(e, Withdrawn, fmt.Sprintf("confirmed by %s", by))
		s.pauseRange(e)
	default: // a step is in flight, or the answer belongs to an earlier request
		e.abandoned.next = min(e.abandoned.next, s.now.Add(decideSoon))
	}
}

// pauseRange leaves the range alone for as long as the obstacle is expected to last.
func (s *Scheduler) pauseRange(e *entry) {
	if e.abandoned.rest > s.now {
		s.pauses[e.id] = pause{
			e.abandoned.rest,
			fmt.Sprintf("%s was abandoned a moment ago: %s", Describe(&e.decision), e.abandoned.why),
		}
		s.updatePlanner(e.id)
	}
}
