package watchhub

import (
	"errors"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// purpose is the purpose of an ask.
type purpose uint8

const (
	forPart    purpose = iota + 1 // events that a part lacks
	forPlace                      // the range of a lost part
	forSource                     // the next events of a source
	forPresent                    // the start revision of a cursor
	forClosing
)

// asked is an unanswered ask.
type asked struct {
	purpose purpose
	part    *part
	source  *source
	cursor  *cursor
	closing []*source
	from    base.Revision
	prev    bool
	slot    bool // it counts in Hub.pulls
}

// ask issues an ask and returns its ID.
func (h *Hub) ask(a Request, q asked) uint64 {
	h.lastAsk++
	a.ID, q.from, q.prev = h.lastAsk, a.From, a.Prev
	q.slot = a.Kind == Pull && !a.Wait && q.purpose != forPlace
	if q.slot {
		h.pulls++
	}
	h.asks[a.ID] = q
	h.eff.Requests = append(h.eff.Requests, a)
	return a.ID
}

// forget removes an ask that was answered or is no longer wanted.
func (h *Hub) forget(id uint64) (asked, bool) {
	q, ok := h.asks[id]
	if !ok {
		return q, false
	}
	delete(h.asks, id)
	if q.slot {
		h.pulls--
	}
	if q.purpose == forPlace {
		h.resolving = slices.DeleteFunc(h.resolving, func(p *part) bool { return p == q.part })
		h.search = true
	}
	return q, true
}

// cancelAsk cancels an ask, if there is one.
func (h *Hub) cancelAsk(id *uint64) {
	if _, ok := h.forget(*id); ok {
		h.eff.Cancel = append(h.eff.Cancel, *id)
	}
	*id = 0
}

// queue enqueues a part for a pull of one page. The queue is FIFO.
func (h *Hub) queue(p *part) {
	p.queued = true
	h.queued = append(h.queued, puller{part: p})
}

// puller is a part or a source that waits for a pull.
type puller struct {
	part   *part
	source *source
}

// issue polls the sources that may need it, and starts queued pulls, at most watchPulls at once.
func (h *Hub) issue() {
	for _, s := range h.polls {
		s.polled = false
		h.poll(s)
	}
	h.polls = base.Emptied(h.polls)
	for len(h.queued) > 0 && h.pulls < watchPulls {
		next := h.queued[0]
		h.queued = base.Without(h.queued, 1)
		if p := next.part; p != nil && p.queued {
			p.queued = false
			a := Request{
				Kind:     Pull,
				Keyspace: p.cursor.ks,
				Start:    []byte(p.start),
				End:      []byte(p.end),
				From:     p.next,
				Prev:     p.cursor.prev,
				Wait:     p.quiet,
				Known:    p.next - 1,
				Cut:      p.cursor.wantsFragments(),
			}
			if p.rest != nil {
				a.Rest = *p.rest
			}
			p.ask = h.ask(a, asked{purpose: forPart, part: p})
		}
		if s := next.source; s != nil && s.queued {
			s.queued = false
			if !s.gone && s.ask == 0 && s.gap() {
				h.pull(s, s.quiet)
			}
		}
	}
}

// pollLater schedules a poll of the source for the end of the step.
func (h *Hub) pollLater(s *source) {
	if !s.polled {
		s.polled = true
		h.polls = append(h.polls, s)
	}
}

// poll starts what a source needs: a pull that waits, if no replica on this node feeds it, or a pull that fills a gap.
func (h *Hub) poll(s *source) {
	switch {
	case s.gone || s.ask != 0 || s.paused || s.queued:
	case !s.local:
		h.pull(s, true)
	case s.gap() && !s.quiet:
		s.queued = true
		h.queued = append(h.queued, puller{source: s})
	case s.gap():
		h.pull(s, true)
	}
}

// pull requests the next events of a source. If the range no longer covers the source's span, it answers at once.
func (h *Hub) pull(s *source, wait bool) {
	s.askPrev = s.prevs > 0
	s.ask = h.ask(Request{
		Kind:     Pull,
		Keyspace: s.ks,
		Start:    []byte(s.start),
		End:      []byte(s.end),
		From:     s.next,
		Prev:     s.askPrev,
		Wait:     wait,
		Known:    s.next - 1,
		Mark:     s.compacted + 1,
		Cut:      true,
	}, asked{purpose: forSource, source: s})
}

// OnResponse processes the answer to an ask. It ignores answers to cancelled asks.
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
	case forPart, forPlace:
		p := q.part
		p.ask = 0
		switch {
		case a.Err != nil || a.Page == nil:
			h.retryLater(&p.fails, &p.paused, func() {
				h.search = true
				h.settle(p.cursor)
			})
		case q.purpose == forPlace:
			h.onRangeFound(p, a.Page)
		default:
			p.fails = 0
			h.partPage(p, q, a.Page)
		}
	case forSource:
		q.source.ask = 0
		if a.Err != nil || a.Page == nil {
			h.retryLater(&q.source.fails, &q.source.paused, func() { h.pollLater(q.source) })
			return
		}
		q.source.fails = 0
		h.sourcePage(q.source, q, a.Page)
	case forPresent:
		q.cursor.ask = 0
		if a.Err != nil {
			h.retryLater(&q.cursor.fails, new(bool), func() { h.askPresent(q.cursor) })
			return
		}
		h.onPresent(q.cursor, a.Revision)
	case forClosing:
		h.onClosed(q.closing)
	}
}

// retryLater calls do after a pause that grows with the number of consecutive failures.
func (h *Hub) retryLater(fails *uint8, paused *bool, do func()) {
	*paused = true
	h.timers.later(h.pause(*fails), func() {
		*paused = false
		do()
	})
	if *fails < 255 {
		*fails++
	}
}

// partPage processes a page that a part has pulled.
func (h *Hub) partPage(p *part, q asked, page *Page) {
	c := p.cursor
	if end := string(page.End); endsBefore(end, p.end) {
		if p.rest != nil { // the rest belongs to a larger span
			h.refuseLarge(c.watches[0], p.next)
			return
		}
		h.markLost(c.splitPart(p, end))
	}
	if page.Compacted > q.from {
		h.compact(p, page.Compacted)
		h.settle(c)
		return
	}
	if page.Rest != (Rest{}) {
		h.partOfRevision(p, page)
		return
	}
	for _, e := range page.Events {
		if e.Revision >= p.next {
			p.hold(e)
		}
	}
	ended := p.rest != nil && page.Next > p.next // otherwise the replica lags behind the one that was asked before
	if ended {
		p.rest = nil
	}
	waited := p.quiet
	p.quiet = page.Next <= p.next
	if p.next = max(p.next, page.Next); ended {
		if h.deliver(c, c.take()); c.gone {
			return
		}
	}
	switch s := p.source; {
	case s.id != page.Range:
		p.notIn = s.id
		h.markLost(p)
	case waited && p.quiet && !s.local && !s.covers(p.start, p.end):
		h.markLost(p) // the bounds of the range are asked for again
	}
	h.settle(c)
}

// sourcePage processes a page that a source has pulled.
func (h *Hub) sourcePage(s *source, q asked, page *Page) {
	if page.Range != s.id {
		h.retire(s)
		return
	}
	h.pollLater(s)
	h.narrow(s, s.start, string(page.End))
	s.compacted = max(s.compacted, page.Compacted)
	if page.Compacted > q.from {
		for _, p := range append([]*part(nil), s.parts...) {
			if !p.cursor.gone {
				h.compact(p, page.Compacted)
			}
		}
		h.skip(s, page.Compacted)
		h.feedPending(s)
		return
	}
	if page.Rest != (Rest{}) {
		h.scatter(s, page.Next)
		h.feedPending(s)
		return
	}
	s.quiet = page.Next <= s.next
	h.feedSource(s, page.Events, page.Next, q.prev)
	h.feedPending(s)
}

// compact ends the watches that lack events of a part below the compaction mark. The others continue from the mark.
func (h *Hub) compact(p *part, mark base.Revision) {
	c := p.cursor
	pos := p.pos()
	for i := 0; i < len(c.watches); {
		if w := c.watches[i]; max(w.next, pos) < mark {
			h.endWatch(w, Out{Kind: Canceled, Watch: w.id, Revision: max(p.source.next, mark) - 1, Compacted: mark})
		} else {
			i++
		}
	}
	if p.next = max(p.next, mark); len(c.watches) == 0 && !c.gone {
		h.drop(c)
	}
}
