package watchhub

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// client reads a stream, and compares each response with the writes: events must be ordered, unique and atomic, none
// may be missing up to a reported progress, and each end must have a reason.
type client struct {
	id               StreamID
	watches          map[int64]*clientWatch
	creates          []createRequest // unanswered creates, in order
	taken            map[int64]bool  // ids of requested watches that must not end
	unsent           []int           // sizes of the responses that it has not read
	progressCount    int             // number of progress responses for all watches
	progressRevision base.Revision   // revision of the last one
	refused          int
}

// createRequest is a create request. watch is nil if the request must be rejected.
type createRequest struct {
	id    int64
	watch *clientWatch
}

type clientWatch struct {
	spec         Spec
	created      bool
	ended        bool
	cancelled    bool          // by the client
	open         bool          // the last response was a fragment
	done         base.Revision // all events up to here were received
	lastRevision base.Revision // highest revision of a response
	got          int
	pending      []*Event         // fragments
	compacted    map[*version]int // at the create request: the versions known to be compacted, and their reads
}

func (c *client) take(w *world, o Out) {
	w.t.Helper()
	c.unsent = append(c.unsent, o.Bytes)
	x := c.watches[o.Watch]
	fail := func(format string, args ...any) {
		w.t.Helper()
		w.log("%s", dump(w.hub))
		w.t.Fatalf("%s: %s", show(o), fmt.Sprintf(format, args...))
	}
	for id, x := range c.watches { // etcd's Go client has one buffer for the fragments of a stream
		if x.open && !x.ended && id != o.Watch {
			fail("response between the fragments of w%d", id)
		}
	}
	if o.Kind == Created || o.Kind == Canceled && o.Watch == -1 {
		if len(c.creates) == 0 {
			fail("no watch was requested")
		}
		next := c.creates[0]
		c.creates = c.creates[1:]
		if (next.watch == nil) != (o.Kind == Canceled) || next.watch != nil && next.id != o.Watch {
			fail("w%d was requested before", next.id)
		}
		if next.watch != nil {
			x = next.watch
			c.watches[o.Watch] = x
		}
	}
	switch {
	case o.Kind == Canceled && o.Watch == -1:
		c.refused++
		return
	case o.Kind == Progress && o.Watch == -1:
		c.progressCount++
		if o.Revision < c.progressRevision {
			fail("progress decreases from %d", c.progressRevision)
		}
		c.progressRevision = o.Revision
		for id, x := range c.watches {
			if x.created && !x.ended {
				w.progress(x, o.Revision, func(format string, args ...any) {
					fail("w%d: "+format, append([]any{id}, args...)...)
				})
			}
		}
		return
	case x == nil || x.ended:
		fail("unknown watch")
	case o.Kind == Created:
		if x.created {
			fail("watch was created before")
		}
		x.created, x.lastRevision = true, o.Revision
		x.done = x.spec.From - 1
		if x.spec.From == 0 {
			x.done = o.Revision
			for _, r := range w.ranges {
				if s := r.last(); !r.gone && overlaps(s.desc, string(x.spec.Start), string(x.spec.End)) &&
					s.rev < o.Revision {
					fail("r%d is at %d: events from now on would be missed", r.id, s.rev)
				}
			}
		}
	case !x.created:
		fail("watch was not created")
	case x.open && o.Kind != Events && o.Kind != Canceled:
		fail("created within a revision")
	case o.Kind == Events:
		w.events(x, o, fail)
	case o.Kind == Progress:
		w.progress(x, o.Revision, fail)
	case o.Kind == Canceled:
		x.checkRevision(o.Revision, fail)
		x.ended = true
		if !x.cancelled {
			delete(c.taken, o.Watch)
		}
		if o.Compacted > 0 && o.Compacted <= x.done+1 {
			fail("all events up to %d were received", x.done)
		}
		if o.Reason == reasonLarge {
			if !w.large(o.Compacted-1, true) {
				fail("the previous revision is not large")
			}
		} else if o.Compacted > 0 {
			w.compactedThere(x, o.Compacted, fail)
		}
	}
}

// compactedThere verifies that a range of the watch was compacted at the reported revision.
func (w *world) compactedThere(x *clientWatch, at base.Revision, fail func(string, ...any)) {
	for _, r := range w.ranges {
		for _, s := range r.states {
			if s.compacted >= at && overlaps(s.desc, string(x.spec.Start), string(x.spec.End)) {
				return
			}
		}
	}
	fail("no range is compacted at this revision")
}

// due returns the versions that a watch must receive between two revisions.
func (w *world) due(x *clientWatch, from, to base.Revision) (out []*version) {
	for _, v := range w.history(string(x.spec.Start), string(x.spec.End), from, to) {
		if !(v.Delete && x.spec.NoDelete || !v.Delete && x.spec.NoPut) {
			out = append(out, v)
		}
	}
	return out
}

func (w *world) events(x *clientWatch, o Out, fail func(string, ...any)) {
	if len(o.Events) == 0 && (o.Fragment || !x.open) {
		fail("empty response")
	}
	x.checkRevision(o.Revision, fail)
	x.pending, x.open = append(x.pending, o.Events...), o.Fragment
	last := x.pending[len(x.pending)-1].Revision // the last piece may be empty
	if o.Revision < last {
		fail("the header's revision is lower than that of the event at %d", last)
	}
	if o.Fragment && !x.spec.Fragment {
		fail("fragment for a watch that does not accept them")
	}
	if o.Prev != x.spec.PrevKV {
		fail("previous version sent or omitted against the request")
	}
	if o.Fragment {
		return
	}
	due := w.due(x, x.done+1, last)
	if len(due) != len(x.pending) {
		all := ""
		for _, v := range due {
			all += fmt.Sprintf(" %s@%d", v.Key, v.Revision)
		}
		fail("missing events after %d: %s", x.done, all)
	}
	ranges := 0
	for _, r := range w.ranges {
		if slices.ContainsFunc(r.states, func(s state) bool {
			return overlaps(s.desc, string(x.spec.Start), string(x.spec.End))
		}) {
			ranges++
		}
	}
	if ranges > 1 { // a split in between hides the order of writes within a revision
		byKey := func(a, b *Event) int {
			return cmp.Or(cmp.Compare(a.Revision, b.Revision), bytes.Compare(a.Key, b.Key))
		}
		slices.SortFunc(due, func(a, b *version) int { return byKey(&a.Event, &b.Event) })
		if !slices.IsSortedFunc(x.pending, func(a, b *Event) int { return cmp.Compare(a.Revision, b.Revision) }) {
			fail("events out of order")
		}
		x.pending = slices.Clone(x.pending)
		slices.SortFunc(x.pending, byKey)
	}
	for i, e := range x.pending {
		v := due[i]
		if string(e.Key) != string(v.Key) || e.Revision != v.Revision || e.Delete != v.Delete {
			fail("got event %s@%d, want %s@%d", e.Key, e.Revision, v.Key, v.Revision)
		}
		if x.spec.PrevKV && !v.first && e.WithPrev == nil && !w.compactedOnce(e) {
			fail("%s@%d lacks the previous version", e.Key, e.Revision)
		}
		// A lagging replica may still have the previous version, but the hub must not take it from its cache.
		if reads, ok := x.compacted[v]; ok && reads == v.reads && e.WithPrev != nil && o.Prev {
			fail("%s@%d has a previous version that was compacted before the watch was created", e.Key, e.Revision)
		}
	}
	x.got += len(x.pending)
	x.pending, x.done = nil, max(x.done, last)
}

// compactedOnce reports whether the previous version of an event was ever compacted.
func (w *world) compactedOnce(e *Event) bool {
	return slices.ContainsFunc(w.ranges, func(r *rangeLog) bool {
		return slices.ContainsFunc(r.states, func(s state) bool {
			return within(s.desc, e.Key) && e.Revision <= s.compacted
		})
	})
}

// checkRevision verifies that the revisions of a watch's responses never decrease.
func (x *clientWatch) checkRevision(r base.Revision, fail func(string, ...any)) {
	if r < x.lastRevision {
		fail("the revision decreases from %d", x.lastRevision)
	}
	x.lastRevision = r
}

// progress verifies a progress notification. It must not be below the received events, nor more than one below the
// start revision. No event up to it may be missing, and later events must have higher revisions.
func (w *world) progress(x *clientWatch, r base.Revision, fail func(string, ...any)) {
	x.checkRevision(r, fail)
	switch {
	case r < x.done:
		fail("progress is below %d", x.done)
	case r == x.done:
		return
	}
	if due := w.due(x, x.done+1, r); len(due) > 0 {
		fail("event %s@%d is missing", due[0].Key, due[0].Revision)
	}
	for _, l := range w.ranges {
		if s := l.last(); !l.gone && overlaps(s.desc, string(x.spec.Start), string(x.spec.End)) && s.rev < r {
			fail("r%d is only at %d", l.id, s.rev)
		}
	}
	x.done = r
}

// create creates a watch for a client. Without an id, the hub chooses the lowest unused one, as in etcd.
func (w *world) create(c *client, id int64, spec Spec) {
	spec.Keyspace = worldKS
	w.log("s%d creates w%d [%q, %q) from %d prev %v noput %v nodelete %v",
		c.id, id, spec.Start, spec.End, spec.From, spec.PrevKV, spec.NoPut, spec.NoDelete)
	a := createRequest{id: id}
	if id == 0 {
		for c.taken[a.id] {
			a.id++
		}
	}
	if !c.taken[a.id] && before(string(spec.Start), string(spec.End)) && spec.From >= 0 {
		a.watch = &clientWatch{spec: spec, compacted: map[*version]int{}}
		for _, v := range w.written {
			if w.isKnownCompacted(v) {
				a.watch.compacted[v] = v.reads
			}
		}
		c.taken[a.id] = true
	}
	c.creates = append(c.creates, a)
	w.both(func(h *Hub) { h.Create(c.id, id, spec) })
}

// cancel cancels a watch of a client, whether or not it was created yet.
func (w *world) cancel(c *client, id int64) {
	delete(c.taken, id)
	for _, a := range c.creates {
		if a.id == id && a.watch != nil {
			a.watch.cancelled = true
		}
	}
	if x := c.watches[id]; x != nil {
		x.cancelled = true
	}
	w.both(func(h *Hub) { h.Cancel(c.id, id) })
}

func (w *world) open(id StreamID) *client {
	w.both(func(h *Hub) { h.Open(id) })
	w.clients[id] = &client{id: id, watches: map[int64]*clientWatch{}, taken: map[int64]bool{}}
	return w.clients[id]
}

// read lets a client read a number of responses.
func (w *world) read(c *client, n int) {
	for ; n > 0 && len(c.unsent) > 0; n-- {
		w.both(func(h *Hub) { h.Sent(c.id, c.unsent[0]) })
		c.unsent = c.unsent[1:]
	}
}
