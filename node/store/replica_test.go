package store

import (
	"slices"
	"testing"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
)

// A node learns within milliseconds after its start which replicas were removed while it was down.
func TestViewsSkipsRemovedReplica(t *testing.T) {
	s, err := New(Config{
		Engine:      bootstrappedEngine(t),
		Node:        1,
		Incarnation: 1,
		OnFatal:     func(err error) { t.Error(err) },
	})
	must(t, err)
	t.Cleanup(s.Stop)
	ids, err := s.open(nil)
	must(t, err)
	var seen []base.RangeID
	for id, view := range s.Views() {
		if view == nil {
			t.Fatalf("view of removed replica of %s is nil, want it skipped", id)
		}
		seen = append(seen, id)
		s.unpublishReplica(ids[1])
	}
	if want := slices.Delete(ids, 1, 2); !slices.Equal(seen, want) {
		t.Errorf("got views of %v, want %v", seen, want)
	}
}

// viewCounter counts the snapshots of an engine. Each view of a hibernated replica takes one.
type viewCounter struct {
	engine.Engine
	views int
}

func (c *viewCounter) NewSnapshot() engine.Snapshot {
	c.views++
	return c.Engine.NewSnapshot()
}

// Each incoming snapshot causes a search for overlapping replicas, and a pass of the compactor. If they read all
// hibernated replicas, the time in which a node catches up would grow with the square of their number.
func TestSnapshotReadsOnlyOverlappingReplicas(t *testing.T) {
	counter := &viewCounter{}
	n := newSplitNodeOn(t, func(e engine.Engine) engine.Engine { counter.Engine = e; return counter },
		func(engine.Writer) {})
	whole := n.store.View(leftRange).Descriptor
	n.split()
	right := n.store.View(rightRange).Descriptor
	n.store.hibernate(leftRange)
	n.store.hibernate(rightRange)

	counter.views = 0
	_, err := n.store.subsumedReplicas(right)
	must(t, err)
	must(t, n.store.compactor.compact(leftRange))
	if counter.views != 0 {
		t.Errorf("got %d reads of hibernated replicas, want none", counter.views)
	}
	if _, err := n.store.subsumedReplicas(whole); err == nil {
		t.Error("a snapshot that overlaps a hibernated replica is accepted, want it refused")
	}
}
