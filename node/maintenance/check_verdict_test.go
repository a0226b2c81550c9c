package maintenance

import (
	"slices"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

func TestComparisonOutvotesReplicaOnlyByMajority(t *testing.T) {
	for name, c := range map[string]struct {
		damage   func(*checkWorld)
		told     []string
		agreeing []base.NodeID
	}{
		"healthy":        {func(*checkWorld) {}, nil, []base.NodeID{1, 2, 3}},
		"a node is down": {func(w *checkWorld) { w.down[3] = "down" }, nil, nil},
		"one differs": {
			func(w *checkWorld) { w.write(4, 1, "b", 7, "x") }, []string{"n1 outvoted=true"}, []base.NodeID{2, 3},
		},
		"one lacks a revision": {
			func(w *checkWorld) { w.ranges[4][2].revision-- }, []string{"n2 outvoted=true"}, []base.NodeID{1, 3},
		},
		"the first has an additional revision": {
			func(w *checkWorld) { w.ranges[4][1].revision++ }, []string{"n1 outvoted=true"}, []base.NodeID{2, 3},
		},
		"one differs, and one is down": {func(w *checkWorld) {
			w.write(4, 1, "b", 7, "x")
			w.down[3] = "down"
		}, []string{"n1 outvoted=false", "n2 outvoted=false"}, nil},
		"one differs, and has been copied": {func(w *checkWorld) {
			w.write(4, 1, "b", 7, "x")
			w.write(4, 3, "b", 7, "x")
			w.ranges[4][3].unconfirmed = true
		}, []string{"n1 outvoted=false", "n2 outvoted=false", "n3 outvoted=false"}, nil},
		"one lacks a revision, and has been copied": {func(w *checkWorld) {
			w.ranges[4][2].revision--
			w.ranges[4][3].revision--
			w.ranges[4][3].unconfirmed = true
		}, []string{"n1 outvoted=false", "n2 outvoted=false", "n3 outvoted=false"}, nil},
		"an unconfirmed one differs": {func(w *checkWorld) {
			w.write(4, 3, "b", 7, "x")
			w.ranges[4][3].unconfirmed = true
		}, []string{"n3 outvoted=true"}, []base.NodeID{1, 2}},
		"two differ in different keys": {func(w *checkWorld) {
			w.write(4, 1, "a", 6, "x")
			w.write(4, 2, "c", 8, "x")
		}, []string{"n1 outvoted=true", "n2 outvoted=false", "n3 outvoted=false"}, nil},
		"the first has a higher generation": {func(w *checkWorld) {
			w.ranges[4][1].desc = desc.Clone(w.descriptorOf(4))
			w.ranges[4][1].desc.Generation++
		}, []string{"n1 outvoted=false"}, nil},
		"the first has another descriptor": {func(w *checkWorld) {
			w.ranges[4][1].desc = desc.Clone(w.descriptorOf(4))
			w.ranges[4][1].desc.NextReplicaId++
		}, []string{"n1 outvoted=false"}, nil},
		"compacted after every page": {compactAfterEveryPage, nil, []base.NodeID{1, 2, 3}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newCheckWorld(t)
			c.damage(w)
			check := newChecker(w.config(), func(*clusterpb.CheckResponse) error { return nil })
			check.down = w.down
			agreeing := check.compare(t.Context(), "default", w.descriptorOf(4))
			slices.Sort(w.told)
			if !slices.Equal(w.told, c.told) || !slices.Equal(agreeing, c.agreeing) {
				t.Errorf("got reports %q and agreeing nodes %v, want %q and %v", w.told, agreeing, c.told, c.agreeing)
			}
		})
	}
}

func compactAfterEveryPage(w *checkWorld) {
	for n, c := range w.ranges[4] {
		c.compacted = -1000 // it stays below all versions
		for key := 'd'; key <= 'z'; key++ {
			w.write(4, n, string(key), 9, string(make([]byte, 64)))
		}
	}
	pages := 0
	w.onChecksum = func(n base.NodeID, _ base.RangeID, req *kvpb.ChecksumRequest) error {
		if n == 1 && req.Revision > 0 {
			w.ranges[4][1].compacted += int64(pages % 2)
			pages++
		}
		return nil
	}
}
