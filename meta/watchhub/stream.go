package watchhub

import (
	"slices"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// stream is a client's stream: its watches, and the size of its unsent responses. While that size exceeds the limit, a
// watch that gets events is parked: the hub keeps only its span and next revision. When half of the queue is sent, the
// parked watches resume in FIFO order, and catch up from cached events or by pulls. As long as any watch is parked,
// other watches that get new events are parked behind it. So a slow client costs one bounded queue, delays no other
// stream, and lets each of its watches make progress.
type stream struct {
	id       StreamID
	keyspace base.KeyspaceID // shared by all watches of the stream
	watches  []*watch
	byID     map[int64]*watch // nil until there are more than maxListed watches
	nextID   int64
	unsent   int
	full     bool
	parked   []parkedWatch // FIFO; some may have ended since
	large    []*cursor     // cursors that send a large revision and wait for room, or for the owner
	ready    bool          // in Hub.ready
	closed   bool
	starved  bool // in Hub.starved

	owner    *watch // the watch that has the stream to itself for a large revision: see large.go
	deferred []Out  // responses that wait for the owner; none has events

	creating       []creation // unanswered creates, in order
	firstCreateSeq uint32     // the createSeq of creating[0]

	progressTarget  base.Revision // the revision that all watches must pass for a progress request
	progressPending bool          // a progress request is unanswered
	targetStale     bool          // progressTarget does not cover the latest request yet
	notified        base.Revision // revision of the last progress notification for all watches
	passedCount     int           // watches[:passedCount] have passed progressTarget
	ticking         bool
}

const (
	maxListed  = 8  // for so few watches, a list is faster and smaller than a map
	outBytes   = 48 // the size of a response without its events
	eventBytes = 6  // the overhead of an event in a response
)

func (st *stream) watch(id int64) *watch {
	if st.byID != nil {
		return st.byID[id]
	}
	for _, w := range st.watches {
		if w.id == id {
			return w
		}
	}
	return nil
}

func (st *stream) add(w *watch) {
	w.streamIndex = int32(len(st.watches))
	st.watches = append(st.watches, w)
	if st.byID == nil && len(st.watches) > maxListed {
		st.byID = make(map[int64]*watch, 2*maxListed)
		for _, w := range st.watches {
			st.byID[w.id] = w
		}
	}
	if st.byID != nil {
		st.byID[w.id] = w
	}
}

func (st *stream) remove(w *watch) {
	assert.Debug(st.watches[w.streamIndex] == w, "a watch is removed from a stream that does not have it")
	last := st.watches[len(st.watches)-1]
	st.watches[w.streamIndex], last.streamIndex = last, w.streamIndex
	st.watches[len(st.watches)-1] = nil
	st.watches = st.watches[:len(st.watches)-1]
	delete(st.byID, w.id)
	st.passedCount = 0 // the order has changed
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
	if !st.closed {
		h.unsent += o.Bytes
	}
	st.full = st.full || st.unsent >= h.cfg.StreamBytes
	h.effects.Out = append(h.effects.Out, o)
}

// Sent releases the queue space of responses that are on their way to the client.
func (h *Hub) Sent(id StreamID, bytes int) {
	st := h.streams[id]
	if st == nil {
		return
	}
	st.unsent -= bytes
	assert.Debug(st.unsent >= 0, "a stream has sent more bytes than the hub has queued")
	h.reopen(st)
	h.freeQueueBytes(bytes)
}

// Starved reports whether streams are paused because the queues of all streams are too long. The owner of the hub
// should then close the streams whose clients have stopped reading.
func (h *Hub) Starved() bool { return len(h.starved) > 0 }

// reopen continues a full stream, if it has room again.
func (h *Hub) reopen(st *stream) {
	if st.full && !st.starved && !st.closed && st.unsent <= h.cfg.StreamBytes/2 {
		st.full = false
		h.continueLarge(st)
		h.resume(st)
	}
}

// pauseIfHubFull marks a stream as full, if the hub has no room for a further response of the given size.
func (h *Hub) pauseIfHubFull(st *stream, bytes int) {
	if h.unsent >= h.cfg.QueuedBytes && st.unsent+bytes > watchReducedBytes && !st.full && st.owner == nil {
		st.full, st.starved = true, true
		h.starved = append(h.starved, st)
	}
}

// freeQueueBytes releases queue space of the hub.
func (h *Hub) freeQueueBytes(bytes int) {
	h.unsent -= bytes
	if h.unsent > h.cfg.QueuedBytes/4*3 {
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
	h.eventsExamined = 0
	for n := 0; len(h.ready) > 0 && n < maxWatchesPerStep && h.eventsExamined < maxEventsPerStep; {
		st := h.ready[0]
		h.ready = base.DropFirst(h.ready, 1)
		st.ready = false
		if st.closed || st.full {
			continue
		}
		h.continueLarge(st)
		if st.owner != nil {
			continue
		}
		n += h.resumeParked(st)
		if !st.full {
			h.resume(st)
		}
	}
}

// resumeParked resumes the first parked watch of a stream, together with the following watches that have the same span
// and next revision. These watches share a cursor again. If the stream fills up, those that are parked again keep their
// place at the front of the queue. It returns the number of watches examined.
func (h *Hub) resumeParked(st *stream) (n int) {
	list, group := st.parked, h.group[:0]
	var watched span
	for ; n < len(list) && n < maxResumeGroup; n++ {
		p := &list[n]
		if p.watch.flags&ended != 0 {
			continue
		}
		if len(group) > 0 && (p.watch.next != group[0].next || p.span != watched) {
			break
		}
		watched = p.span
		group = append(group, p.watch)
		p.watch.flags &^= parked
	}
	st.parked = h.parked[:0]
	if len(group) > 0 {
		h.assignCursor(watched, group...)
	}
	left := n - len(st.parked) // st.parked now has only the watches of group that were parked again
	copy(list[left:n], st.parked)
	h.parked, h.group = base.Emptied(st.parked), base.Emptied(group)
	st.parked = base.DropFirst(list, left)
	return n
}

// park takes a watch from its cursor. It resumes at next once its stream has room.
func (h *Hub) park(w *watch, next base.Revision) {
	w.stream.parked = append(w.stream.parked, parkedWatch{w, w.cursor.span})
	w.cursor.remove(w)
	w.next = max(w.next, next)
	w.flags |= parked
}

// parkedWatch is a parked watch and its span. Other watches get their span from their cursor.
type parkedWatch struct {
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
			b = nil
			if later >= 0 {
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

// sendBatches sends batches to a watch. If the stream has no room for a batch, it parks the watch at that batch and
// returns false. It also parks the watch while other watches of the stream are parked, because they come first, and
// because sending more events at once later is cheaper. A watch that is catching up by pulls is exempt from that rule.
// Parking would discard its page, so two such watches could take turns pulling the same pages forever.
func (h *Hub) sendBatches(w *watch, batches []batch, prev bool, next base.Revision) bool {
	for i, b := range batches {
		h.pauseIfHubFull(w.stream, b.bytes)
		mustQueue := len(w.stream.parked) > 0 && w.cursor.detached == 0
		if st := w.stream; st.owner != w && (st.full || mustQueue || st.owner != nil) {
			h.park(w, b.first)
			return false
		}
		assert.Debug(b.first >= w.next, "a watch gets an event twice, or from before its start")
		assert.Debug(w.flags&(created|ended) == created, "a watch gets events before it is created, or after its end")
		o := Out{Kind: Events, Watch: w.id, Revision: b.last, Events: b.events, Prev: prev, Bytes: b.bytes}
		w.next = b.last + 1
		if i == len(batches)-1 {
			o.Revision = max(o.Revision, next-1)
		}
		w.flags = w.flags&^fragmentPending | sentSinceTick
		h.sendFragments(w, o)
		h.releaseStream(w)
	}
	if w.flags&fragmentPending != 0 && next > w.next { // end a fragmented revision with an empty response
		w.flags &^= fragmentPending
		h.sendFragments(w, Out{Kind: Events, Watch: w.id, Revision: next - 1, Prev: prev})
	}
	h.releaseStream(w)
	w.next = max(w.next, next)
	return true
}

// sendFragments sends a response, in fragments if it is too large and the watch accepts them.
func (h *Hub) sendFragments(w *watch, o Out) {
	if w.flags&fragment != 0 {
		for o.Bytes > h.cfg.ResponseBytes && len(o.Events) > 1 {
			piece, n := o, 0
			piece.Bytes, piece.Fragment = 0, true
			for n < len(o.Events)-1 && (n == 0 || piece.Bytes+wireSize(o.Events[n], o.Prev) <= h.cfg.ResponseBytes) {
				piece.Bytes += wireSize(o.Events[n], o.Prev)
				n++
			}
			piece.Events, o.Events = o.Events[:n:n], o.Events[n:]
			o.Bytes -= piece.Bytes
			h.respond(w, piece)
		}
	}
	h.respond(w, o)
}

// wireSize returns the size of an event in a response, in bytes.
func wireSize(e *Event, prev bool) int {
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

// batches splits the events that pass a filter into responses. A response ends after the revision with which it reaches
// maxBytes.
func batches(events []*Event, filter flags, prev bool, maxBytes int) []batch {
	events = filtered(events, filter)
	var out []batch
	for from, n := 0, 0; n < len(events); from = n {
		b := batch{first: events[n].Revision}
		for n < len(events) && b.bytes < maxBytes {
			for b.last = events[n].Revision; n < len(events) && events[n].Revision == b.last; n++ {
				b.bytes += wireSize(events[n], prev)
			}
		}
		assert.Debug(n == len(events) || events[n].Revision > b.last, "events are delivered out of order")
		b.events = events[from:n:n]
		out = append(out, b)
	}
	return out
}
