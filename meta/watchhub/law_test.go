package watchhub

import (
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/internal/base"
)

// TestWatchesReceiveEveryEventOnce: ranges split, merge and are compacted, replicas lag, pulls fail, and clients are
// slow. Each watch must receive every event in its span from its start revision on, in order, once, and never a part of
// a revision. Progress notifications must be correct. After the faults, each watch has received everything, each
// progress request was answered, and only requests that wait for new events are left.
func TestWatchesReceiveEveryEventOnce(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newWorld(t)
		w.log = t.Logf
		l := &law{t: t, world: w, sizes: []int{10, 1000}}
		if rapid.Bool().Draw(t, "large") {
			l.sizes = []int{10, 100 << 10, 400 << 10}
		}
		for range rapid.IntRange(0, 3).Draw(t, "splits") {
			l.split()
		}
		for range rapid.IntRange(1, 120).Draw(t, "moves") {
			l.move()
		}
		if rapid.IntRange(0, 9).Draw(t, "dropped") == 0 {
			l.drop()
		} else {
			l.settle()
		}
	})
}

type law struct {
	t      *rapid.T
	world  *world
	sizes  []int
	stream StreamID
}

func (l *law) n(lo, hi int, what string) int { return rapid.IntRange(lo, hi).Draw(l.t, what) }

func (l *law) key(what string) string {
	return string(rune('a'+l.n(0, 7, what))) + []string{"", "1", "2"}[l.n(0, 2, "tail")]
}

// some draws an element of a list.
func some[T any](l *law, list []T, what string) (x T, ok bool) {
	if len(list) == 0 {
		return x, false
	}
	return list[l.n(0, len(list)-1, what)], true
}

func (l *law) live() (out []*rangeLog) {
	for _, r := range l.world.ranges {
		if !r.gone {
			out = append(out, r)
		}
	}
	return out
}

// localRanges returns the ids of the ranges with a local replica, in order.
func (l *law) localRanges() (out []base.RangeID) {
	for _, r := range l.world.ranges {
		if l.world.local[r.id] != nil {
			out = append(out, r.id)
		}
	}
	return out
}

func (l *law) clients() (out []*client) {
	for id := range l.stream {
		if c := l.world.clients[id+1]; c != nil {
			out = append(out, c)
		}
	}
	return out
}

func (l *law) move() {
	w := l.world
	if l.n(0, 2, "clock") == 0 {
		w.clock += base.Revision(l.n(1, 5, "ticks"))
	}
	switch l.n(0, 27, "move") {
	case 0, 1, 2, 3, 4, 5:
		r, _ := some(l, l.live(), "range")
		l.write(r)
	case 6:
		r, _ := some(l, l.live(), "range")
		to := w.clock
		if l.n(0, 3, "ahead") == 0 { // by a node whose clock is ahead: no other range reaches this revision by itself
			to += 1_000_000
		}
		w.log("r%d is bumped to %d", r.id, to)
		w.raise(r, to)
	case 7:
		l.split()
	case 8:
		r, _ := some(l, l.live(), "range")
		right := w.merge(r)
		w.log("r%d subsumes %v", r.id, right != nil)
		if right != nil && w.local[right.id] != nil {
			w.remove(right.id)
		}
	case 9:
		r, _ := some(l, l.live(), "range")
		mark := base.Revision(l.n(int(r.last().compacted), int(r.last().rev), "mark"))
		w.log("r%d is compacted at %d", r.id, mark)
		r.entry(func(s *state) { s.compacted = mark })
	case 10, 11, 12:
		if id, ok := some(l, l.localRanges(), "replica"); ok {
			l.behind(id, w.apply)
		}
	case 13:
		if id, ok := some(l, l.localRanges(), "replica"); ok {
			l.behind(id, w.snapshot)
		}
	case 14:
		if id, ok := some(l, l.localRanges(), "replica"); ok && l.n(0, 2, "really") == 0 {
			w.remove(id)
		}
	case 15:
		if r, _ := some(l, l.live(), "range"); w.local[r.id] == nil {
			w.place(r.id, l.n(0, len(r.states)-1, "at"))
		}
	case 16, 17:
		l.create()
	case 18:
		if c, ok := some(l, l.clients(), "client"); ok {
			id := int64(l.n(1, 4, "watch"))
			w.log("s%d cancels w%d", c.id, id)
			w.cancel(c, id)
		}
	case 19:
		if c, ok := some(l, l.clients(), "client"); ok {
			w.both(func(h *Hub) { h.Progress(c.id) })
		}
	case 20, 21:
		if c, ok := some(l, l.clients(), "client"); ok {
			w.read(c, l.n(1, 10, "read"))
		}
	case 22:
		if c, ok := some(l, l.clients(), "client"); ok && l.n(0, 5, "close") == 0 {
			w.step(0)
			w.both(func(h *Hub) { h.CloseStream(c.id) })
			delete(w.clients, c.id)
		}
	default:
		l.answers()
	}
	if l.n(0, 1, "step") == 0 {
		w.step(time.Duration(l.n(0, 300, "ms")) * time.Millisecond)
	}
}

func (l *law) write(r *rangeLog) {
	var keys []string
	for range l.n(1, 3, "keys") {
		k := l.key("key")
		if within(r.last().desc, []byte(k)) && !slices.Contains(keys, k) && !slices.Contains(keys, "-"+k) {
			if l.n(0, 3, "delete") == 0 {
				k = "-" + k
			}
			keys = append(keys, k)
		}
	}
	if len(keys) > 0 {
		size, _ := some(l, l.sizes, "size")
		l.world.log("r%d writes %q", r.id, keys)
		l.world.write(r, size, keys...)
	}
}

func (l *law) split() {
	r, _ := some(l, l.live(), "range")
	if at := l.key("at"); within(r.last().desc, []byte(at)) && at != string(r.last().desc.Start) {
		l.world.log("r%d is split at %q", r.id, at)
		l.world.split(r, at)
	}
}

// behind lets a replica that lags apply more entries.
func (l *law) behind(id base.RangeID, how func(base.RangeID, int)) {
	at, last := l.world.local[id].stateIndex, len(l.world.byID(id).states)-1
	if at < last {
		to := l.n(at+1, last, "to")
		l.world.log("r%d applies %d to %d", id, at, to)
		how(id, to)
	}
}

func (l *law) create() {
	clients := l.clients()
	if len(clients) < 3 && l.n(0, 1, "open") == 0 || len(clients) == 0 {
		l.stream++
		clients = append(clients, l.world.open(l.stream))
	}
	c, _ := some(l, clients, "client")
	spec := Spec{
		Start:    []byte(l.key("start")),
		PrevKV:   l.n(0, 2, "prev") == 0,
		NoPut:    l.n(0, 5, "noput") == 0,
		NoDelete: l.n(0, 5, "nodelete") == 0,
		Fragment: l.n(0, 2, "fragment") == 0,
		Progress: l.n(0, 2, "progress") == 0,
	}
	switch l.n(0, 3, "span") {
	case 0:
		spec.Start = nil
	case 1:
		spec.End = []byte(l.key("end"))
	default:
		spec.End = append(slices.Clone(spec.Start), 0)
	}
	switch l.n(0, 3, "from") {
	case 0:
		spec.From = base.Revision(l.n(90, int(l.world.clock)+20, "revision"))
	case 1:
		spec.From = max(1, l.world.clock-base.Revision(l.n(0, 5, "ago")))
	case 2:
		spec.From = l.world.holder(string(spec.Start)).last().compacted
	}
	l.world.step(0) // the hub learns which of its watches have ended
	id := int64(l.n(1, 4, "watch"))
	if c.taken[id] && slices.ContainsFunc(l.world.hub.streams[c.id].deferred, func(o Out) bool {
		return o.Kind == Canceled && o.Watch == id
	}) {
		return // the client does not know yet that the ID is free, and would expect a refusal
	}
	l.world.create(c, id, spec)
}

// answers answers a request, with a success, an error, or late.
func (l *law) answers() {
	if len(l.world.asks) == 0 {
		return
	}
	i := l.n(0, len(l.world.asks)-1, "ask")
	switch a := l.world.asks[i]; {
	case l.n(0, 4, "lost") == 0:
		l.world.answer(i, Response{Err: base.ErrStopped})
	case a.Kind == Pull && a.Wait && l.n(0, 3, "late") == 0:
		s := l.server(a)
		a.Wait = false
		l.world.answer(i, Response{Page: l.world.page(a, s, l.n(1, 3, "most"))})
	default:
		l.world.serve(i, func(a Request) server { return l.server(a) }, l.n(1, 3, "most"))
	}
}

func (l *law) server(a Request) server {
	s, _ := some(l, l.world.servers(a.Start), "server")
	return s
}

// drop drops the keyspace: each stream must end, without further requests.
func (l *law) drop() {
	w := l.world
	w.log("the keyspace is dropped")
	w.both(func(h *Hub) { h.onKeyspaceDropped(&base.KeyspaceDropped{Keyspace: worldKS}) })
	w.step(0)
	for _, c := range l.clients() {
		if len(c.taken) > 0 || len(c.creates) > 0 {
			l.t.Fatalf("stream %d did not end", c.id)
		}
	}
	w.step(time.Minute)
	if h := w.hub; len(h.sources)+len(h.layout)+len(h.lost)+len(h.queued) > 0 {
		l.t.Fatalf("not everything has ended:\n%s", dump(h))
	}
	for _, a := range w.asks {
		if a.Kind != Close { // requests to close ranges may be pending
			l.t.Fatalf("request after the keyspace was dropped: %+v", a)
		}
	}
	for id, want := range w.wants {
		if want.Events {
			l.t.Fatalf("subscription to %s after the keyspace was dropped", id)
		}
	}
}

// settle runs without faults until nothing is left to do.
func (l *law) settle() {
	w := l.world
	w.log("no more faults")
	for round, calm := 0, 0; calm < 6; round++ {
		calm++
		busy := false
		w.clock++
		for _, id := range l.localRanges() {
			if r := w.byID(id); r.gone {
				w.remove(id)
				busy = true
			} else if last := len(r.states) - 1; w.local[id].stateIndex < last {
				w.apply(id, last)
				busy = true
			}
		}
		for _, c := range l.clients() {
			w.read(c, len(c.unsent))
		}
		for i := 0; i < len(w.asks); {
			latest := func(a Request) server { return w.latest(a.Start) }
			if w.serve(i, latest, 100) {
				busy = true
			} else if a := w.asks[i]; calm == 3 { // its wait has timed out
				a.Wait = false
				w.answer(i, Response{Page: w.page(a, latest(a), 100)})
			} else {
				i++
			}
		}
		eff := w.step(10 * time.Second)
		told := func(o Out) bool { return o.Kind == Progress && o.Watch != -1 } // these repeat forever
		polls := func(a Request) bool { return a.Wait }
		eff.Out, eff.Requests = slices.DeleteFunc(eff.Out, told), slices.DeleteFunc(eff.Requests, polls)
		if busy || len(eff.Out)+len(eff.Requests) > 0 || eff.Wake == w.now {
			calm = 0
		}
		if round == 300 {
			l.t.Fatalf("the hub does not become idle: %+v\n%s", eff, dump(w.hub))
		}
	}
	for _, c := range l.clients() {
		w.read(c, len(c.unsent))
	}
	w.log("idle:\n%s", dump(w.hub))
	for _, c := range l.clients() {
		l.check(c)
	}
}

// future reports whether a client has a watch whose start revision none of its ranges has reached. Its stream gets no
// progress yet.
func (w *world) future(c *client) bool {
	for _, x := range c.watches {
		ahead := x.created && !x.ended
		for _, r := range w.ranges {
			ahead = ahead && (r.gone || !overlaps(r.last().desc, string(x.spec.Start), string(x.spec.End)) ||
				r.last().rev < x.spec.From-1)
		}
		if ahead {
			return true
		}
	}
	return false
}

// check verifies that a client has received everything.
func (l *law) check(c *client) {
	if st := l.world.hub.streams[c.id]; st.full || st.progressPending && !l.world.future(c) ||
		len(st.parked) > 0 || st.unsent != 0 || st.owner != nil {
		l.t.Fatalf("stream %d has read everything, but is full or has unanswered requests: %+v", c.id, st)
	}
	if len(c.creates) > 0 {
		l.t.Fatalf("s%d w%d: the create request was not answered", c.id, c.creates[0].id)
	}
	for id, x := range c.watches {
		switch due := l.world.due(x, x.done+1, 1<<40); {
		case x.ended:
		case x.open:
			l.t.Fatalf("s%d w%d ends within a revision", c.id, id)
		case len(due) > 0:
			l.t.Fatalf("s%d w%d has everything up to %d, but lacks %s@%d",
				c.id, id, x.done, due[0].Key, due[0].Revision)
		}
	}
}
