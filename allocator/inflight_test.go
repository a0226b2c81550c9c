package allocator

import (
	"testing"

	"github.com/cairndb/cairn/internal/base"
)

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

// n2, so n3 to n8 can receive.
func startRepairs(small bool) (received, sent map[base.NodeID]int) {
	s := NewSnapshot()
	s.SetPolicy(Policy{Default: Placement{Replicas: 3}, MovesPerNode: 2, NoBalance: true})
	for id := base.NodeID(1); id < 9; id++ {
		s.SetNode(Node{ID: id, State: Active})
	}
	s.SetNode(Node{ID: 9, State: Failed})
	for i := range 80 {
		s.Put(Range{
			ID:       base.RangeID(base.FirstFreeID + i),
			Keyspace: base.FirstFreeID,
			Leader:   base.NodeID(1 + i/60),
			Replicas: []Replica{{Node: 1}, {Node: 2}, {Node: 9}},
			Small:    small,
		})
	}
	received, sent = map[base.NodeID]int{}, map[base.NodeID]int{}
	decisions, _ := Decide(s, 1 /* seed */, 100 /* limit */)
	for _, d := range decisions {
		received[d.Adds[0]]++
		sent[d.Source]++
	}
	return received, sent
}

// A node's transfers share its rate. If one leader occupied all receivers, the others would send nothing meanwhile.
func TestRepairsAreSpreadOverTheirSources(t *testing.T) {
	if _, sent := startRepairs(false /* small */); sent[1] != 2 || sent[2] != 2 {
		t.Errorf("got the numbers of repairs %v by source, want 2 for each", sent)
	}
}

func TestOtherMovesOfItsSourceDoNotDelayRepair(t *testing.T) {
	s := NewSnapshot()
	s.SetPolicy(Policy{Default: Placement{Replicas: 3}, MovesPerNode: 2, NoBalance: true})
	for id, state := range map[base.NodeID]NodeState{1: Active, 2: Active, 3: Leaving, 4: Failed} {
		s.SetNode(Node{ID: id, State: state})
	}
	for id := base.NodeID(5); id < 12; id++ {
		s.SetNode(Node{ID: id, State: Active})
	}
	put := func(id base.RangeID, third base.NodeID) {
		replicas := []Replica{{Node: 1}, {Node: 2}, {Node: third}}
		s.Put(Range{ID: id, Keyspace: base.FirstFreeID, Leader: 1, Replicas: replicas})
	}
	put(100, 3)
	put(101, 3)
	moves, _ := Decide(s, 1 /* seed */, 100 /* limit */)
	for _, d := range moves {
		s.Begin(d)
	}
	put(102, 4)
	if repairs, blocked := Decide(s, 1 /* seed */, 100 /* limit */); len(moves) != 2 || len(repairs) != 1 {
		t.Errorf("got %d repairs beside %d moves, want 1 beside 2; blocked: %v", len(repairs), len(moves), blocked)
	}
}

func TestSmallReplicasCountAsPartOfMove(t *testing.T) {
	received, _ := startRepairs(true /* small */)
	for id := base.NodeID(3); id < 9; id++ {
		if want := 2 * SmallMoves; received[id] != want {
			t.Errorf("%s receives %d replicas at once, want %d", id, received[id], want)
		}
	}
}
