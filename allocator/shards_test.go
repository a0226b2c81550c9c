package allocator_test

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

func TestBalancePrefersShardsThatCopyQuickly(t *testing.T) {
	for quick := base.RangeID(100); quick < 112; quick++ {
		s := allocator.NewSnapshot()
		for n := range base.NodeID(4) {
			s.SetNode(allocator.Node{ID: n + 1, State: allocator.Active})
		}
		for id := base.RangeID(100); id < 112; id++ {
			r := allocator.Range{ID: id, Keyspace: 100, Generation: 1, Leader: base.NodeID(id%3 + 1), Replicas: []allocator.Replica{{Node: 1}, {Node: 2}, {Node: 3}}}
			if id != quick {
				r.CopyTime = time.Hour
			}
			s.Put(r)
		}
		if got, _ := allocator.Decide(s, 1, 1); len(got) != 1 || got[0].Range != quick {
			t.Errorf("got %+v, want a move of %s", got, quick)
		}
	}
}
