package eval

import (
	"bytes"
	"errors"
	"slices"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
)

// A response counts all keys of its span, however few of them it returns. The engine stores keys together with their
// values, so counting reads as much as returning them. A read that has counted many keys therefore leaves a Tally, and
// the next read with the same end counts only up to the tally's next mark (docs/design/storage.md).
//
// The state at a revision never changes, so no write invalidates a tally. A read at another revision first corrects the
// tally by the keys that were created or deleted in between.

// Tally holds the numbers of live keys between some keys of a span and its end, at one revision. It is immutable.
type Tally struct {
	End      string // the engine key at which the span ends
	Revision base.Revision
	marks    []mark // in key order; not empty
}

// mark is a place in a span.
type mark struct {
	prefix []byte // of an engine key; the key need not exist
	rest   int64  // number of live keys in [prefix, Tally.End)
}

// Tallies keeps tallies for the reads of one range. It may forget any of them.
type Tallies interface {
	// Find returns the tallies of the spans with the given end.
	Find(end []byte) []*Tally
	// Add keeps a tally, unless the reader has lost versions during the read (see Range).
	Add(*Tally)
	// MarkBytes returns how much data a scan reads between two marks.
	MarkBytes() int
}

// Bytes returns the memory that the tally takes.
func (t *Tally) Bytes() int {
	const markOverhead = 32
	size := len(t.End)
	for _, m := range t.marks {
		size += len(m.prefix) + markOverhead
	}
	return size
}

// index returns the index of the first mark at or after a prefix. t may be nil.
func (t *Tally) index(prefix []byte) int {
	if t == nil {
		return 0
	}
	i, _ := slices.BinarySearchFunc(t.marks, prefix, func(m mark, p []byte) int { return bytes.Compare(m.prefix, p) })
	return i
}

// countRest returns the number of live keys from the scanner's current key up to the engine key end.
func (v *view) countRest(s *scanner, end []byte) (count int64, err error) {
	known := v.nearestTally(end, s.rev)
	next := known.index(s.prefix())
	var added []mark
	reached := false // the scan has arrived at known.marks[next]
	for unmarked, ok := v.tallies.MarkBytes(), true; ok; ok = s.next() {
		if known != nil && next < len(known.marks) && bytes.Compare(s.prefix(), known.marks[next].prefix) >= 0 {
			if known, err = v.tallyAt(known, s.rev); err != nil {
				return 0, err
			}
			reached = known != nil
			if reached {
				count += known.marks[next].rest
				break
			}
		}
		if unmarked >= v.tallies.MarkBytes() && len(s.key) <= maxMarkKeyBytes {
			added, unmarked = append(added, mark{prefix: bytes.Clone(s.prefix()), rest: -count}), 0
		}
		count++
		unmarked += len(s.key) + len(s.value) + pairOverhead
	}
	if s.err != nil || len(added) < 2 { // with one mark, the scan was too short to be worth a tally
		return count, s.err
	}
	for i := range added {
		added[i].rest += count
	}
	if known != nil && !reached {
		if known, err = v.tallyAt(known, s.rev); err != nil {
			return 0, err
		}
	}
	if known != nil {
		added = slices.Concat(known.marks[:next], added, known.marks[next:])
	}
	v.tallies.Add(&Tally{End: string(end), Revision: s.rev, marks: thinOut(added)})
	return count, nil
}

// nearestTally returns the usable tally whose revision is closest to rev, or nil. Of two such, it prefers the later in
// the order of Find.
func (v *view) nearestTally(end []byte, rev base.Revision) (nearest *Tally) {
	distance := func(t *Tally) base.Revision { return max(t.Revision-rev, rev-t.Revision) }
	for _, t := range v.tallies.Find(end) {
		readable := v.compacted <= t.Revision && t.Revision <= v.current
		if readable && (nearest == nil || distance(t) <= distance(nearest)) {
			nearest = t
		}
	}
	return nearest
}

// tallyAt returns a tally with the marks of t, for another revision. It returns nil if so many keys were created or
// deleted in between that counting all keys again is faster.
func (v *view) tallyAt(t *Tally, rev base.Revision) (_ *Tally, err error) {
	if t.Revision == rev {
		return t, nil
	}
	earlier, later, sign := t.Revision, rev, int64(1)
	if later < earlier {
		earlier, later, sign = later, earlier, -1
	}
	it, err := v.finder.bulk.newIter(v.finder.reader, engine.IterOptions{
		Lower: t.marks[0].prefix, Upper: []byte(t.End), MinRevision: earlier + 1,
	})
	if err != nil {
		return nil, err
	}
	s := &scanner{iter: it, rev: later}
	defer func() { err = errors.Join(err, s.close()) }()
	marks := slices.Clone(t.marks)
	passed, total := 0, int64(0) // total is the change of the count before the current key
	lookups := minTallyLookups + t.marks[0].rest/keysPerLookup
	for s.nextVersion() {
		if s.mod <= earlier {
			continue
		}
		rec, err := s.record()
		if err != nil {
			return nil, err
		}
		if !rec.Tombstone && rec.Create <= earlier {
			continue // the key was only updated
		}
		lookups--
		if lookups < 0 {
			return nil, nil
		}
		for ; passed < len(marks) && bytes.Compare(marks[passed].prefix, s.prefix()) <= 0; passed++ {
			marks[passed].rest -= total
		}
		existed, err := v.existedAt(s, earlier)
		switch {
		case err != nil:
			return nil, err
		case existed && rec.Tombstone:
			total -= sign
		case !existed && !rec.Tombstone:
			total += sign
		}
	}
	if s.err != nil {
		return nil, nil // the deferred close returns the error
	}
	for i := range passed { // a mark gains all changes, except those before it
		marks[i].rest += total
	}
	moved := &Tally{End: t.End, Revision: rev, marks: marks}
	v.tallies.Add(moved)
	return moved, nil
}

// existedAt reports whether the scanner's current key was live at a revision.
func (v *view) existedAt(s *scanner, rev base.Revision) (bool, error) {
	key, err := s.userKey(nil)
	if err != nil {
		return false, err
	}
	_, existed, err := v.finder.findLive(v.keyspace, key, rev)
	return existed, err
}

// thinOut returns the first mark, and at most maxMarks others that are spread over the keys.
func thinOut(marks []mark) []mark {
	minKeys := marks[0].rest/maxMarks + 1
	kept := marks[:1]
	for _, m := range marks[1:] {
		if kept[len(kept)-1].rest-m.rest >= minKeys {
			kept = append(kept, m)
		}
	}
	return slices.Clone(kept)
}
