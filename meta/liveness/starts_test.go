package liveness

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/metapb"
)

func start(count, id uint64) *metapb.Start { return &metapb.Start{Count: count, Id: id} }

func TestCheckDetectsMissingStarts(t *testing.T) {
	l := &metapb.Lineage{Count: 7, Ids: []uint64{50, 0, 70}} // start 6 was recorded by a version without ids
	for _, c := range []struct {
		name     string
		recorded *metapb.Start
		ok       bool
	}{
		{"no recorded start", nil, true},
		{"the latest start", start(7, 70), true},
		{"an earlier start", start(5, 50), true},
		{"older than the lineage", start(4, 99), true},
		{"recorded without an id", start(5, 0), true},
		{"stored without an id", start(6, 60), true},
		{"the same count on a copy", start(7, 71), false},
		{"a lower count on a copy", start(5, 51), false},
		{"a later start", start(8, 80), false},
		{"a later start without an id", start(8, 0), false},
	} {
		if err := CheckStarts(l, c.recorded); (err == nil) != c.ok {
			t.Errorf("%s: got error %v, want ok=%t", c.name, err, c.ok)
		}
	}
}

func TestCheckDetectsCopyOfRunningStore(t *testing.T) {
	l := AddStart(AddStart(nil, 10), 20)
	l.Stamps[1] = 5
	l = AddStart(l, 30)
	for name, c := range map[string]struct {
		lineage  *metapb.Lineage
		recorded *metapb.Start
		ok       bool
	}{
		"the last stamp":              {l, &metapb.Start{Count: 2, Id: 20, Stamp: 5}, true},
		"a stamp after the copy":      {l, &metapb.Start{Count: 2, Id: 20, Stamp: 6}, false},
		"a copy before the first one": {l, &metapb.Start{Count: 1, Id: 10, Stamp: 2}, false},
		"the start that is running":   {l, &metapb.Start{Count: 3, Id: 30, Stamp: 9}, true},
	} {
		if err := CheckStarts(c.lineage, c.recorded); (err == nil) != c.ok {
			t.Errorf("%s: got error %v, want ok=%t", name, err, c.ok)
		}
	}
}

// TestStoreCopiesAreDistinguished starts two copies of a store in any order. A start that was seen on one copy is
// accepted on that copy. On the other one, it is detected as missing if it happened after the copy was made, as long as
// the lineage reaches back to it.
func TestStoreCopiesAreDistinguished(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		id := uint64(0)
		extend := func(l *metapb.Lineage, times int) *metapb.Lineage {
			for range times {
				id++
				l = AddStart(l, id)
			}
			return l
		}
		origin := extend(nil, rapid.IntRange(1, 300).Draw(t, "starts before the copy"))
		one := extend(origin, rapid.IntRange(1, 300).Draw(t, "starts of one"))
		other := extend(origin, rapid.IntRange(1, maxStarts).Draw(t, "starts of the other"))
		if err := CheckStarts(other, NewestStart(origin)); err != nil {
			t.Fatalf("Check rejects the last start before the copy: %v", err)
		}
		if err := CheckStarts(other, NewestStart(one)); err == nil {
			t.Fatalf("a store with lineage %v accepts the latest start %v of its copy", other, NewestStart(one))
		}
		if err := CheckStarts(one, NewestStart(one)); err != nil {
			t.Fatalf("Check rejects the store's own start: %v", err)
		}
	})
}

func TestRecorded(t *testing.T) {
	for _, c := range []struct {
		name      string
		record    *metapb.NodeRecord
		count, id uint64
	}{
		{"no record", nil, 0, 0},
		{"no start", &metapb.NodeRecord{Incarnation: 7}, 7, 0},
		{"the latest start", &metapb.NodeRecord{Incarnation: 7, Start: start(7, 70)}, 7, 70},
		{"left by a version without ids", &metapb.NodeRecord{Incarnation: 8, Start: start(7, 70)}, 8, 0},
	} {
		if s := RecordedStart(c.record); s == nil || s.Count != c.count || s.Id != c.id {
			t.Errorf("%s: got %v, want start %d with id %d", c.name, s, c.count, c.id)
		}
	}
}
