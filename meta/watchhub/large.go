package watchhub

import "github.com/cairndb/cairn/internal/base"

// Large revisions
//
// A bulk deletion can change more keys in one revision than fit in a node's memory (docs/design/storage.md). A pull
// then returns only a piece of the revision (Page.Rest). The source skips such a revision, and each of its parts pulls
// the revision separately.
//
// A watch that accepts fragments is sent one page at a time, and the next page is pulled when its stream has room.
// Meanwhile the watch has its own cursor, and is not parked. Two kinds of watches cannot receive a large revision: a
// watch without fragments needs it in one response, and a watch over several ranges can merge only whole revisions.
// They are canceled as if the revision were compacted, so that their clients read the keys again.
//
// The fragments must be consecutive on their stream, because etcd's Go client has a single buffer for fragments, and
// would lose events otherwise. So the watch owns the stream until its last page is sent or it ends. Meanwhile, other
// watches are parked when they get events, or wait in stream.large if they have a large revision too. Responses without
// events are deferred. Deferred responses do not count against the stream's queue, because the client could not free
// that space by reading.

// Rest is the position at which a page ended within a revision, as given by the replica. The zero value is the start of
// a revision.
type Rest struct {
	Sub uint32
	Key string
}

const reasonLarge = "the revision has too many changes for a watch without fragments"

// wantsFragments reports whether all watches of a cursor accept fragments, and one range holds its span.
func (c *cursor) wantsFragments() bool {
	for _, w := range c.watches {
		if w.flags&fragment == 0 {
			return false
		}
	}
	return c.part.sibling == nil
}

// detachAllParts detaches the parts of a source, so that each pulls a large revision separately.
func (h *Hub) detachAllParts(s *source, large base.Revision) {
	var cursors []*cursor
	for len(s.parts) > 0 {
		p := s.parts[len(s.parts)-1]
		h.detach(p)
		h.addWaiting(p, s)
		cursors = append(cursors, p.cursor)
	}
	h.skip(s, large+1)
	for _, c := range cursors {
		h.settle(c)
	}
}

// onPartialRevision processes a page that ends within its only revision.
func (h *Hub) onPartialRevision(p *part, page *Page) {
	c, rev := p.cursor, page.Next
	h.removeFromCatchingUp(c)
	p.lastPullEmpty = false
	if one := c.watches[0]; len(c.watches) > 1 || one.next > rev || !c.wantsFragments() {
		h.splitOffWatches(c, p.source, rev)
		if !c.dropped {
			p.next, p.rest = rev+1, nil // the remaining watches start later
			h.settle(c)
		}
		return
	}
	p.next = rev
	w := c.watches[0]
	if !w.acquireStream() {
		p.rest = &Rest{} // pull this page again when the watch owns the stream
		h.settle(c)
		return
	}
	if events := filtered(page.Events, w.flags&filters); len(events) > 0 {
		o := Out{Kind: Events, Watch: w.id, Revision: rev, Events: events, Prev: c.prev, Fragment: true}
		for _, e := range events {
			o.Bytes += wireSize(e, c.prev)
		}
		w.flags |= fragmentPending | sentSinceTick
		h.sendFragments(w, o)
	}
	p.rest = &page.Rest
	h.settle(c)
}

// splitOffWatches removes the watches that need a large revision from a cursor. Each gets its own cursor, or ends if it
// cannot get the revision in parts.
func (h *Hub) splitOffWatches(c *cursor, s *source, large base.Revision) {
	singleRange := c.part.sibling == nil // several ranges would have to be merged within the revision
	for i := 0; i < len(c.watches); {
		switch w := c.watches[i]; {
		case w.next > large:
			i++
		case w.flags&fragment == 0 || !singleRange:
			h.refuseLarge(w, large)
		default:
			c.remove(w)
			own := newCursor(c.span, large)
			own.add(w)
			h.addWaiting(&own.part, s)
			h.settle(own)
		}
	}
	if len(c.watches) == 0 && !c.dropped {
		h.drop(c)
	}
}

// refuseLarge ends a watch that cannot get a large revision. Its client has to read the keys.
func (h *Hub) refuseLarge(w *watch, large base.Revision) {
	h.endWatch(w, Out{Kind: Canceled, Watch: w.id, Revision: large, Compacted: large + 1, Reason: reasonLarge})
}

// acquireStream makes a watch the owner of its stream. It returns false if another watch owns it.
func (w *watch) acquireStream() bool {
	if w.stream.owner == nil {
		w.stream.owner = w
	}
	return w.stream.owner == w
}

// releaseStream ends a watch's ownership of its stream, and sends the deferred responses. The other watches continue in
// the next step. It does nothing if w is not the owner.
func (h *Hub) releaseStream(w *watch) {
	st := w.stream
	if st.owner != w {
		return
	}
	st.owner = nil
	for _, o := range st.deferred {
		h.emit(st, o)
	}
	st.deferred = nil
	h.resume(st)
}

// limitDeferred cancels the watch that owns a stream if the deferred responses would fill the stream's queue. Only
// Create calls it, because only create requests can add deferred responses without limit.
func (h *Hub) limitDeferred(st *stream) {
	if w := st.owner; w != nil && len(st.deferred)*outBytes >= h.cfg.StreamBytes {
		h.refuseLarge(w, w.cursor.pos())
	}
}

// blockedByReader reports whether the rest of a large revision has to wait, because the client's stream is full or
// another watch owns it. If the rest can be sent, the cursor's watch becomes the owner.
func (h *Hub) blockedByReader(c *cursor) bool {
	if c.part.rest == nil || !c.watches[0].stream.full && c.watches[0].acquireStream() {
		return false
	}
	if st := c.watches[0].stream; !c.waitsForStream {
		c.waitsForStream = true
		st.large = append(st.large, c)
	}
	return true
}

// continueLarge continues the cursors that waited for the reader or the owner of a stream.
func (h *Hub) continueLarge(st *stream) {
	waited := st.large
	st.large = nil
	for _, c := range waited {
		c.waitsForStream = false
		h.settle(c)
	}
}
