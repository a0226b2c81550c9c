package watchhub

import "github.com/cairndb/cairn/internal/base"

// resolveLost finds the ranges of lost parts, that is, of parts whose range is unknown. It first looks among the
// existing sources. Otherwise it sends a request to the range that holds the part's first key. The answer creates a
// source, which may serve many parts.
func (h *Hub) resolveLost() {
	for _, s := range h.grown {
		s.inGrown = false
		for _, p := range append([]*part(nil), s.waiting...) {
			h.settle(p.cursor)
		}
	}
	h.grown = base.Emptied(h.grown)
	if !h.retryLost {
		return
	}
	h.retryLost = false
	for i := 0; i < len(h.lost); {
		p := h.lost[i]
		if s := h.findSource(p.cursor.keyspace, p.start); s != nil && s.id != p.wrongRange {
			h.assign(p, s, s.end, s.next)
			continue // the last part took its slot
		}
		i++
		if p.requestID == 0 && !p.paused && len(h.resolving) < maxRangeLookups && !h.isResolving(p) {
			h.resolving = append(h.resolving, p)
			p.requestID = h.sendRequest(Request{Kind: Pull, Keyspace: p.cursor.keyspace, Start: []byte(p.start)},
				pendingRequest{purpose: forLookup, part: p})
		}
	}
}

func (h *Hub) isResolving(p *part) bool {
	for _, q := range h.resolving {
		if q.start == p.start && q.cursor.keyspace == p.cursor.keyspace {
			return true
		}
	}
	return false
}

// onRangeFound processes the response that names the range of a lost part.
func (h *Hub) onRangeFound(p *part, page *Page) {
	s := h.ensureSource(p.cursor.keyspace, page.Range, p.start, string(page.End), page.Next)
	h.assign(p, s, string(page.End), page.Next)
}

// assign assigns a part to the source of its range. end is the range's end key, and next is its next revision. If the
// part extends beyond end, the remainder becomes a new lost part.
func (h *Hub) assign(p *part, s *source, end string, next base.Revision) {
	c := p.cursor
	if endsBefore(end, p.end) {
		h.markLost(c.splitPart(p, end))
	}
	h.cancelRequest(&p.requestID)
	h.addWaiting(p, s)
	p.paused, p.failures = false, 0
	switch {
	case !c.startsNow:
		h.answerCreates(c, s, next)
		if c.dropped {
			return
		}
	case c.part.sibling != nil:
		h.requestStartRevision(c)
		return
	default:
		h.startNow(c, next)
		if c.dropped {
			return
		}
	}
	if p.next < s.compacted && s.covers(p.start, p.end) {
		h.cancelCompacted(p, s.compacted)
	}
	h.settle(c)
}

// answerCreates answers the create requests of a cursor's watches, now that their first range is known. If a watch
// starts at a future revision, its cursor still starts at the range's current revision, so that it can be shared.
func (h *Hub) answerCreates(c *cursor, s *source, next base.Revision) {
	for i := 0; i < len(c.watches); {
		w := c.watches[i]
		known := w.flags&created != 0
		if !h.answerCreate(w, next-1) {
			continue // the last watch took its slot
		}
		i++
		if known {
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
		w.next = next
		if h.answerCreate(w, next-1) {
			i++
		}
	}
}

// requestStartRevision requests the current revision of a span over several ranges, which no single range knows. The
// cursor starts after that revision.
func (h *Hub) requestStartRevision(c *cursor) {
	if c.requestID == 0 && c.startsNow && !c.dropped {
		c.requestID = h.sendRequest(Request{
			Kind:     Now,
			Keyspace: c.keyspace,
			Start:    []byte(c.start),
			End:      []byte(c.end),
		},
			pendingRequest{purpose: forStartRevision, cursor: c})
	}
}

func (h *Hub) onStartRevision(c *cursor, r base.Revision) {
	if !c.startsNow {
		return
	}
	h.startNow(c, r+1)
	h.settle(c)
}

// assignCursor assigns watches with the same next revision to a cursor. It prefers the live cursor of their span, then
// a cursor that catches up from the same revision, and otherwise creates a cursor.
func (h *Hub) assignCursor(watched span, watches ...*watch) {
	next := watches[0].next
	s := h.findSource(watched.keyspace, watched.start)
	if s != nil {
		if l := h.liveCursor(s, watched); l != nil && l.pos() <= next {
			l.add(watches...)
			return
		}
	}
	key := catchUpKey{watched, next}
	if c := h.catchingUp[key]; c != nil {
		c.add(watches...)
		return
	}
	c := newCursor(watched, next)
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
	h.addWaiting(&c.part, s)
	h.settle(c)
	if !c.dropped && c.detached > 0 && c.pos() == next {
		c.catchUpRevision = next
		h.catchingUp[key] = c
	}
}

// catchUpKey is the key by which cursors that catch up are found.
type catchUpKey struct {
	span
	next base.Revision
}

func (h *Hub) removeFromCatchingUp(c *cursor) {
	if c.catchUpRevision != 0 {
		delete(h.catchingUp, catchUpKey{c.span, c.catchUpRevision})
		c.catchUpRevision = 0
	}
}
