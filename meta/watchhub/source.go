package watchhub

import (
	"cmp"
	"slices"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// source is a watched range: its position, its recent events (tail), and the parts of cursors that receive its events.
// The events come from the range's replica on this node, or else from long-polling pulls at another replica. The source
// sees every event of its span from the revision next on. Its span changes only between two batches of events. Parts
// outside the new span keep their positions, and move to another source.
type source struct {
	id               base.RangeID
	keyspace         base.KeyspaceID
	start, end       string
	next             base.Revision
	compacted        base.Revision
	tail             tail
	index            index
	parts            []*part // the attached parts, which receive the events
	waiting          []*part // not attached yet, but known to lie in this range
	partsWantingPrev int     // number of parts in both lists that want previous versions

	local          bool          // a replica on this node feeds it
	reportedNext   base.Revision // the local replica's next revision, as of the last gap
	pending        []*Applied    // reports of the replica that wait until a gap is filled
	pendingBytes   int
	requestID      uint64 // the pending pull, or 0
	requestHasPrev bool   // that pull asks for previous versions
	paused         bool   // waits to retry a failed pull
	queued         bool   // in Hub.queued
	failures       uint8
	subscription   Subscription // the last subscription that was sent
	gone           bool
	lingering      bool // a timer will check whether the source is still needed
	inGrown        bool // in Hub.grown
	pollScheduled  bool // in Hub.polls
	lastPullEmpty  bool // if set, the next pull for a gap long-polls
	// The remaining fields track the cursors that wait for this source to advance: see closing.go.
	waiters             []*cursor
	inBlockingSources   bool          // in Hub.blockingSources
	restartsDelay       bool          // in Hub.delayRestarts
	idleSince           base.Instant  // when the source began to block cursors without advancing
	closing             bool          // a Close request is unanswered
	closedAt            base.Revision // next at the last Close
	futileCloses        uint8         // number of consecutive Closes without a change of next
	nextCloseIfAdvanced base.Instant  // earliest time of the next Close if the source has advanced
	nextCloseIfStuck    base.Instant  // earliest time of the next Close if it has not
}

func (s *source) covers(start, end string) bool {
	return start >= s.start && before(start, s.end) && !endsBefore(s.end, end)
}

// findSource returns the known source that holds a key, or nil.
func (h *Hub) findSource(ks base.KeyspaceID, key string) *source {
	i, ok := slices.BinarySearchFunc(h.layout, key, func(s *source, key string) int {
		if s.keyspace != ks {
			return cmp.Compare(s.keyspace, ks)
		}
		return cmp.Compare(s.start, key)
	})
	if !ok {
		i--
	}
	// Two sources start at the same key only if one of them is outdated.
	for ; i >= 0 && h.layout[i].keyspace == ks; i-- {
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
		return cmp.Or(cmp.Compare(a.keyspace, b.keyspace), cmp.Compare(a.start, b.start), cmp.Compare(a.id, b.id))
	})
	h.layout = slices.Insert(h.layout, i, s)
	h.retryLost = true
}

func (h *Hub) removeFromLayout(s *source) {
	if i := slices.Index(h.layout, s); i >= 0 {
		h.layout = slices.Delete(h.layout, i, i+1)
	}
}

// ensureSource returns the source of a range, and creates it if necessary. The caller has learned that a replica of the
// range holds [start, end), and that its next revision is next. An existing source is widened to that span only if next
// >= s.next, which guarantees that the added keys get no more writes below the source's position.
func (h *Hub) ensureSource(ks base.KeyspaceID, id base.RangeID, start, end string, next base.Revision) *source {
	if s := h.sources[id]; s != nil {
		touches := start >= s.start || end == "" || end >= s.start // the start of a range never changes
		if !s.local && next >= s.next && touches && (start < s.start || endsBefore(s.end, end)) {
			if endsBefore(end, s.end) {
				end = s.end
			}
			s.compacted = 0 // the value applied to the narrower span; the next pull updates it
			h.widen(s, min(start, s.start), end, s.next)
		}
		return s
	}
	s := &source{id: id, keyspace: ks, start: start, end: end, next: next, index: newIndex()}
	s.tail.reset(next)
	h.sources[id] = s
	h.addToLayout(s)
	for _, other := range h.layout {
		other.tail.trim(h.tailBytes())
	}
	h.updateSubscription(s)
	return s
}

func (h *Hub) tailBytes() int {
	return min(h.cfg.TailBytes, h.cfg.TotalTailBytes/max(1, len(h.layout)))
}

// updateSubscription updates the subscription of a source, and schedules a poll of it.
func (h *Hub) updateSubscription(s *source) {
	if w := (Subscription{Range: s.id, Events: !s.gone, Prev: !s.gone && s.partsWantingPrev > 0}); w != s.subscription {
		s.subscription = w
		h.effects.Subscriptions = append(h.effects.Subscriptions, w)
	}
	if s.requestID != 0 && s.partsWantingPrev > 0 && !s.requestHasPrev {
		h.cancelRequest(&s.requestID)
	}
	h.pollLater(s)
}

// onGrown schedules another attempt to attach parts, after the span of a source has grown.
func (h *Hub) onGrown(s *source) {
	h.retryLost = true
	if !s.inGrown {
		s.inGrown = true
		h.grown = append(h.grown, s)
	}
}

// widen extends the span of a source. The source has the events of the new span starting at the revision from.
func (h *Hub) widen(s *source, start, end string, from base.Revision) {
	if s.start != start {
		h.removeFromLayout(s)
		s.start = start
		h.addToLayout(s)
	}
	s.end, s.pending, s.pendingBytes = end, nil, 0
	h.cancelRequest(&s.requestID) // the pending pull covers only the old span
	s.tail.reset(from)
	h.onGrown(s)
	h.pollLater(s)
}

// narrow shrinks the span of a source. The parts outside the new span continue at another source, from this source's
// current position. So call narrow before feedSource advances that position.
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
	h.retryLost = true
	var cut []*cursor
	for i := len(s.parts) - 1; i >= 0; i-- { // removing a part moves the last one into its slot
		p := s.parts[i]
		if s.covers(p.start, p.end) {
			continue
		}
		cut = append(cut, p.cursor)
		h.detach(p)
		outside := p
		if p.start >= s.start && before(p.start, s.end) {
			outside = p.cursor.splitPart(p, s.end)
			if p.cursor.prev {
				s.partsWantingPrev++
			}
			h.addAttached(p, s)
		}
		h.markLost(outside)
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
		h.updateBlocker(p.cursor)
	}
	for len(s.waiting) > 0 {
		h.markLost(s.waiting[len(s.waiting)-1])
	}
	h.removeSource(s)
}

func (h *Hub) removeSource(s *source) {
	s.gone = true
	delete(h.sources, s.id)
	h.removeFromLayout(s)
	h.cancelRequest(&s.requestID)
	h.updateSubscription(s)
}

// onPartLeft ends an unused source after watchLinger, since clients often return. It also stops requesting unused
// previous versions.
func (h *Hub) onPartLeft(s *source) {
	unused := len(s.parts)+len(s.waiting) == 0
	if s.gone || s.lingering || !unused && (s.partsWantingPrev > 0 || !s.subscription.Prev) {
		return
	}
	s.lingering = true
	h.timers.later(watchLinger, func() {
		s.lingering = false
		if s.gone {
			return
		}
		if len(s.parts)+len(s.waiting) == 0 {
			h.removeSource(s)
		} else {
			h.updateSubscription(s)
		}
	})
}

// addWaiting adds a part to those that wait to be attached to a source.
func (h *Hub) addWaiting(p *part, s *source) {
	h.removeWaiting(p)
	p.source, p.listIndex, p.wrongRange = s, int32(len(s.waiting)), 0
	s.waiting = append(s.waiting, p)
	if p.cursor.prev {
		s.partsWantingPrev++
		h.updateSubscription(s)
	}
}

// swapRemove removes a part from the list that holds it, if any. The last part takes its slot.
func swapRemove(list *[]*part, p *part) {
	l := *list
	if p.listIndex < 0 || int(p.listIndex) >= len(l) || l[p.listIndex] != p {
		return
	}
	last := l[len(l)-1]
	l[p.listIndex], last.listIndex = last, p.listIndex
	l[len(l)-1] = nil
	*list, p.listIndex = l[:len(l)-1], -1
}

// removeWaiting removes a part that is not attached from the list where it waits.
func (h *Hub) removeWaiting(p *part) {
	s := p.source
	if s == nil {
		swapRemove(&h.lost, p)
		return
	}
	swapRemove(&s.waiting, p)
	p.source = nil
	if p.cursor.prev {
		s.partsWantingPrev--
	}
	h.onPartLeft(s)
}

// markLost queues a part until its range is known.
func (h *Hub) markLost(p *part) {
	h.cancelRequest(&p.requestID)
	h.removeWaiting(p)
	p.queued, p.lastPullEmpty, p.listIndex = false, false, int32(len(h.lost))
	h.lost = append(h.lost, p)
	h.retryLost = true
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
			h.eventsExamined++
			if string(e.Key) >= p.start && before(e.Key, p.end) {
				p.hold(e.asOf(s.compacted))
			}
		}
		p.next = s.next
	}
	h.cancelRequest(&p.requestID)
	swapRemove(&s.waiting, p)
	p.queued, p.lastPullEmpty, p.failures = false, false, 0
	h.addAttached(p, s)
	if s.hasGap() {
		h.pollLater(s) // the source stopped pulling while it had no parts
	}
	h.mergeParts(c)
	return true
}

// addAttached adds a part that is in no list to those that get the events of a source.
func (h *Hub) addAttached(p *part, s *source) {
	assert.Debug(!p.attached && p.cursor.detached > 0, "a part is attached twice")
	p.source, p.attached, p.listIndex = s, true, int32(len(s.parts))
	s.parts = append(s.parts, p)
	s.index.add(p)
	p.cursor.detached--
}

// detach reverses addAttached. The part keeps its position and is in no list.
func (h *Hub) detach(p *part) {
	assert.Debug(p.attached, "a part is detached twice")
	s := p.source
	p.next = p.pos()
	s.index.remove(p)
	swapRemove(&s.parts, p)
	if p.cursor.prev {
		s.partsWantingPrev--
	}
	assert.Debug(s.partsWantingPrev >= 0, "a part that wants previous versions was not counted")
	p.attached, p.source = false, nil
	p.cursor.detached++
	p.cursor.live = p.cursor.live && p != &p.cursor.part
	h.onPartLeft(s)
}

// removePart removes a part from all lists, because its cursor is gone.
func (h *Hub) removePart(p *part) {
	h.cancelRequest(&p.requestID)
	p.queued = false
	if p.attached {
		h.detach(p)
	} else {
		h.removeWaiting(p)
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
			s.partsWantingPrev++
		}
		h.addAttached(p, s)
	}
}
