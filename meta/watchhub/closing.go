package watchhub

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// A cursor over several ranges holds events back until all ranges have passed them. It waits at the source that is
// furthest behind. If that source stands still, it is closed: its range's revision is raised through its log, to the
// present, so that one entry covers all events until then, and at least to the events that wait for it. These may be
// ahead of the present, if they were written under another clock. So one fast clock advances all ranges that are
// watched together with its own, as a read over them does.
//
// The hub asks for this only while cursors wait, for all quiet sources in one request, and the less often the more
// there are. If a source has not moved since the last request, because its replica is cut off, the interval grows until
// it moves.

// wait registers a cursor with the source that blocks it, if it holds events back or has not passed its goal.
func (h *Hub) wait(c *cursor) {
	if c.gone || c.startsNow || c.held == 0 && (c.goal == 0 || c.pos() > c.goal) {
		h.unwait(c)
		return
	}
	last, pos := &c.part, c.part.pos()
	for p := last.sibling; p != nil; p = p.sibling {
		if r := p.pos(); r < pos {
			last, pos = p, r
		}
	}
	s := last.source
	if !last.attached {
		h.unwait(c) // it is pulling, and the answer will show its range's position, after the poll time at the latest
		return
	}
	if c.waits == s {
		return
	}
	h.unwait(c)
	c.waits, c.waitsAt = s, int32(len(s.waiters))
	if s.waiters = append(s.waiters, c); len(s.waiters) == 1 {
		h.stamp(s)
	}
	if !s.blocked {
		s.blocked = true
		h.blocked = append(h.blocked, s)
	}
}

func (h *Hub) unwait(c *cursor) {
	s := c.waits
	if s == nil {
		return
	}
	c.waits = nil
	last := s.waiters[len(s.waiters)-1]
	s.waiters[c.waitsAt], last.waitsAt = last, c.waitsAt
	s.waiters[len(s.waiters)-1] = nil
	s.waiters = s.waiters[:len(s.waiters)-1]
}

// stamp records, at the next step, that a source has moved or started to block cursors.
func (h *Hub) stamp(s *source) {
	if !s.stamped {
		s.stamped = true
		h.stamps = append(h.stamps, s)
	}
}

// due returns when a source that blocks cursors may be closed.
func (s *source) due() base.Instant {
	next := s.closeNext
	if s.next == s.closedAt {
		next = s.closeAgain
	}
	return max(s.since.Add(watchCloseDelay), next)
}

// awaited returns the highest revision that the source has to pass for its waiters.
func (s *source) awaited() (r base.Revision) {
	for _, c := range s.waiters {
		r = max(r, c.goal)
		for p := &c.part; p != nil; p = p.sibling {
			if n := len(p.held); n > 0 {
				r = max(r, p.held[n-1].Revision)
			}
		}
	}
	return r
}

// closeQuiet requests the closing of sources that have blocked cursors for long enough.
func (h *Hub) closeQuiet() {
	for _, s := range h.stamps {
		s.stamped, s.since = false, h.now
		h.closeAt = min(h.closeAt, s.due())
	}
	h.stamps = base.Emptied(h.stamps)
	if h.now < h.closeAt {
		return
	}
	h.closeAt = base.Never
	var asks []Request
	var closing [][]*source
	still := h.blocked[:0]
	for _, s := range h.blocked {
		if s.gone || len(s.waiters) == 0 {
			s.blocked = false
			continue
		}
		still = append(still, s)
		if s.closing {
			continue
		}
		if s.due() > h.now {
			h.closeAt = min(h.closeAt, s.due())
			continue
		}
		i := 0
		for i < len(asks) && asks[i].Keyspace != s.ks {
			i++
		}
		if i == len(asks) {
			asks, closing = append(asks, Request{Kind: Close, Keyspace: s.ks}), append(closing, nil)
		}
		asks[i].Idle = append(asks[i].Idle, IdleSpan{Key: []byte(s.start), Above: s.awaited()})
		closing[i] = append(closing[i], s)
		if s.closing = true; s.next != s.closedAt {
			s.closedAt, s.unmoved = s.next, 0
		}
	}
	clear(h.blocked[len(still):])
	h.blocked = still
	for i, a := range asks {
		h.ask(a, asked{purpose: forClosing, closing: closing[i]})
	}
}

// onClosed handles the answer to a Close, successful or not. The new positions of the sources show when they are fed.
func (h *Hub) onClosed(sources []*source) {
	every := watchCloseInterval + time.Duration(len(sources))*watchClosePerRange
	h.timers.later(0, func() {
		for _, s := range sources {
			s.closing, s.closeNext = false, h.now.Add(every)
			s.closeAgain = h.now.Add(min(every<<s.unmoved, watchCloseMost))
			if every<<s.unmoved < watchCloseMost {
				s.unmoved++
			}
			if s.blocked {
				h.closeAt = min(h.closeAt, s.due())
			}
		}
	})
}
