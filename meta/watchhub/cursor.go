package watchhub

import (
	"cmp"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// cursor is a position in a span of keys, with the watches at that position: those that are up to date (the span's live
// cursor), or those that catch up from the same revision. Each of its parts lies in one range and has its own next
// revision. Events below the smallest of these are delivered; the others are held back.
type cursor struct {
	span
	watches []*watch
	part    part // the first by key; sibling links the others

	goal      base.Revision // it has to pass this revision, even if nothing is written
	waits     *source       // the source that blocks it, which has it in waiters
	held      int           // number of events that its parts hold back, and their bytes
	bytes     int
	shared    base.Revision // its revision in Hub.catching; 0: it is not there
	ask       uint64        // for the present revision
	waitsAt   int32
	detached  int32 // number of parts that are not attached
	fails     uint8
	startsNow bool // starts at the present revision, which was asked for
	live      bool // the first of its span at its source
	gone      bool
	settling  bool // settle is running
	reader    bool // in stream.large
}

// span is a watched span of keys.
type span struct {
	ks         base.KeyspaceID
	start, end string
	prev       bool // with previous versions
}

// part is the piece of a cursor's span that lies in one range.
type part struct {
	cursor     *cursor
	source     *source // nil while the range is unknown; the part is then in Hub.lost
	start, end string
	notIn      base.RangeID  // a pull showed that it does not lie in this range
	next       base.Revision // it has everything below; if attached, its source's next counts if that is higher
	rest       *Rest         // how much of the revision next was sent: see large.go
	held       []*Event      // from the cursor's position on
	sibling    *part

	same, left, right, highest *part // links in the source's index
	weight                     uint64

	ask      uint64
	at       int32 // position in the list that holds it: source.parts, source.waiting or Hub.lost
	attached bool  // gets events through its source's index
	queued   bool  // for a pull
	paused   bool  // the last ask failed
	quiet    bool  // the last pull was empty: wait at the replica
	touched  bool
	fails    uint8
}

// watch is a watch of a stream.
type watch struct {
	stream   *stream
	cursor   *cursor // nil while parked, or while its create waits for earlier ones
	id       int64
	next     base.Revision // everything below was sent, nothing from here on
	lastSent base.Revision // revision of the last response
	at       int32         // in cursor.watches
	place    int32         // in stream.list
	turn     uint32        // position of its create among those of the stream, until it is answered
	flags    flags
}

// flags are the options and the state of a watch.
type flags uint16

const (
	noPut flags = 1 << iota
	noDelete
	fragment
	progress
	created // the client was sent Created
	parked  // waits until its stream has room
	busy    // something was sent since the last tick of its stream
	ended
	open // the last response ended within a revision
)

const filters = noPut | noDelete

// pos returns the revision below which a part has everything.
func (n *part) pos() base.Revision {
	if n.attached {
		return max(n.next, n.source.next)
	}
	return n.next
}

// pos returns the revision below which everything was delivered.
func (c *cursor) pos() base.Revision {
	r := c.part.pos()
	for p := c.part.sibling; p != nil; p = p.sibling {
		r = min(r, p.pos())
	}
	return r
}

func (c *cursor) add(watches ...*watch) {
	for _, w := range watches {
		w.cursor, w.at = c, int32(len(c.watches))
		c.watches = append(c.watches, w)
	}
}

func (c *cursor) remove(w *watch) {
	last := c.watches[len(c.watches)-1]
	c.watches[w.at], last.at = last, w.at
	c.watches[len(c.watches)-1] = nil
	c.watches = c.watches[:len(c.watches)-1]
	w.cursor = nil
}

// newCursor returns a cursor with one part, which is in no list yet.
func newCursor(in span, next base.Revision) *cursor {
	c := &cursor{span: in, detached: 1}
	c.part = part{cursor: c, start: in.start, end: in.end, next: next, at: -1}
	return c
}

// splitPart splits a part that is in no index. It returns the right half, which is in no list yet.
func (c *cursor) splitPart(p *part, at string) *part {
	rest := &part{cursor: c, start: at, end: p.end, next: p.next, sibling: p.sibling, at: -1}
	p.sibling, p.end = rest, at
	c.detached++
	var left []*Event
	for _, e := range p.held {
		if string(e.Key) < at {
			left = append(left, e)
		} else {
			rest.held = append(rest.held, e)
		}
	}
	p.held = left
	return rest
}

// hold keeps an event until the cursor has passed it.
func (n *part) hold(e *Event) {
	n.held = append(n.held, e)
	n.cursor.held++
	n.cursor.bytes += e.size()
}

// take removes and returns the events that can be delivered: all below the cursor's position, in order.
func (c *cursor) take() []*Event {
	if c.held == 0 {
		return nil
	}
	if c.part.sibling == nil {
		events := c.part.held
		c.part.held, c.held, c.bytes = nil, 0, 0
		return events
	}
	var events []*Event
	pos := c.pos()
	for p := &c.part; p != nil; p = p.sibling {
		n, _ := slices.BinarySearchFunc(p.held, pos, func(e *Event, r base.Revision) int {
			return cmp.Compare(e.Revision, r)
		})
		events = append(events, p.held[:n]...)
		p.held = base.Without(p.held, n)
	}
	for _, e := range events {
		c.bytes -= e.size()
	}
	c.held -= len(events)
	slices.SortStableFunc(events, func(a, b *Event) int { return cmp.Compare(a.Revision, b.Revision) })
	return events
}

// settle updates a cursor after a change: it delivers events, attaches detached parts or has them pull, and registers
// the cursor with the source that blocks it.
func (h *Hub) settle(c *cursor) {
	if c.gone || c.settling {
		return
	}
	c.settling = true
	for again := true; again && !c.gone; {
		if events := c.take(); len(events) > 0 {
			h.deliver(c, events)
		}
		again = !c.gone && c.detached > 0 && h.feed(c)
	}
	c.settling = false
	if c.gone || h.joinLive(c) {
		return
	}
	if c.shared != 0 && c.shared != c.pos() {
		h.unshare(c)
	}
	h.wait(c)
}

// feed attaches detached parts, or queues pulls for them. It reports whether one was attached. If too much is held
// back, parts that are ahead wait.
func (h *Hub) feed(c *cursor) bool {
	if c.startsNow {
		return false
	}
	more, pulls, pos := false, 0, c.pos()
	for p := &c.part; p != nil; p = p.sibling {
		if p.ask != 0 || p.queued {
			pulls++
		}
	}
	if c.part.rest != nil && c.part.sibling != nil { // after a split it is unknown which part has the rest
		h.refuseLarge(c.watches[0], pos)
		h.drop(c)
		return false
	}
	for p := &c.part; p != nil; p = p.sibling {
		if p.attached || p.source == nil || c.bytes >= h.cfg.MergeBytes && p.next > pos {
			continue
		}
		if h.attach(p) {
			more = true
			continue
		}
		if p.ask == 0 && !p.queued && !p.paused && !h.blockedByReader(c) && (pulls < watchMergePulls || p.next == pos) {
			pulls++
			h.queue(p)
		}
	}
	return more
}

// joinLive moves the watches of a cursor that has caught up to the live cursor of its span, and reports whether it did.
// If the cursor is itself the first of its span, it becomes the live one.
func (h *Hub) joinLive(c *cursor) bool {
	if c.live || c.startsNow || c.part.source == nil || c.part.rest != nil {
		return false
	}
	l := h.liveOf(c.part.source, c.span)
	switch {
	case l == nil:
		return false
	case l == c:
		c.live = true
		return false
	case l.pos() > c.pos():
		return false
	}
	pos := c.pos()
	for _, w := range c.watches {
		w.next = max(w.next, pos)
		l.add(w)
	}
	l.goal = max(l.goal, c.goal)
	c.watches = nil
	h.drop(c)
	h.wait(l)
	return true
}

// liveOf returns the live cursor of a span at the source of its first part, or nil.
func (h *Hub) liveOf(s *source, in span) *cursor {
	end := in.end
	if endsBefore(s.end, end) {
		end = s.end
	}
	for p := s.index.first(in.start, end); p != nil; p = p.same {
		if p.cursor.span == in {
			return p.cursor
		}
	}
	return nil
}

// drop removes a cursor without watches.
func (h *Hub) drop(c *cursor) {
	c.gone = true
	h.unshare(c)
	h.unwait(c)
	h.cancelAsk(&c.ask)
	for p := &c.part; p != nil; p = p.sibling {
		h.leave(p)
	}
}
