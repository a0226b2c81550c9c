package store

import (
	"slices"
	"testing"

	"github.com/cairndb/cairn/internal/base"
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
