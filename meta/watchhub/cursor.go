package watchhub

import (
	"cmp"
	"slices"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// cursor is a position in a span of keys, shared by all watches at that position. The live cursor of a span has the
// watches that are up to date. Any other cursor has watches that catch up from the same revision.
//
// A cursor has one part for each range of its span, and each part has its own next revision. The cursor delivers the
// events below the smallest of these revisions, and holds later events back.
type cursor struct {
	span
	watches []*watch
	part    part // the first part in key order; part.sibling links the others

	progressTarget  base.Revision // a revision that the cursor must pass for a progress request
	blockedBy       *source       // the source that blocks the cursor, or nil
	heldEvents      int           // the number of events that the parts hold back
	heldBytes       int           // the size of those events
	catchUpRevision base.Revision // the cursor's revision in Hub.catchingUp, or 0 if it is not listed
	requestID       uint64        // the pending request for the current revision, or 0
	waiterIndex     int32         // the cursor's index in blockedBy.waiters
	detached        int32         // number of parts that are not attached
	failures        uint8
	startsNow       bool // the cursor starts at the current revision, which is not known yet
	live            bool // this is the live cursor of its span
	dropped         bool
	settling        bool // settle is running
	waitsForStream  bool // the cursor is listed in stream.large
}

// span is a watched span of keys.
type span struct {
	keyspace   base.KeyspaceID
	start, end string
	prev       bool // events include the previous version of the key
}

// part is the piece of a cursor's span that lies in one range.
type part struct {
	cursor     *cursor
	source     *source // nil while the range is unknown; the part is then in Hub.lost
	start, end string
	wrongRange base.RangeID  // a range that, according to a pull, does not hold the part
	next       base.Revision // the part has all events below this revision; see pos
	rest       *Rest         // how much of revision next was sent, if it is large: see large.go
	held       []*Event      // events at or above the cursor's position, not yet delivered
	sibling    *part

	// These fields make the part a node of its source's index (index.go).
	nextSameBounds, left, right, highest *part
	priority                             uint64

	// requestID identifies the part's pending pull, or is 0.
	requestID     uint64
	listIndex     int32 // index in source.parts, source.waiting or Hub.lost
	attached      bool  // gets events through its source's index
	queued        bool  // waits in Hub.queued for a pull
	paused        bool  // waits to retry a failed request
	lastPullEmpty bool  // if set, the next pull long-polls
	touched       bool  // is listed in Hub.touched
	failures      uint8
}

// watch is a watch of a stream.
type watch struct {
	stream      *stream
	cursor      *cursor // nil while parked, or while its create waits for earlier ones
	id          int64
	next        base.Revision // all events below this revision were sent, and no others
	lastSent    base.Revision // revision of the last response
	cursorIndex int32         // index in cursor.watches
	streamIndex int32         // index in stream.watches
	createSeq   uint32        // orders the watch's create request among those of the stream
	flags       flags
}

// flags are the options and the state of a watch.
type flags uint16

const (
	noPut flags = 1 << iota
	noDelete
	fragment
	progress
	created       // the client was sent Created
	parked        // waits until its stream has room
	sentSinceTick // something was sent since the last tick of its stream
	ended
	fragmentPending // the last response ended within a revision
)

const filters = noPut | noDelete

// pos returns the revision below which a part has all events.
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
		w.cursor, w.cursorIndex = c, int32(len(c.watches))
		c.watches = append(c.watches, w)
	}
}

func (c *cursor) remove(w *watch) {
	assert.Debug(c.watches[w.cursorIndex] == w, "a watch is removed from a cursor that does not have it")
	last := c.watches[len(c.watches)-1]
	c.watches[w.cursorIndex], last.cursorIndex = last, w.cursorIndex
	c.watches[len(c.watches)-1] = nil
	c.watches = c.watches[:len(c.watches)-1]
	w.cursor = nil
}

// newCursor returns a cursor with one part, which is in no list yet.
func newCursor(watched span, next base.Revision) *cursor {
	c := &cursor{span: watched, detached: 1}
	c.part = part{cursor: c, start: watched.start, end: watched.end, next: next, listIndex: -1}
	return c
}

// splitPart splits a part that is in no index. It returns the right half, which is in no list yet.
func (c *cursor) splitPart(p *part, at string) *part {
	rest := &part{cursor: c, start: at, end: p.end, next: p.next, sibling: p.sibling, listIndex: -1}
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
	n.cursor.heldEvents++
	n.cursor.heldBytes += e.size()
}

// takeDeliverable removes and returns the events that can be delivered: all below the cursor's position, in order.
func (c *cursor) takeDeliverable() []*Event {
	if c.heldEvents == 0 {
		return nil
	}
	if c.part.sibling == nil {
		events := c.part.held
		c.part.held, c.heldEvents, c.heldBytes = nil, 0, 0
		return events
	}
	var events []*Event
	pos := c.pos()
	for p := &c.part; p != nil; p = p.sibling {
		n, _ := slices.BinarySearchFunc(p.held, pos, func(e *Event, r base.Revision) int {
			return cmp.Compare(e.Revision, r)
		})
		events = append(events, p.held[:n]...)
		p.held = base.DropFirst(p.held, n)
	}
	for _, e := range events {
		c.heldBytes -= e.size()
	}
	c.heldEvents -= len(events)
	assert.Debug(c.heldEvents >= 0 && (c.heldEvents == 0) == (c.heldBytes == 0),
		"the number and the size of a cursor's held events disagree")
	slices.SortStableFunc(events, func(a, b *Event) int { return cmp.Compare(a.Revision, b.Revision) })
	return events
}

// settle updates a cursor after a change: it delivers events, attaches detached parts or has them pull, and registers
// the cursor with the source that blocks it.
func (h *Hub) settle(c *cursor) {
	if c.dropped || c.settling {
		return
	}
	c.settling = true
	for again := true; again && !c.dropped; {
		if events := c.takeDeliverable(); len(events) > 0 {
			h.deliver(c, events)
		}
		again = !c.dropped && c.detached > 0 && h.attachOrPull(c)
	}
	c.settling = false
	if c.dropped || h.joinLive(c) {
		return
	}
	if c.catchUpRevision != 0 && c.catchUpRevision != c.pos() {
		h.removeFromCatchingUp(c)
	}
	h.updateBlocker(c)
}

// attachOrPull attaches the detached parts of a cursor, or queues pulls for them. It reports whether it attached any
// part. While the cursor holds back too many events, it skips the parts that are ahead.
func (h *Hub) attachOrPull(c *cursor) bool {
	if c.startsNow {
		return false
	}
	more, pulls, pos := false, 0, c.pos()
	for p := &c.part; p != nil; p = p.sibling {
		if p.requestID != 0 || p.queued {
			pulls++
		}
	}
	if c.part.rest != nil && c.part.sibling != nil { // the range was split in the middle of a large revision
		h.refuseLarge(c.watches[0], pos)
		h.drop(c)
		return false
	}
	for p := &c.part; p != nil; p = p.sibling {
		if p.attached || p.source == nil || c.heldBytes >= h.cfg.MergeBytes && p.next > pos {
			continue
		}
		if h.attach(p) {
			more = true
			continue
		}
		if p.requestID == 0 && !p.queued && !p.paused && !h.blockedByReader(c) &&
			(pulls < maxPullsPerCursor || p.next == pos) {
			pulls++
			h.queuePull(p)
		}
	}
	return more
}

// joinLive moves the watches of a cursor that has caught up to the live cursor of its span, and reports whether it did.
// If the span has no other attached cursor, c becomes the live cursor instead.
func (h *Hub) joinLive(c *cursor) bool {
	if c.live || c.startsNow || c.part.source == nil || c.part.rest != nil {
		return false
	}
	l := h.liveCursor(c.part.source, c.span)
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
	l.progressTarget = max(l.progressTarget, c.progressTarget)
	c.watches = nil
	h.drop(c)
	h.settle(l) // the source that has advanced c may have made events of l deliverable
	return true
}

// liveCursor returns the live cursor of a span at the source of its first part, or nil.
func (h *Hub) liveCursor(s *source, watched span) *cursor {
	end := watched.end
	if endsBefore(s.end, end) {
		end = s.end
	}
	for p := s.index.first(watched.start, end); p != nil; p = p.nextSameBounds {
		if p.cursor.span == watched {
			return p.cursor
		}
	}
	return nil
}

// drop removes a cursor without watches.
func (h *Hub) drop(c *cursor) {
	assert.Debug(len(c.watches) == 0, "a cursor is dropped with its watches, which would get no more events")
	c.dropped = true
	h.removeFromCatchingUp(c)
	h.stopWaiting(c)
	h.cancelRequest(&c.requestID)
	for p := &c.part; p != nil; p = p.sibling {
		h.removePart(p)
	}
}
