package watchhub

import (
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/internal/base"
)

// audit verifies the hub's counters, and that every part, cursor and watch is in exactly one place.
func audit(t fataler, h *Hub) {
	t.Helper()
	seen := map[*cursor]bool{}
	prevs := map[*source]int{}
	check := func(p *part, attached bool, s *source, at int) {
		if p.attached != attached || p.source != s || int(p.listIndex) != at || p.cursor.dropped {
			t.Fatalf("a part of [%q, %q) is in the wrong place", p.start, p.end)
		}
		seen[p.cursor] = true
		if s != nil && p.cursor.prev {
			prevs[s]++
		}
	}
	for _, s := range h.layout {
		if h.sources[s.id] != s || s.gone {
			t.Fatalf("r%d is in the layout, but was removed", s.id)
		}
		n := 0
		for _, p := range s.index.keys {
			for ; p != nil; p = p.nextSameBounds {
				n++
			}
		}
		n += count(s.index.root)
		if n != len(s.parts) {
			t.Fatalf("%d of %d parts are in the index", n, len(s.parts))
		}
		for i, p := range s.parts {
			check(p, true, s, i)
			if !s.covers(p.start, p.end) {
				t.Fatalf("part [%q, %q) belongs to r%d [%q, %q)", p.start, p.end, s.id, s.start, s.end)
			}
		}
		for i, p := range s.waiting {
			check(p, false, s, i)
		}
		if prevs[s] != s.partsWantingPrev {
			t.Fatalf("got %[2]d parts that want previous versions, want %[1]d", prevs[s], s.partsWantingPrev)
		}
		for i, c := range s.waiters {
			if c.blockedBy != s || int(c.waiterIndex) != i || c.dropped {
				t.Fatalf("a cursor is in the wrong wait list")
			}
		}
	}
	for i, p := range h.lost {
		check(p, false, nil, i)
	}
	for c := range seen {
		held, bytes, detached, at := 0, 0, 0, c.start
		for p := &c.part; p != nil; p = p.sibling {
			if p.start != at {
				t.Fatalf("a gap between the parts of [%q, %q)", c.start, c.end)
			}
			at = p.end
			if !p.attached {
				detached++
			}
			held += len(p.held)
			for _, e := range p.held {
				bytes += e.size()
			}
		}
		if at != c.end || held != c.heldEvents || bytes != c.heldBytes ||
			detached != int(c.detached) || len(c.watches) == 0 {
			t.Fatalf(
				"[%q, %q): ends at %q, has %d events of %d bytes, %d misplaced parts, %d watches; counted %d, %d, %d",
				c.start, c.end, at, held, bytes, detached, len(c.watches), c.heldEvents, c.heldBytes, c.detached)
		}
		for i, w := range c.watches {
			if w.cursor != c || int(w.cursorIndex) != i || w.flags&(parked|ended) != 0 {
				t.Fatalf("a watch is in the wrong place")
			}
		}
	}
	for _, st := range h.streams {
		waits := map[*watch]bool{}
		for _, p := range st.parked {
			if w := p.watch; w.flags&ended == 0 {
				if waits[w] || w.flags&parked == 0 || w.cursor != nil || w.stream != st {
					t.Fatalf("s%d: w%d is parked in the wrong place", st.id, w.id)
				}
				waits[w] = true
			}
		}
		if w := st.owner; w == nil && len(st.deferred) > 0 ||
			w != nil && (w.cursor == nil || w.cursor.part.rest == nil) {
			t.Fatalf("s%d: owner %+v with %d deferred responses is not within a revision", st.id, w, len(st.deferred))
		}
		if !st.full && st.owner == nil && len(st.parked) > 0 && !st.ready || st.ready && !slices.Contains(h.ready, st) {
			t.Fatalf("s%d: inconsistent state: full %v, %d parked, ready %v", st.id, st.full, len(st.parked), st.ready)
		}
		for _, w := range st.watches {
			if w.flags&parked != 0 && !waits[w] {
				t.Fatalf("s%d: w%d is parked, but not in the list of parked watches", st.id, w.id)
			}
		}
	}
	slots := 0
	for _, q := range h.requests {
		if q.usesSlot {
			slots++
		}
	}
	if slots != h.pulls {
		t.Fatalf("got %[2]d pulls, want %[1]d", slots, h.pulls)
	}
}

func count(n *part) int {
	if n == nil {
		return 0
	}
	k := count(n.left) + count(n.right)
	for ; n != nil; n = n.nextSameBounds {
		k++
	}
	return k
}

// dump prints the state of a hub.
func dump(h *Hub) string {
	var s strings.Builder
	seen := map[*cursor]bool{}
	show := func(p *part) {
		if c := p.cursor; !seen[c] {
			seen[c] = true
			fmt.Fprintf(&s, "[%q, %q) prev %v live %v fresh %v at %d goal %d held %d waits %v:",
				c.start, c.end, c.prev, c.live, c.startsNow, c.pos(), c.progressTarget,
				c.heldEvents, c.blockedBy != nil)
			for p := &c.part; p != nil; p = p.sibling {
				id := base.RangeID(0)
				if p.source != nil {
					id = p.source.id
				}
				fmt.Fprintf(&s, " [%q, %q) %s attached %v at %d ask %d queued %v paused %v quiet %v held %d",
					p.start, p.end, id, p.attached, p.pos(), p.requestID, p.queued,
					p.paused, p.lastPullEmpty, len(p.held))
			}
			for _, w := range c.watches {
				fmt.Fprintf(&s, " s%d w%d next %d", w.stream.id, w.id, w.next)
			}
			s.WriteString("\n")
		}
	}
	for _, r := range h.layout {
		fmt.Fprintf(&s, "r%d [%q, %q) next %d local %v reached %d pending %d ask %d closing %v blocked %v\n",
			r.id, r.start, r.end, r.next, r.local, r.reportedNext, len(r.pending),
			r.requestID, r.closing, r.inBlockingSources)
		for _, p := range r.parts {
			show(p)
		}
		for _, p := range r.waiting {
			show(p)
		}
	}
	for _, p := range h.lost {
		show(p)
	}
	return s.String()
}
