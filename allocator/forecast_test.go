package allocator_test

import (
	"testing"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

func TestForecastCompletesCopyThatIsUnderWay(t *testing.T) {
	s := allocator.NewSnapshot()
	states := []allocator.NodeState{allocator.Active, allocator.Active, allocator.Leaving, allocator.Active}
	for id, state := range states {
		s.SetNode(allocator.Node{ID: base.NodeID(id + 1), State: state})
	}
	s.Put(allocator.Range{
		ID:       1,
		Keyspace: base.FirstFreeID,
		Leader:   1,
		Replicas: []allocator.Replica{{Node: 1}, {Node: 2}, {Node: 3}, {Node: 4, Role: allocator.Learner}},
		Behind:   []base.NodeID{4},
		Faults:   map[base.NodeID]allocator.Fault{4: {Effect: allocator.Unfit, Reason: "cloning", Progressing: true}},
	})
	allocator.Forecast(s, func() bool { return true })
	if v := allocator.Judge(s, 1, 3); !v.Kept() {
		t.Errorf("got the verdict %+v without the node that leaves, want a promise that is kept", v)
	}
}
