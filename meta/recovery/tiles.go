package recovery

import (
	"bytes"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

// tiles is the set of keys in one keyspace that already belong to a range. Its spans are sorted, and neither overlap
// nor touch.
type tiles []tile

type tile struct{ start, end []byte } // an empty end is the end of the keyspace

// search returns the index of the first tile that starts after key.
func (t tiles) search(key []byte) int {
	i, found := slices.BinarySearchFunc(t, key, func(x tile, key []byte) int { return bytes.Compare(x.start, key) })
	if found {
		i++
	}
	return i
}

// add adds the span of a range, which may overlap others where a split or a merge is in progress.
func (t *tiles) add(d *metapb.RangeDescriptor) {
	whole := tile{d.Start, d.End}
	from := t.search(d.Start)
	if from > 0 && reaches((*t)[from-1].end, d.Start) {
		from--
		whole.start = (*t)[from].start
	}
	to := from
	for to < len(*t) && reaches(whole.end, (*t)[to].start) {
		if end := (*t)[to].end; len(end) == 0 || len(whole.end) > 0 && bytes.Compare(end, whole.end) > 0 {
			whole.end = end
		}
		to++
	}
	*t = slices.Replace(*t, from, to, whole)
}

// reaches reports whether a span up to end touches or includes key.
func reaches(end, key []byte) bool { return desc.EndAfter(end, key) || bytes.Equal(end, key) }

// uncoveredPrefix returns the end of the longest prefix of [start, end) that no tile covers. It returns false if start
// itself is covered.
func (t tiles) uncoveredPrefix(start, end []byte) (until []byte, ok bool) {
	i := t.search(start)
	if i > 0 && desc.EndAfter(t[i-1].end, start) {
		return nil, false
	}
	if i < len(t) && desc.EndAfter(end, t[i].start) {
		return t[i].start, true
	}
	return end, true
}

// firstGap returns the first span that no range holds; false if there is none.
func (t tiles) firstGap() (start, end []byte, ok bool) {
	switch {
	case len(t) == 0:
		return nil, nil, true
	case len(t[0].start) > 0:
		return nil, t[0].start, true
	case len(t[0].end) == 0:
		return nil, nil, false
	case len(t) > 1:
		return t[0].end, t[1].start, true
	}
	return t[0].end, nil, true
}
