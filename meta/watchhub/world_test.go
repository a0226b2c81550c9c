package watchhub

import (
	"bytes"
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// world simulates a keyspace for a hub: the logs of its ranges, the local replicas, which may lag, and those on other
// nodes. A replica is a position in its range's log, and has all versions of its span up to there. All responses to
// clients are checked.
type world struct {
	t       fataler
	hub     *Hub
	twin    *Hub // gets the same input, and must have the same effects
	now     base.Instant
	clock   base.Revision
	ranges  []*rangeLog // by id, including removed ones
	written []*version  // of all ranges, in the order of the writes
	local   map[base.RangeID]*replica
	wants   map[base.RangeID]Subscription
	asks    []Request
	clients map[StreamID]*client
	nextID  base.RangeID
	big     []byte
	log     func(format string, args ...any)

	marks map[base.RangeID][]mark // the compactions of ranges that the hubs were told about

	closes, nows, pullsAsked, parts int
}

type fataler interface {
	Helper()
	Fatalf(format string, args ...any)
}

// version is a version of a key, with the range that wrote it.
type version struct {
	Event
	first bool // there is no previous version
	reads int  // how often a replica has read it with its previous version
}

// state is the state of a range between two entries of its log.
type state struct {
	desc      *metapb.RangeDescriptor
	rev       base.Revision
	compacted base.Revision
	events    []*version // of the entry before this state
	merged    bool       // the entry merged another range into this one
	right     base.RangeID
}

type rangeLog struct {
	id     base.RangeID
	states []state
	gone   bool
}

func (r *rangeLog) last() *state { return &r.states[len(r.states)-1] }

// replica is a local replica.
type replica struct {
	stateIndex int           // index of its range's state
	reported   base.Revision // revision up to which the hubs have its events
	prev       bool
}

const worldKS base.KeyspaceID = 100

func newWorld(t fataler) *world {
	w := &world{
		t:       t,
		local:   map[base.RangeID]*replica{},
		wants:   map[base.RangeID]Subscription{},
		clients: map[StreamID]*client{},
		nextID:  10,
		clock:   100,
		big:     make([]byte, 1<<20),
		marks:   map[base.RangeID][]mark{},
		log:     func(string, ...any) {},
	}
	w.hub, w.twin = NewHub(worldConfig()), NewHub(worldConfig())
	w.addRange("", "", 100, 0)
	return w
}

func worldConfig() Config { return Config{Rand: base.NewRand(1), ProgressInterval: time.Second} }

func (w *world) addRange(start, end string, rev, compacted base.Revision) *rangeLog {
	r := &rangeLog{id: w.nextID}
	w.nextID++
	r.states = []state{{desc: descriptor(r.id, start, end, 1), rev: rev, compacted: compacted}}
	w.ranges = append(w.ranges, r)
	return r
}

func descriptor(id base.RangeID, start, end string, generation uint64) *metapb.RangeDescriptor {
	return &metapb.RangeDescriptor{
		RangeId:    uint64(id),
		KeyspaceId: uint64(worldKS),
		Start:      []byte(start),
		End:        []byte(end),
		Generation: generation,
	}
}

func within(d *metapb.RangeDescriptor, key []byte) bool {
	return bytes.Compare(key, d.Start) >= 0 && before(key, string(d.End))
}

// holder returns the range that contains a key.
func (w *world) holder(key string) *rangeLog {
	for _, r := range w.ranges {
		if !r.gone && within(r.last().desc, []byte(key)) {
			return r
		}
	}
	return nil
}

func (w *world) byID(id base.RangeID) *rangeLog {
	for _, r := range w.ranges {
		if r.id == id {
			return r
		}
	}
	return nil
}

// both passes the same input to both hubs.
func (w *world) both(f func(*Hub)) {
	f(w.hub)
	f(w.twin)
}

func (r *rangeLog) entry(change func(*state)) {
	s := *r.last()
	s.events, s.merged, s.right = nil, false, 0
	change(&s)
	r.states = append(r.states, s)
}

// write writes keys of one range in a transaction. A key with the prefix "-" is deleted.
func (w *world) write(r *rangeLog, size int, keys ...string) base.Revision {
	r.entry(func(s *state) {
		s.rev = max(s.rev+1, w.clock)
		for _, k := range keys {
			v := &version{Event: Event{Revision: s.rev, Delete: k[0] == '-', Wire: w.big[:size:size]}, first: true}
			v.Key = bytes.TrimPrefix([]byte(k), []byte("-"))
			for _, old := range w.written {
				v.first = v.first && !bytes.Equal(old.Key, v.Key)
			}
			w.written, s.events = append(w.written, v), append(s.events, v)
		}
	})
	return r.last().rev
}

func (w *world) raise(r *rangeLog, to base.Revision) {
	r.entry(func(s *state) { s.rev = max(s.rev, to) })
}

func (w *world) split(r *rangeLog, at string) *rangeLog {
	old := r.last()
	right := w.addRange(at, string(old.desc.End), old.rev, old.compacted)
	r.entry(func(s *state) {
		s.desc = descriptor(r.id, string(s.desc.Start), at, s.desc.Generation+1)
		s.right = right.id
	})
	return right
}

// merge merges a range with its right neighbour, whose local replica then belongs to the merged range.
func (w *world) merge(r *rangeLog) *rangeLog {
	right := w.holder(string(r.last().desc.End))
	if len(r.last().desc.End) == 0 || right == nil {
		return nil
	}
	right.gone = true
	r.entry(func(s *state) {
		s.desc = descriptor(r.id, string(s.desc.Start), string(right.last().desc.End), s.desc.Generation+1)
		s.rev, s.compacted, s.merged = max(s.rev, right.last().rev), max(s.compacted, right.last().compacted), true
	})
	return right
}

// event returns an event for a version, with the previous one if requested and existing.
func (v *version) event(prev bool) *Event {
	if prev {
		v.reads++
	}
	e := v.Event
	if prev && !v.first {
		e.WithPrev = e.Wire
	}
	return &e
}

// place creates a local replica of a range.
func (w *world) place(id base.RangeID, at int) {
	w.local[id] = &replica{stateIndex: at}
	w.reportPosition(id)
}

// reportPosition reports the position of a local replica to the hubs if they have subscribed to it.
func (w *world) reportPosition(id base.RangeID) {
	rep, want := w.local[id], w.wants[id]
	if rep == nil || !want.Events {
		return
	}
	s := &w.byID(id).states[rep.stateIndex]
	rep.reported, rep.prev = s.rev+1, want.Prev
	w.mark(id, s.desc.End, s.compacted)
	w.both(func(h *Hub) {
		h.OnApplied(&Applied{
			Range:      id,
			Descriptor: s.desc,
			From:       s.rev + 1,
			Next:       s.rev + 1,
			Prev:       want.Prev,
			Compacted:  s.compacted,
		})
	})
}

// apply applies the log of a local replica up to a state, in one pass. It also creates the replicas of ranges that
// splits created.
func (w *world) apply(id base.RangeID, to int) {
	rep, r := w.local[id], w.byID(id)
	var events []*Event
	merged := false
	for i := rep.stateIndex + 1; i <= to; i++ {
		for _, v := range r.states[i].events {
			events = append(events, v.event(rep.prev))
		}
		merged = merged || r.states[i].merged
		if right := r.states[i].right; right != 0 && w.local[right] == nil {
			w.place(right, 0)
		}
	}
	rep.stateIndex = to
	s := &r.states[to]
	a := &Applied{
		Range:      id,
		Descriptor: s.desc,
		From:       rep.reported,
		Next:       s.rev + 1,
		Prev:       rep.prev,
		Compacted:  s.compacted,
	}
	if merged {
		a.From = a.Next
	} else {
		a.Events = slices.DeleteFunc(events, func(e *Event) bool { return !within(s.desc, e.Key) })
	}
	rep.reported = a.Next
	if w.wants[id].Events {
		w.mark(id, s.desc.End, s.compacted)
		w.both(func(h *Hub) { h.OnApplied(a) })
	}
}

// mark says that a range is compacted up to an end key. It says nothing about keys that the range subsumes later.
type mark struct {
	end string
	at  base.Revision
}

func (w *world) mark(id base.RangeID, end []byte, at base.Revision) {
	w.marks[id] = append(w.marks[id], mark{string(end), at})
}

// markOf returns the highest compaction revision that a range has reported for a key.
func (w *world) markOf(id base.RangeID, key []byte) (at base.Revision) {
	for _, m := range w.marks[id] {
		if before(key, m.end) {
			at = max(at, m.at)
		}
	}
	return at
}

// isKnownCompacted reports whether each range that could serve a version has told the hubs of its compaction. A replica
// that has not applied a split or a merge yet holds the key in another range, and may still have the earlier versions.
func (w *world) isKnownCompacted(v *version) bool {
	hasVersion := func(s state) bool { return s.rev >= v.Revision && within(s.desc, v.Key) }
	for _, r := range w.ranges {
		if slices.ContainsFunc(r.states, hasVersion) && w.markOf(r.id, v.Key) < v.Revision {
			return false
		}
	}
	return true
}

// snapshot moves the replica to a state without the events in between.
func (w *world) snapshot(id base.RangeID, to int) {
	w.local[id].stateIndex = to
	w.reportPosition(id)
}

func (w *world) remove(id base.RangeID) {
	delete(w.local, id)
	w.both(func(h *Hub) { h.OnReplicaRemoved(id) })
}

// step steps both hubs and handles their effects.
func (w *world) step(d time.Duration) Effects {
	w.t.Helper()
	w.now = w.now.Add(d)
	eff, twin := w.hub.Step(w.now), w.twin.Step(w.now)
	if !reflect.DeepEqual(eff, twin) {
		w.t.Fatalf("two hubs with the same input have different effects\n%+v\n%+v", eff, twin)
	}
	for _, o := range eff.Out {
		w.log("out %s", show(o))
		c := w.clients[o.Stream]
		if c == nil {
			w.t.Fatalf("response for a closed stream: %s", show(o))
		}
		c.take(w, o)
	}
	for _, e := range eff.Ends {
		w.log("stream %d ends: %v", e.Stream, e.Err)
		delete(w.clients, e.Stream)
	}
	w.asks = append(w.asks, eff.Requests...)
	for _, a := range eff.Requests {
		w.log("ask %+v", a)
		w.pullsAsked++
	}
	for _, id := range eff.Cancel {
		if i := slices.IndexFunc(w.asks, func(a Request) bool { return a.ID == id }); i >= 0 {
			w.asks = slices.Delete(w.asks, i, i+1)
		}
	}
	for _, want := range eff.Subscriptions {
		w.log("want %+v", want)
		w.wants[want.Range] = want
		if !want.Events { // the hubs forget a range without watches
			delete(w.marks, want.Range)
		}
		w.reportPosition(want.Range)
	}
	audit(w.t, w.hub)
	return eff
}

// server is a replica that can answer requests for a key.
type server struct {
	log        *rangeLog
	stateIndex int
}

// servers returns the replicas that contain a key according to their own state: the local one if there is one,
// otherwise all possible states of remote ones.
func (w *world) servers(key []byte) (out []server) {
	for _, r := range w.ranges {
		if rep := w.local[r.id]; rep != nil && within(r.states[rep.stateIndex].desc, key) {
			return []server{{r, rep.stateIndex}}
		}
	}
	for _, r := range w.ranges {
		for at := range r.states {
			if within(r.states[at].desc, key) {
				out = append(out, server{r, at})
			}
		}
	}
	return out
}

// latest returns the newest of these replicas.
func (w *world) latest(key []byte) server {
	all := w.servers(key)
	slices.SortStableFunc(all, func(a, b server) int {
		return cmp.Compare(a.log.states[a.stateIndex].desc.Generation, b.log.states[b.stateIndex].desc.Generation)
	})
	if r := w.holder(string(key)); len(all) > 1 {
		return server{r, len(r.states) - 1}
	}
	return all[len(all)-1]
}

// page answers a pull from a replica, with a limited number of revisions. It returns nil if the pull has to wait.
func (w *world) page(a Request, s server, most int) *Page {
	st := &s.log.states[s.stateIndex]
	p := &Page{Range: s.log.id, Start: a.Start, End: a.End, Next: max(a.From, st.rev+1), Compacted: st.compacted}
	whole := true
	if len(st.desc.End) > 0 && (len(a.End) == 0 || bytes.Compare(st.desc.End, a.End) < 0) {
		whole, p.End = false, st.desc.End
	}
	switch {
	case a.From == 0:
		p.Compacted = 0
		return p
	case a.From < st.compacted:
		p.Next = a.From
		return p
	case a.Wait && whole && st.rev < a.From && (a.WakeAbove == 0 || st.rev <= a.WakeAbove) &&
		(a.WakeAtCompaction == 0 || st.compacted < a.WakeAtCompaction):
		return nil
	}
	history := w.history(string(p.Start), string(p.End), a.From, st.rev)
	if part := w.part(a, p, history); part {
		return p
	}
	for _, v := range history[min(int(a.Rest.Sub), len(history)):] {
		if n := len(p.Events); n > 0 && p.Events[n-1].Revision != v.Revision {
			most--
			if most == 0 {
				p.Next = v.Revision
				break
			}
		}
		p.Events = append(p.Events, v.event(a.Prev && v.Revision > st.compacted))
	}
	return p
}

// part limits a page to a part of its first revision, if that is large. The last part may end exactly at the end of the
// revision.
func (w *world) part(a Request, p *Page, history []*version) bool {
	done := int(a.Rest.Sub)
	if done >= len(history) || history[done].Revision != history[0].Revision ||
		!w.large(history[0].Revision, a.AllowPartial) {
		return false
	}
	at, n := history[0].Revision, 0
	for n < len(history) && history[n].Revision == at {
		n++
	}
	if n == 1 || done == n-1 && at%2 == 0 {
		return false
	}
	p.Next, p.Rest, p.Events = at, Rest{Sub: uint32(done + 1)}, []*Event{history[done].event(a.Prev)}
	w.parts++
	return true
}

// large reports whether a revision is larger than a page, or than a merged response.
func (w *world) large(r base.Revision, cut bool) bool { return cut && r%3 == 0 || r%12 == 0 }

// history returns the versions in a span between two revisions, in order.
func (w *world) history(start, end string, from, to base.Revision) (out []*version) {
	for _, v := range w.written {
		if string(v.Key) >= start && before(v.Key, end) && v.Revision >= from && v.Revision <= to {
			out = append(out, v)
		}
	}
	slices.SortStableFunc(out, func(a, b *version) int { return cmp.Compare(a.Revision, b.Revision) })
	return out
}

// answer removes a request and answers it.
func (w *world) answer(i int, a Response) {
	ask := w.asks[i]
	w.log("response %d: %+v", ask.ID, a)
	w.asks = slices.Delete(w.asks, i, i+1)
	if a.Page != nil && ask.WakeAtCompaction != 0 && w.wants[a.Page.Range].Events {
		w.mark(a.Page.Range, a.Page.End, a.Page.Compacted)
	}
	w.both(func(h *Hub) { h.OnResponse(ask.ID, a) })
}

// serve answers a request with the latest state. It returns false if the request has to wait.
func (w *world) serve(i int, from func(Request) server, most int) bool {
	switch a := w.asks[i]; a.Kind {
	case Pull:
		p := w.page(a, from(a), most)
		if p == nil {
			return false
		}
		w.answer(i, Response{Page: p})
	case Close:
		w.closes++
		for _, q := range a.Idle {
			w.raise(w.holder(string(q.Key)), max(w.clock, q.Above))
		}
		w.answer(i, Response{})
	case Now:
		w.nows++
		r := w.clock
		for _, l := range w.ranges {
			r = max(r, l.last().rev)
		}
		for _, l := range w.ranges {
			if !l.gone && overlaps(l.last().desc, string(a.Start), string(a.End)) && l.last().rev < r {
				w.raise(l, r)
			}
		}
		w.answer(i, Response{Revision: r})
	}
	return true
}

func overlaps(d *metapb.RangeDescriptor, start, end string) bool {
	return before(string(d.Start), end) && before(start, string(d.End))
}

func show(o Out) string {
	s := ""
	switch o.Kind {
	case Created:
		s = fmt.Sprintf("s%d w%d created at %d", o.Stream, o.Watch, o.Revision)
	case Events:
		s = fmt.Sprintf("s%d w%d at %d:", o.Stream, o.Watch, o.Revision)
		for _, e := range o.Events {
			s += fmt.Sprintf(" %s@%d", e.Key, e.Revision)
			if e.Delete {
				s += "-"
			}
			if o.Prev && e.WithPrev != nil {
				s += "+prev"
			}
		}
		if o.Fragment {
			s += " …"
		}
	case Progress:
		s = fmt.Sprintf("s%d w%d progress %d", o.Stream, o.Watch, o.Revision)
	case Canceled:
		s = fmt.Sprintf("s%d w%d canceled at %d", o.Stream, o.Watch, o.Revision)
		if o.Compacted > 0 {
			s += fmt.Sprintf(", compacted %d", o.Compacted)
		}
		if o.Reason != "" {
			s += ": " + o.Reason
		}
	}
	return s
}
