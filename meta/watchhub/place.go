package watchhub

import "github.com/cairndb/cairn/internal/base"

// resolveLost looks for the ranges of lost parts: among the sources, and by asking the range that holds the part's
// first key. An answer creates a source, which may serve many parts.
func (h *Hub) resolveLost() {
	for _, s := range h.grown {
		s.inGrown = false
		for _, p := range append([]*part(nil), s.waiting...) {
			h.settle(p.cursor)
		}
	}
	h.grown = base.Emptied(h.grown)
	if !h.search {
		return
	}
	h.search = false
	for i := 0; i < len(h.lost); {
		p := h.lost[i]
		if s := h.find(p.cursor.ks, p.start); s != nil && s.id != p.notIn {
			h.assign(p, s, s.end, s.next)
			continue // the last part took its slot
		}
		i++
		if p.ask == 0 && !p.paused && len(h.resolving) < watchResolves && !h.isResolving(p) {
			h.resolving = append(h.resolving, p)
			p.ask = h.ask(Request{Kind: Pull, Keyspace: p.cursor.ks, Start: []byte(p.start)},
				asked{purpose: forPlace, part: p})
		}
	}
}

func (h *Hub) isResolving(p *part) bool {
	for _, q := range h.resolving {
		if q.start == p.start && q.cursor.ks == p.cursor.ks {
			return true
		}
	}
	return false
}

// onRangeFound processes the answer to the question where a part lies.
func (h *Hub) onRangeFound(p *part, page *Page) {
	s := h.ensure(p.cursor.ks, page.Range, p.start, string(page.End), page.Next)
	h.assign(p, s, string(page.End), page.Next)
}

// assign assigns a part to the source of its range. The range is known to reach to end and to be at next.
func (h *Hub) assign(p *part, s *source, end string, next base.Revision) {
	c := p.cursor
	if endsBefore(end, p.end) {
		h.markLost(c.splitPart(p, end))
	}
	h.cancelAsk(&p.ask)
	h.enlist(p, s)
	p.paused, p.fails = false, 0
	switch {
	case !c.startsNow:
		h.answerCreates(c, s, next)
		if c.gone {
			return
		}
	case c.part.sibling != nil:
		h.askPresent(c)
		return
	default:
		if h.startNow(c, next); c.gone {
			return
		}
	}
	if p.next < s.compacted && s.covers(p.start, p.end) {
		h.compact(p, s.compacted)
	}
	h.settle(c)
}

// answerCreates answers the creates of a cursor's watches, since their first range is known. A watch with a start
// revision in the future waits at the range's present revision, like all others.
func (h *Hub) answerCreates(c *cursor, s *source, next base.Revision) {
	for i := 0; i < len(c.watches); {
		w := c.watches[i]
		known := w.flags&created != 0
		if !h.answerCreate(w, next-1) {
			continue // the last watch took its slot
		}
		if i++; known {
			continue
		}
		if p := &c.part; p.source == s && p.sibling == nil {
			p.next = min(p.next, next)
		}
	}
}

// startNow starts a cursor right after the present revision.
func (h *Hub) startNow(c *cursor, next base.Revision) {
	c.startsNow = false
	for p := &c.part; p != nil; p = p.sibling {
		p.next = next
	}
	for i := 0; i < len(c.watches); {
		w := c.watches[i]
		if w.next = next; h.answerCreate(w, next-1) {
			i++
		}
	}
}

// askPresent asks for the start revision of a cursor over several ranges, which none of them knows alone.
func (h *Hub) askPresent(c *cursor) {
	if c.ask == 0 && c.startsNow && !c.gone {
		c.ask = h.ask(Request{Kind: Now, Keyspace: c.ks, Start: []byte(c.start), End: []byte(c.end)},
			asked{purpose: forPresent, cursor: c})
	}
}

func (h *Hub) onPresent(c *cursor, r base.Revision) {
	if !c.startsNow {
		return
	}
	h.startNow(c, r+1)
	h.settle(c)
}

// assignCursor assigns watches with the same next revision to a cursor: the live one of their span, one that catches up
// from the same revision, or a new one.
func (h *Hub) assignCursor(in span, watches ...*watch) {
	next := watches[0].next
	s := h.find(in.ks, in.start)
	if s != nil {
		if l := h.liveOf(s, in); l != nil && l.pos() <= next {
			l.add(watches...)
			return
		}
	}
	key := sharing{in, next}
	if c := h.catching[key]; c != nil {
		c.add(watches...)
		return
	}
	c := newCursor(in, next)
	c.add(watches...)
	if s == nil {
		h.markLost(&c.part)
		return
	}
	if end := s.end; endsBefore(end, c.end) {
		h.markLost(c.splitPart(&c.part, end))
	} else {
		c.part.next = min(next, s.next)
	}
	h.enlist(&c.part, s)
	h.settle(c)
	if !c.gone && c.detached > 0 && c.pos() == next {
		c.shared = next
		h.catching[key] = c
	}
}

// sharing is the key by which cursors that catch up are found.
type sharing struct {
	span
	next base.Revision
}

func (h *Hub) unshare(c *cursor) {
	if c.shared != 0 {
		delete(h.catching, sharing{c.span, c.shared})
		c.shared = 0
	}
}
