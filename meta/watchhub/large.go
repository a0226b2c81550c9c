package watchhub

import "github.com/cairndb/cairn/internal/base"

// Large revisions
//
// A bulk deletion can change more keys in one revision than fit in a node's memory (RFC 8). A pull answers with a part
// of such a revision (Page.Rest). A source skips the revision, and each of its parts pulls it separately. A watch that
// accepts fragments is sent one page at a time, and the next is pulled when its stream has room. It has its own cursor
// meanwhile, and is not parked. A watch without fragments needs a revision in one response, and a watch over several
// ranges merges them by revision: these are canceled as if the revision were compacted, so that their clients read the
// keys again.
//
// The fragments must be consecutive on their stream, because etcd's Go client has one buffer for them, and loses events
// otherwise. So the watch owns the stream until its last page or its end. Meanwhile other watches are parked when they
// get events, or wait in stream.large with a large revision. The remaining responses are deferred. These do not count
// as unsent: the client could not make room by reading.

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

// scatter detaches the parts of a source, so that each pulls a large revision separately.
func (h *Hub) scatter(s *source, large base.Revision) {
	var cursors []*cursor
	for len(s.parts) > 0 {
		p := s.parts[len(s.parts)-1]
		h.detach(p)
		h.enlist(p, s)
		cursors = append(cursors, p.cursor)
	}
	h.skip(s, large+1)
	for _, c := range cursors {
		h.settle(c)
	}
}

// partOfRevision processes a page that ends within its only revision.
func (h *Hub) partOfRevision(p *part, page *Page) {
	c, rev := p.cursor, page.Next
	h.unshare(c)
	p.quiet = false
	if one := c.watches[0]; len(c.watches) > 1 || one.next > rev || !c.wantsFragments() {
		h.separate(c, p.source, rev)
		if !c.gone {
			p.next, p.rest = rev+1, nil // the remaining watches start later
			h.settle(c)
		}
		return
	}
	p.next = rev
	w := c.watches[0]
	if !w.acquire() {
		p.rest = &Rest{} // it pulls this page again when it owns the stream
		h.settle(c)
		return
	}
	if events := filtered(page.Events, w.flags&filters); len(events) > 0 {
		o := Out{Kind: Events, Watch: w.id, Revision: rev, Events: events, Prev: c.prev, Fragment: true}
		for _, e := range events {
			o.Bytes += wire(e, c.prev)
		}
		w.flags |= open | busy
		h.fragments(w, o)
	}
	p.rest = &page.Rest
	h.settle(c)
}

// separate removes the watches that need a large revision from a cursor. Each gets its own cursor, or ends if it cannot
// get the revision in parts.
func (h *Hub) separate(c *cursor, s *source, large base.Revision) {
	parts := c.part.sibling == nil // several ranges would have to be merged within the revision
	for i := 0; i < len(c.watches); {
		switch w := c.watches[i]; {
		case w.next > large:
			i++
		case w.flags&fragment == 0 || !parts:
			h.refuseLarge(w, large)
		default:
			c.remove(w)
			own := newCursor(c.span, large)
			own.add(w)
			h.enlist(&own.part, s)
			h.settle(own)
		}
	}
	if len(c.watches) == 0 && !c.gone {
		h.drop(c)
	}
}

// refuseLarge ends a watch that cannot get a large revision. Its client has to read the keys.
func (h *Hub) refuseLarge(w *watch, large base.Revision) {
	h.endWatch(w, Out{Kind: Canceled, Watch: w.id, Revision: large, Compacted: large + 1, Reason: reasonLarge})
}

// acquire makes a watch the owner of its stream. It returns false if another watch owns it.
func (w *watch) acquire() bool {
	if w.stream.owner == nil {
		w.stream.owner = w
	}
	return w.stream.owner == w
}

// release ends a watch's ownership of its stream, if it has it, and sends the deferred responses. The other watches
// continue in the next step.
func (h *Hub) release(w *watch) {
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

// limitDeferred ends the owner of a stream if the deferred responses would fill the stream's queue. Only creates can
// add to them without limit.
func (h *Hub) limitDeferred(st *stream) {
	if w := st.owner; w != nil && len(st.deferred)*outBytes >= h.cfg.StreamBytes {
		h.refuseLarge(w, w.cursor.pos())
	}
}

// blockedByReader reports whether the rest of a large revision has to wait for the reader of its watch, or for the
// owner of the stream. If not, the watch is the owner.
func (h *Hub) blockedByReader(c *cursor) bool {
	if c.part.rest == nil || !c.watches[0].stream.full && c.watches[0].acquire() {
		return false
	}
	if st := c.watches[0].stream; !c.reader {
		c.reader = true
		st.large = append(st.large, c)
	}
	return true
}

// continueLarge continues the cursors that waited for the reader or the owner of a stream.
func (h *Hub) continueLarge(st *stream) {
	waited := st.large
	st.large = nil
	for _, c := range waited {
		c.reader = false
		h.settle(c)
	}
}
