package scheduler

import (
	"time"

	"github.com/cairndb/cairn/allocator"
)

// TakePass returns and clears the record of the planner's latest pass that made a decision. It returns nil if there is
// no such record. With thousands of ranges, only some passes are recorded: see recordPausePerRange.
func (s *Scheduler) TakePass() *allocator.Pass {
	p := s.pass
	s.pass = nil
	return p
}

// decide runs the planner, and records the pass if it made a decision. The planner modifies the snapshot, so the input
// must be copied beforehand, even though the copy may not be needed.
func (s *Scheduler) decide() ([]allocator.Decision, []allocator.BlockedGoal) {
	if s.policyOutdated {
		s.SetPolicies(s.policyRecords)
	}
	s.applyDebts()
	s.awaitNewGroups()
	s.trials.Update(s.now)
	p := allocator.Pass{Seed: s.rand.Uint64(), Limit: s.policy.Moves}
	if ranges := s.snap.Len(); s.cfg.KeepPasses && !s.snap.Quiet() &&
		s.now >= s.nextRecordAt && ranges <= maxRecordedRanges {
		p.Input, s.nextRecordAt = s.snap.State(), s.now.Add(time.Duration(ranges)*recordPausePerRange)
	}
	decisions, withheld := allocator.Decide(s.snap, p.Seed, p.Limit)
	if p.Input != nil && len(decisions) > 0 {
		s.pass = &allocator.Pass{Input: p.Input, Seed: p.Seed, Limit: p.Limit, Decisions: decisions}
	}
	return decisions, withheld
}
