package watchhub

import (
	"cmp"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// source is a watched range: its position, its tail, and the parts that get its events. The range's replica on this
// node feeds it, if there is one; otherwise pulls that wait at another replica. From next on it is complete for its
// span. The span changes between two feedings; parts outside the new span continue elsewhere from their positions.
type source struct {
	id         base.RangeID
	ks         base.KeyspaceID
	start, end string
	next       base.Revision
	compacted  base.Revision
	tail       tail
	index      index
	parts      []*part // attached
	waiting    []*part // not attached yet, but known to lie in this range
	prevs      int     // number of parts in both lists that want previous versions

	local        bool          // a replica on this node feeds it
	reached      base.Revision // the gap to be pulled ends here, if that is above next
	pending      []*Applied    // reports of the replica behind the gap
	pendingBytes int           // bytes of pending
	ask          uint64
	askPrev      bool
	paused       bool
	queued       bool
	fails        uint8
	wanted       Subscription // the last one that was sent
	gone         bool
	leaving      bool // a timer will check whether it is still needed
	inGrown      bool // in Hub.grown
	polled       bool // in Hub.polls
	quiet        bool // the last pull of a gap was empty: wait at the replica
	waiters      []*cursor
	blocked      bool          // in Hub.blocked
	stamped      bool          // in Hub.stamps
	since        base.Instant  // it has blocked cursors without moving since then
	closing      bool          // a Close for it is unanswered
	closedAt     base.Revision // next at the last Close
	unmoved      uint8         // number of consecutive Closes without a change of next
	closeNext    base.Instant  // earliest time of the next Close, ...
	closeAgain   base.Instant  // ... if next has not changed since the last one
}

func (s *source) covers(start, end string) bool {
	return start >= s.start && before(start, s.end) && !endsBefore(s.end, end)
}

// find returns the known source that holds a key, or nil.
func (h *Hub) find(ks base.KeyspaceID, key string) *source {
	i, ok := slices.BinarySearchFunc(h.layout, key, func(s *source, key string) int {
		if s.ks != ks {
			return cmp.Compare(s.ks, ks)
		}
		return cmp.Compare(s.start, key)
	})
	if !ok {
		i--
	}
	for ; i >= 0 && h.layout[i].ks == ks; i-- { // two start at the same key only if one of them is outdated
		if s := h.layout[i]; before(key, s.end) {
			return s
		} else if i == 0 || h.layout[i-1].start != s.start {
			return nil
		}
	}
	return nil
}

// addToLayout inserts a source into the layout.
func (h *Hub) addToLayout(s *source) {
	i, _ := slices.BinarySearchFunc(h.layout, s, func(a, b *source) int {
		return cmp.Or(cmp.Compare(a.ks, b.ks), cmp.Compare(a.start, b.start), cmp.Compare(a.id, b.id))
	})
	h.layout = slices.Insert(h.layout, i, s)
	h.search = true
}

func (h *Hub) removeFromLayout(s *source) {
	if i := slices.Index(h.layout, s); i >= 0 {
		h.layout = slices.Delete(h.layout, i, i+1)
	}
}

// ensure returns the source of a range, and creates it if necessary. A replica of the range holds [start, end) and is
// at next. An existing source grows to that span if the replica is as far as the source: no more writes can appear
// there below the source's position.
func (h *Hub) ensure(ks base.KeyspaceID, id base.RangeID, start, end string, next base.Revision) *source {
	if s := h.sources[id]; s != nil {
		touches := start >= s.start || end == "" || end >= s.start // the start of a range never changes
		if !s.local && next >= s.next && touches && (start < s.start || endsBefore(s.end, end)) {
			if endsBefore(end, s.end) {
				end = s.end
			}
			s.compacted = 0 // the mark is of the narrower span; the next pull returns the current one
			h.widen(s, min(start, s.start), end, s.next)
		}
		return s
	}
	s := &source{id: id, ks: ks, start: start, end: end, next: next, index: newIndex()}
	s.tail.reset(next)
	h.sources[id] = s
	h.addToLayout(s)
	for _, other := range h.layout {
		other.tail.trim(h.tailBytes())
	}
	h.want(s)
	return s
}

func (h *Hub) tailBytes() int {
	return min(h.cfg.TailBytes, watchTailsBytes/max(1, len(h.layout)))
}

// want updates the subscription of a source, and schedules a poll of it.
func (h *Hub) want(s *source) {
	if w := (Subscription{Range: s.id, Events: !s.gone, Prev: !s.gone && s.prevs > 0}); w != s.wanted {
		s.wanted = w
		h.eff.Subscriptions = append(h.eff.Subscriptions, w)
	}
	if s.ask != 0 && s.prevs > 0 && !s.askPrev {
		h.cancelAsk(&s.ask)
	}
	h.pollLater(s)
}

// onGrown schedules another attempt to attach parts, after the span of a source has grown.
func (h *Hub) onGrown(s *source) {
	h.search = true
	if !s.inGrown {
		s.inGrown = true
		h.grown = append(h.grown, s)
	}
}

// widen extends the span of a source. From revision from on the source will be complete for the new span.
func (h *Hub) widen(s *source, start, end string, from base.Revision) {
	if s.start != start {
		h.removeFromLayout(s)
		s.start = start
		h.addToLayout(s)
	}
	s.end, s.pending, s.pendingBytes = end, nil, 0
	h.cancelAsk(&s.ask) // it covers only the old span
	s.tail.reset(from)
	h.onGrown(s)
	h.pollLater(s)
}

// narrow shrinks the span of a source. The parts outside continue elsewhere, from the source's current position. So
// narrow it before it is fed.
func (h *Hub) narrow(s *source, start, end string) {
	if s.start >= start && !endsBefore(end, s.end) {
		return
	}
	if s.start < start {
		h.removeFromLayout(s)
		s.start = start
		h.addToLayout(s)
	}
	if endsBefore(end, s.end) {
		s.end = end
	}
	h.search = true
	var cut []*cursor
	for i := len(s.parts) - 1; i >= 0; i-- { // removing a part moves the last one into its slot
		p := s.parts[i]
		if s.covers(p.start, p.end) {
			continue
		}
		cut = append(cut, p.cursor)
		h.detach(p)
		off := p
		if p.start >= s.start && before(p.start, s.end) {
			off = p.cursor.splitPart(p, s.end)
			if p.cursor.prev {
				s.prevs++
			}
			h.addAttached(p, s)
		}
		h.markLost(off)
	}
	for _, c := range cut {
		h.settle(c)
	}
}

// retire ends a source whose range is gone. Its parts continue elsewhere.
func (h *Hub) retire(s *source) {
	s.gone = true
	for len(s.parts) > 0 {
		p := s.parts[len(s.parts)-1]
		h.detach(p)
		h.markLost(p)
		h.wait(p.cursor)
	}
	for len(s.waiting) > 0 {
		h.markLost(s.waiting[len(s.waiting)-1])
	}
	h.end(s)
}

func (h *Hub) end(s *source) {
	s.gone = true
	delete(h.sources, s.id)
	h.removeFromLayout(s)
	h.cancelAsk(&s.ask)
	h.want(s)
}

// onPartLeft ends an unused source after watchLinger, since clients often return. It also stops requesting unused
// previous versions.
func (h *Hub) onPartLeft(s *source) {
	unused := len(s.parts)+len(s.waiting) == 0
	if s.gone || s.leaving || !unused && (s.prevs > 0 || !s.wanted.Prev) {
		return
	}
	s.leaving = true
	h.timers.later(watchLinger, func() {
		s.leaving = false
		if s.gone {
			return
		}
		if len(s.parts)+len(s.waiting) == 0 {
			h.end(s)
		} else {
			h.want(s)
		}
	})
}

// enlist adds a part to those that wait to be attached to a source.
func (h *Hub) enlist(p *part, s *source) {
	h.unlist(p)
	p.source, p.at, p.notIn = s, int32(len(s.waiting)), 0
	s.waiting = append(s.waiting, p)
	if p.cursor.prev {
		s.prevs++
		h.want(s)
	}
}

// swapRemove removes a part from the list that holds it, if any. The last part takes its slot.
func swapRemove(list *[]*part, p *part) {
	l := *list
	if p.at < 0 || int(p.at) >= len(l) || l[p.at] != p {
		return
	}
	last := l[len(l)-1]
	l[p.at], last.at = last, p.at
	l[len(l)-1] = nil
	*list, p.at = l[:len(l)-1], -1
}

// unlist removes a part that is not attached from the list where it waits.
func (h *Hub) unlist(p *part) {
	s := p.source
	if s == nil {
		swapRemove(&h.lost, p)
		return
	}
	swapRemove(&s.waiting, p)
	p.source = nil
	if p.cursor.prev {
		s.prevs--
	}
	h.onPartLeft(s)
}

// markLost queues a part until its range is known.
func (h *Hub) markLost(p *part) {
	h.cancelAsk(&p.ask)
	h.unlist(p)
	p.queued, p.quiet, p.at = false, false, int32(len(h.lost))
	h.lost = append(h.lost, p)
	h.search = true
}

// attach connects a part to its source if no events are missing between the two, or if the tail has them.
func (h *Hub) attach(p *part) bool {
	s, c := p.source, p.cursor
	if !s.covers(p.start, p.end) || p.rest != nil {
		return false
	}
	if p.next < s.next {
		if !s.tail.has(p.next, c.prev) {
			return false
		}
		for _, e := range s.tail.from(p.next) {
			h.looked++
			if string(e.Key) >= p.start && before(e.Key, p.end) {
				p.hold(e.asOf(s.compacted))
			}
		}
		p.next = s.next
	}
	h.cancelAsk(&p.ask)
	swapRemove(&s.waiting, p)
	p.queued, p.quiet, p.fails = false, false, 0
	h.addAttached(p, s)
	if s.gap() {
		h.pollLater(s) // it stopped pulling while it had no parts
	}
	h.mergeParts(c)
	return true
}

// addAttached adds a part that is in no list to those that get the events of a source.
func (h *Hub) addAttached(p *part, s *source) {
	p.source, p.attached, p.at = s, true, int32(len(s.parts))
	s.parts = append(s.parts, p)
	s.index.add(p)
	p.cursor.detached--
}

// detach reverses addAttached. The part keeps its position and is in no list.
func (h *Hub) detach(p *part) {
	s := p.source
	p.next = p.pos()
	s.index.remove(p)
	swapRemove(&s.parts, p)
	if p.cursor.prev {
		s.prevs--
	}
	p.attached, p.source = false, nil
	p.cursor.detached++
	p.cursor.live = p.cursor.live && p != &p.cursor.part
	h.onPartLeft(s)
}

// leave removes a part from all lists, because its cursor is gone.
func (h *Hub) leave(p *part) {
	h.cancelAsk(&p.ask)
	p.queued = false
	if p.attached {
		h.detach(p)
	} else {
		h.unlist(p)
	}
}

// mergeParts merges adjacent parts that are attached to the same source, after their ranges were merged.
func (h *Hub) mergeParts(c *cursor) {
	for p := &c.part; p.sibling != nil; {
		q, s := p.sibling, p.source
		if !p.attached || !q.attached || s != q.source || p.end != q.start || max(p.next, q.next) > s.next {
			p = q
			continue
		}
		h.detach(q)
		h.detach(p)
		p.end, p.sibling, p.held = q.end, q.sibling, append(p.held, q.held...)
		slices.SortStableFunc(p.held, func(a, b *Event) int { return cmp.Compare(a.Revision, b.Revision) })
		c.detached-- // the part that was merged away
		if c.prev {
			s.prevs++
		}
		h.addAttached(p, s)
	}
}
