package watchhub

import (
	"cmp"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// tail caches the recent events of a source (a watched range): all events with revisions in [first, source.next). It is
// trimmed by whole revisions. It is reset when the range grows, because it lacks the earlier events of the added keys.
type tail struct {
	events   []*Event
	bytes    int
	first    base.Revision
	prevFrom base.Revision // events from this revision on include their previous versions
}

// asOf returns the event as it can be read from a range that is compacted at mark: the version before an event at or
// below the mark is gone.
func (e *Event) asOf(mark base.Revision) *Event {
	if e.Revision > mark || e.WithPrev == nil {
		return e
	}
	bare := *e
	bare.WithPrev = nil
	return &bare
}

func (e *Event) size() int { return WatchEventBytes + max(len(e.Wire), len(e.WithPrev)) }

func (t *tail) push(e *Event) {
	t.events = append(t.events, e)
	t.bytes += e.size()
}

// trim removes the oldest revisions until at most maxBytes are left.
func (t *tail) trim(maxBytes int) {
	n, bytes := 0, t.bytes
	for n < len(t.events) && bytes > maxBytes {
		for r := t.events[n].Revision; n < len(t.events) && t.events[n].Revision == r; n++ {
			bytes -= t.events[n].size()
		}
	}
	if n > 0 {
		t.first = t.events[n-1].Revision + 1
		t.events, t.bytes = base.DropFirst(t.events, n), bytes
	}
}

// reset removes all events, and makes the tail start at the given revision.
func (t *tail) reset(at base.Revision) {
	*t = tail{first: at, prevFrom: max(t.prevFrom, at)}
}

// has reports whether the tail has all events from a revision on, including their previous versions if prev is set.
func (t *tail) has(from base.Revision, prev bool) bool {
	return from >= t.first && (!prev || from >= t.prevFrom)
}

// from returns the events from a revision on.
func (t *tail) from(r base.Revision) []*Event {
	i, _ := slices.BinarySearchFunc(t.events, r, func(e *Event, r base.Revision) int {
		return cmp.Compare(e.Revision, r)
	})
	return t.events[i:]
}
