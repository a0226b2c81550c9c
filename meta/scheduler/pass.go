package scheduler

import (
	"time"

	"github.com/cairndb/cairn/allocator"
)

// TakePass returns the latest pass that made a decision, once, or nil. With thousands of ranges only some passes are
// kept: see keptPassPause.
func (s *Scheduler) TakePass() *allocator.Pass {
	p := s.pass
	s.pass = nil
	return p
}

// decide runs the planner. A pass changes the snapshot, so its input is copied before it is known whether the copy is
// needed.
func (s *Scheduler) decide() ([]allocator.Decision, []allocator.BlockedGoal) {
	p := allocator.Pass{Seed: s.rand.Uint64(), Limit: s.policy.Moves}
	if ranges := s.snap.Len(); s.cfg.KeepPasses && !s.snap.Quiet() && s.now >= s.nextKept && ranges <= keptPassRanges {
		p.Input, s.nextKept = s.snap.State(), s.now.Add(time.Duration(ranges)*keptPassPause)
	}
	decisions, withheld := allocator.Decide(s.snap, p.Seed, p.Limit)
	if p.Input != nil && len(decisions) > 0 {
		s.pass = &allocator.Pass{Input: p.Input, Seed: p.Seed, Limit: p.Limit, Decisions: decisions}
	}
	return decisions, withheld
}
