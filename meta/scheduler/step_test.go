package scheduler

import (
	"testing"

	"github.com/cairndb/cairn/allocator"
)

func TestGoalWithTwoReasonsIsReportedOnce(t *testing.T) {
	s := &Scheduler{lastBlockedGoals: []allocator.BlockedGoal{
		{Goal: allocator.GoalReplace, Reason: "many nodes fail", Guard: true},
		{Goal: allocator.GoalReplace, Reason: "a zone fails"},
	}}
	s.reportBlocked()
	s.reportBlocked()
	if len(s.events) != 1 {
		t.Errorf("got the events %+v, want one", s.events)
	}
}
