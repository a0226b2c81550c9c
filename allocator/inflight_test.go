package allocator

import "testing"

func TestWithheldNamesRangeThatStaysBlocked(t *testing.T) {
	s := NewSnapshot()
	s.entries = []entry{{id: 100}, {id: 101}}
	s.setReason(0, GoalReplace, reasonManyFailures)
	s.setReason(1, GoalReplace, reasonManyFailures)
	s.setReason(1, GoalNone, reasonNone)
	if got := (&pass{snap: s}).blockedGoals(); len(got) != 1 || got[0].Range != 100 {
		t.Errorf("got %+v, want r100", got)
	}
}
