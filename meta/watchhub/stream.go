package watchhub

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// stream is a client's stream: its watches, and the size of its unsent responses. When that exceeds the limit, a watch
// that gets events is parked: the hub keeps only its span and next revision. When half is sent, the parked watches
// resume in FIFO order, from the tail or by pulls. While some are parked, a watch that gets events is parked behind
// them. So a slow reader costs one queue, delays no other stream, and starves none of its own watches.
type stream struct {
	id      StreamID
	ks      base.KeyspaceID // of all its watches
	list    []*watch
	byID    map[int64]*watch // nil while there are few
	nextID  int64
	unsent  int
	full    bool
	parked  []parking // FIFO; some may have ended since
	large   []*cursor // cursors that send a large revision and wait for room, or for the owner
	ready   bool      // in Hub.ready
	gone    bool
	starved bool // in Hub.starved

	owner    *watch // it is being sent a large revision, and no other watch is sent anything: see large.go
	deferred []Out  // responses that wait for the owner; none has events

	creating []creation // unanswered creates, in order
	turn     uint32     // of the first of them; see watch.turn

	wanted   base.Revision // progress up to here was requested
	asking   bool          // the request is unanswered
	askedNew bool          // there was a request since the last step, which wanted does not cover yet
	notified base.Revision // revision of the last progress notification for all watches
	seen     int           // the first watches of list that have passed wanted
	ticking  bool
}

const (
	maxListed  = 8  // up to here, searching a list is faster than a map, and smaller
	outBytes   = 48 // of a response without its events
	eventBytes = 6  // of an event in addition to its encoding
)

func (st *stream) watch(id int64) *watch {
	if st.byID != nil {
		return st.byID[id]
	}
	for _, w := range st.list {
		if w.id == id {
			return w
		}
	}
	return nil
}

func (st *stream) add(w *watch) {
	w.place = int32(len(st.list))
	st.list = append(st.list, w)
	if st.byID == nil && len(st.list) > maxListed {
		st.byID = make(map[int64]*watch, 2*maxListed)
		for _, w := range st.list {
			st.byID[w.id] = w
		}
	}
	if st.byID != nil {
		st.byID[w.id] = w
	}
}

func (st *stream) remove(w *watch) {
	last := st.list[len(st.list)-1]
	st.list[w.place], last.place = last, w.place
	st.list[len(st.list)-1] = nil
	st.list = st.list[:len(st.list)-1]
	delete(st.byID, w.id)
	st.seen = 0 // the order has changed
}

// respond sends a response to a watch. Its revision is at least that of the last response.
func (h *Hub) respond(w *watch, o Out) {
	w.lastSent = max(w.lastSent, w.stream.notified, o.Revision)
	o.Watch, o.Revision = w.id, w.lastSent
	h.emit(w.stream, o)
}

// emit queues a response for a stream.
func (h *Hub) emit(st *stream, o Out) {
	if st.owner != nil && o.Watch != st.owner.id {
		st.deferred = append(st.deferred, o)
		return
	}
	o.Stream = st.id
	o.Bytes += outBytes + len(o.Reason)
	st.unsent += o.Bytes
	if !st.gone {
		h.unsent += o.Bytes
	}
	st.full = st.full || st.unsent >= h.cfg.StreamBytes
	h.eff.Out = append(h.eff.Out, o)
}

// Sent releases the queue space of responses that are on their way to the client.
func (h *Hub) Sent(id StreamID, bytes int) {
	st := h.streams[id]
	if st == nil {
		return
	}
	st.unsent -= bytes
	h.reopen(st)
	h.free(bytes)
}

// Starved reports whether streams are paused because the queues of all streams are too long. The owner of the hub
// should then close the streams whose clients have stopped reading.
func (h *Hub) Starved() bool { return len(h.starved) > 0 }

// reopen continues a full stream, if it has room again.
func (h *Hub) reopen(st *stream) {
	if st.full && !st.starved && !st.gone && st.unsent <= h.cfg.StreamBytes/2 {
		st.full = false
		h.continueLarge(st)
		h.resume(st)
	}
}

// starve marks a stream as full, if the hub has no room for a further response of the given size.
func (h *Hub) starve(st *stream, bytes int) {
	if h.unsent >= WatchQueuedBytes && st.unsent+bytes > watchReducedBytes && !st.full && st.owner == nil {
		st.full, st.starved = true, true
		h.starved = append(h.starved, st)
	}
}

// free releases queue space of the hub.
func (h *Hub) free(bytes int) {
	if h.unsent -= bytes; h.unsent > WatchQueuedBytes/4*3 {
		return
	}
	starved := h.starved
	h.starved = nil
	for _, st := range starved {
		st.starved = false
		h.reopen(st)
	}
}

func (h *Hub) resume(st *stream) {
	if !st.ready && len(st.parked)+len(st.large) > 0 {
		st.ready = true
		h.ready = append(h.ready, st)
	}
}

// unpark resumes parked watches of streams that have room, some of each stream in turn. The next step resumes the rest.
func (h *Hub) unpark() {
	h.looked = 0
	for n := 0; len(h.ready) > 0 && n < watchStepWatches && h.looked < watchStepEvents; {
		st := h.ready[0]
		h.ready = base.Without(h.ready, 1)
		st.ready = false
		if st.gone || st.full {
			continue
		}
		if h.continueLarge(st); st.owner != nil {
			continue
		}
		n += h.resumeParked(st)
		if !st.full {
			h.resume(st)
		}
	}
}

// resumeParked resumes the first parked watch of a stream, and those behind it with the same span and next revision:
// they share a cursor again and are sent the same slices. Those for which there is no room become the first again. It
// returns the number of watches examined.
func (h *Hub) resumeParked(st *stream) (n int) {
	list, group := st.parked, h.group[:0]
	var in span
	for ; n < len(list) && n < watchStepGroup; n++ {
		p := &list[n]
		if p.watch.flags&ended != 0 {
			continue
		}
		if len(group) > 0 && (p.watch.next != group[0].next || p.span != in) {
			break
		}
		in = p.span
		group = append(group, p.watch)
		p.watch.flags &^= parked
	}
	st.parked = h.parked[:0]
	if len(group) > 0 {
		h.assignCursor(in, group...)
	}
	left := n - len(st.parked) // only watches of the group can be there: no other was sent anything
	copy(list[left:n], st.parked)
	h.parked, h.group = base.Emptied(st.parked), base.Emptied(group)
	st.parked = base.Without(list, left)
	return n
}

// park takes a watch from its cursor. It resumes at next once its stream has room.
func (h *Hub) park(w *watch, next base.Revision) {
	w.stream.parked = append(w.stream.parked, parking{w, w.cursor.span})
	w.cursor.remove(w)
	w.next = max(w.next, next)
	w.flags |= parked
}

// parking is a parked watch and its span. Other watches get their span from their cursor.
type parking struct {
	watch *watch
	span  span
}

// batch is the content of one response: some complete revisions.
type batch struct {
	events      []*Event
	bytes       int
	first, last base.Revision
}

// deliver sends events to the watches of a cursor. The events are all changes of its span between two of its positions.
// Watches with the same filter get the same slices.
func (h *Hub) deliver(c *cursor, events []*Event) {
	next := c.pos()
	var cut [filters + 1][]batch
	var done [filters + 1]bool
	for i := 0; i < len(c.watches); {
		w := c.watches[i]
		kind := w.flags & filters
		if !done[kind] {
			cut[kind], done[kind] = batches(events, kind, c.prev, h.cfg.ResponseBytes), true
		}
		b := cut[kind]
		if len(b) > 0 && w.next > b[0].first {
			later := slices.IndexFunc(events, func(e *Event) bool { return e.Revision >= w.next })
			if b = nil; later >= 0 {
				b = batches(events[later:], kind, c.prev, h.cfg.ResponseBytes)
			}
		}
		if h.sendBatches(w, b, c.prev, next) {
			i++
		}
	}
	if len(c.watches) == 0 {
		h.drop(c)
	}
}

// sendBatches sends batches to a watch. If the stream has no room for one, it parks the watch there and returns false.
// It also does so while other watches of the stream are parked: these come first, and sending more events at once costs
// less.
func (h *Hub) sendBatches(w *watch, batches []batch, prev bool, next base.Revision) bool {
	for i, b := range batches {
		h.starve(w.stream, b.bytes)
		if st := w.stream; st.owner != w && (st.full || len(st.parked) > 0 || st.owner != nil) {
			h.park(w, b.first)
			return false
		}
		o := Out{Kind: Events, Watch: w.id, Revision: b.last, Events: b.events, Prev: prev, Bytes: b.bytes}
		w.next = b.last + 1
		if i == len(batches)-1 {
			o.Revision = max(o.Revision, next-1)
		}
		w.flags = w.flags&^open | busy
		h.fragments(w, o)
		h.release(w)
	}
	if w.flags&open != 0 && next > w.next { // nothing follows the last part of a revision
		w.flags &^= open
		h.fragments(w, Out{Kind: Events, Watch: w.id, Revision: next - 1, Prev: prev})
	}
	h.release(w)
	w.next = max(w.next, next)
	return true
}

// fragments sends a response, in fragments if it is too large and the watch accepts them.
func (h *Hub) fragments(w *watch, o Out) {
	if w.flags&fragment != 0 {
		for o.Bytes > h.cfg.ResponseBytes && len(o.Events) > 1 {
			piece, n := o, 0
			piece.Bytes, piece.Fragment = 0, true
			for n < len(o.Events)-1 && (n == 0 || piece.Bytes+wire(o.Events[n], o.Prev) <= h.cfg.ResponseBytes) {
				piece.Bytes += wire(o.Events[n], o.Prev)
				n++
			}
			piece.Events, o.Events = o.Events[:n:n], o.Events[n:]
			o.Bytes -= piece.Bytes
			h.respond(w, piece)
		}
	}
	h.respond(w, o)
}

// wire returns the size of an event in a response, in bytes.
func wire(e *Event, prev bool) int {
	if prev && e.WithPrev != nil {
		return len(e.WithPrev) + eventBytes
	}
	return len(e.Wire) + eventBytes
}

// filtered returns the events that pass a filter.
func filtered(events []*Event, filter flags) []*Event {
	if filter == 0 {
		return events
	}
	return slices.DeleteFunc(slices.Clone(events), func(e *Event) bool {
		return e.Delete && filter&noDelete != 0 || !e.Delete && filter&noPut != 0
	})
}

// batches splits the events that pass a filter into responses. A response ends with the revision at which it reaches
// most bytes.
func batches(events []*Event, filter flags, prev bool, most int) []batch {
	events = filtered(events, filter)
	var out []batch
	for from, n := 0, 0; n < len(events); from = n {
		b := batch{first: events[n].Revision}
		for n < len(events) && b.bytes < most {
			for b.last = events[n].Revision; n < len(events) && events[n].Revision == b.last; n++ {
				b.bytes += wire(events[n], prev)
			}
		}
		b.events = events[from:n:n]
		out = append(out, b)
	}
	return out
}
