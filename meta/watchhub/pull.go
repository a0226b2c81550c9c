package watchhub

import (
	"errors"
	"slices"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// purpose is the reason why the hub has sent a Request.
type purpose uint8

const (
	forPart          purpose = iota + 1 // events that a part lacks
	forLookup                           // the range of a lost part
	forSource                           // the next events of a source
	forStartRevision                    // the start revision of a cursor
	forClosing
)

// pendingRequest is the hub's record of an unanswered Request.
type pendingRequest struct {
	purpose  purpose
	part     *part
	source   *source
	cursor   *cursor
	closing  []*source
	from     base.Revision
	prev     bool
	usesSlot bool // the request counts in Hub.pulls
}

// sendRequest adds a request to the effects, and returns its ID.
func (h *Hub) sendRequest(a Request, q pendingRequest) uint64 {
	h.lastRequestID++
	a.ID, q.from, q.prev = h.lastRequestID, a.From, a.Prev
	q.usesSlot = a.Kind == Pull && !a.Wait && q.purpose != forLookup
	if q.usesSlot {
		h.pulls++
		assert.Debug(h.pulls <= maxPulls, "too many pulls are in flight")
	}
	h.requests[a.ID] = q
	h.effects.Requests = append(h.effects.Requests, a)
	return a.ID
}

// forget removes the record of a request that was answered or is no longer wanted.
func (h *Hub) forget(id uint64) (pendingRequest, bool) {
	q, ok := h.requests[id]
	if !ok {
		return q, false
	}
	delete(h.requests, id)
	if q.usesSlot {
		assert.Debug(h.pulls > 0, "the slot of a pull is freed twice")
		h.pulls--
	}
	if q.purpose == forLookup {
		h.resolving = slices.DeleteFunc(h.resolving, func(p *part) bool { return p == q.part })
		h.retryLost = true
	}
	return q, true
}

// cancelRequest cancels the request *id, if it is pending, and sets *id to 0.
func (h *Hub) cancelRequest(id *uint64) {
	if _, ok := h.forget(*id); ok {
		h.effects.Cancel = append(h.effects.Cancel, *id)
	}
	*id = 0
}

// queuePull enqueues a part for a pull of one page. The queue is FIFO.
func (h *Hub) queuePull(p *part) {
	p.queued = true
	h.queued = append(h.queued, puller{part: p})
}

// puller is a part or a source that waits for a pull.
type puller struct {
	part   *part
	source *source
}

// issuePulls polls the sources that may need it, and starts queued pulls, at most maxPulls at once.
func (h *Hub) issuePulls() {
	for _, s := range h.polls {
		s.pollScheduled = false
		h.poll(s)
	}
	h.polls = base.Emptied(h.polls)
	for len(h.queued) > 0 && h.pulls < maxPulls {
		next := h.queued[0]
		h.queued = base.DropFirst(h.queued, 1)
		if p := next.part; p != nil && p.queued {
			assert.Debug(p.requestID == 0 && !p.attached, "a part pulls events that it also gets in another way")
			p.queued = false
			a := Request{
				Kind:         Pull,
				Keyspace:     p.cursor.keyspace,
				Start:        []byte(p.start),
				End:          []byte(p.end),
				From:         p.next,
				Prev:         p.cursor.prev,
				Wait:         p.lastPullEmpty,
				WakeAbove:    p.next - 1,
				AllowPartial: p.cursor.wantsFragments(),
			}
			if p.rest != nil {
				a.Rest = *p.rest
			}
			p.requestID = h.sendRequest(a, pendingRequest{purpose: forPart, part: p})
		}
		if s := next.source; s != nil && s.queued {
			s.queued = false
			if !s.gone && s.requestID == 0 && s.hasGap() {
				h.pull(s, s.lastPullEmpty)
			}
		}
	}
}

// pollLater schedules a poll of the source for the end of the step.
func (h *Hub) pollLater(s *source) {
	if !s.pollScheduled {
		s.pollScheduled = true
		h.polls = append(h.polls, s)
	}
}

// poll starts a pull for a source that needs one. A source without a local replica long-polls for new events. A source
// with a local replica pulls only to fill a gap.
func (h *Hub) poll(s *source) {
	switch {
	case s.gone || s.requestID != 0 || s.paused || s.queued:
	case !s.local:
		h.pull(s, true /* wait */)
	case s.hasGap() && !s.lastPullEmpty:
		s.queued = true
		h.queued = append(h.queued, puller{source: s})
	case s.hasGap():
		h.pull(s, true /* wait */)
	}
}

// pull requests the next events of a source. If the range no longer covers the source's span, it answers at once.
func (h *Hub) pull(s *source, wait bool) {
	s.requestHasPrev = s.partsWantingPrev > 0
	s.requestID = h.sendRequest(Request{
		Kind:             Pull,
		Keyspace:         s.keyspace,
		Start:            []byte(s.start),
		End:              []byte(s.end),
		From:             s.next,
		Prev:             s.requestHasPrev,
		Wait:             wait,
		WakeAbove:        s.next - 1,
		WakeAtCompaction: s.compacted + 1,
		AllowPartial:     true,
	}, pendingRequest{purpose: forSource, source: s})
}

// OnResponse processes the response to a Request. It ignores responses to cancelled requests.
func (h *Hub) OnResponse(id uint64, a Response) {
	q, ok := h.forget(id)
	if !ok {
		return
	}
	var gone *base.KeyspaceDropped
	if errors.As(a.Err, &gone) {
		h.onKeyspaceDropped(gone)
		return
	}
	switch q.purpose {
	case forPart, forLookup:
		p := q.part
		p.requestID = 0
		switch {
		case a.Err != nil || a.Page == nil:
			h.retryLater(&p.failures, &p.paused, func() {
				h.retryLost = true
				h.settle(p.cursor)
			})
		case q.purpose == forLookup:
			h.onRangeFound(p, a.Page)
		default:
			p.failures = 0
			h.onPartPage(p, q, a.Page)
		}
	case forSource:
		q.source.requestID = 0
		if a.Err != nil || a.Page == nil {
			h.retryLater(&q.source.failures, &q.source.paused, func() { h.pollLater(q.source) })
			return
		}
		q.source.failures = 0
		h.onSourcePage(q.source, q, a.Page)
	case forStartRevision:
		q.cursor.requestID = 0
		if a.Err != nil {
			h.retryLater(&q.cursor.failures, new(bool), func() { h.requestStartRevision(q.cursor) })
			return
		}
		h.onStartRevision(q.cursor, a.Revision)
	case forClosing:
		h.onClosed(q.closing)
	}
}

// retryLater calls do after a pause that grows with the number of consecutive failures.
func (h *Hub) retryLater(fails *uint8, paused *bool, do func()) {
	*paused = true
	h.timers.later(h.backoff(*fails), func() {
		*paused = false
		do()
	})
	if *fails < 255 {
		*fails++
	}
}

// onPartPage processes a page that a part has pulled.
func (h *Hub) onPartPage(p *part, q pendingRequest, page *Page) {
	c := p.cursor
	if end := string(page.End); endsBefore(end, p.end) {
		if p.rest != nil { // the range was split in the middle of a large revision
			h.refuseLarge(c.watches[0], p.next)
			return
		}
		h.markLost(c.splitPart(p, end))
	}
	if page.Compacted > q.from {
		h.cancelCompacted(p, page.Compacted)
		h.settle(c)
		return
	}
	if page.Rest != (Rest{}) {
		h.onPartialRevision(p, page)
		return
	}
	for _, e := range page.Events {
		if e.Revision >= p.next {
			p.hold(e)
		}
	}
	// A large revision is complete once a page goes past it. A page from a lagging replica does not.
	ended := p.rest != nil && page.Next > p.next
	if ended {
		p.rest = nil
	}
	waited := p.lastPullEmpty
	p.lastPullEmpty = page.Next <= p.next
	p.next = max(p.next, page.Next)
	if ended {
		h.deliver(c, c.takeDeliverable())
		if c.dropped {
			return
		}
	}
	switch s := p.source; {
	case s.id != page.Range:
		p.wrongRange = s.id
		h.markLost(p)
	case waited && p.lastPullEmpty && !s.local && !s.covers(p.start, p.end):
		h.markLost(p) // the bounds of the range are asked for again
	}
	h.settle(c)
}

// onSourcePage processes a page that a source has pulled.
func (h *Hub) onSourcePage(s *source, q pendingRequest, page *Page) {
	if page.Range != s.id {
		h.retire(s)
		return
	}
	h.pollLater(s)
	h.narrow(s, s.start, string(page.End))
	s.compacted = max(s.compacted, page.Compacted)
	if page.Compacted > q.from {
		for _, p := range append([]*part(nil), s.parts...) {
			if !p.cursor.dropped {
				h.cancelCompacted(p, page.Compacted)
			}
		}
		h.skip(s, page.Compacted)
		h.feedPending(s)
		return
	}
	if page.Rest != (Rest{}) {
		h.detachAllParts(s, page.Next)
		h.feedPending(s)
		return
	}
	s.lastPullEmpty = page.Next <= s.next
	h.feedSource(s, page.Events, page.Next, q.prev)
	h.feedPending(s)
}

// cancelCompacted ends the watches that lack events of a part below the compaction mark. The others continue from the
// mark.
func (h *Hub) cancelCompacted(p *part, mark base.Revision) {
	c := p.cursor
	pos := p.pos()
	for i := 0; i < len(c.watches); {
		if w := c.watches[i]; max(w.next, pos) < mark {
			h.endWatch(w, Out{Kind: Canceled, Watch: w.id, Revision: max(p.source.next, mark) - 1, Compacted: mark})
		} else {
			i++
		}
	}
	p.next = max(p.next, mark)
	if len(c.watches) == 0 && !c.dropped {
		h.drop(c)
	}
}
