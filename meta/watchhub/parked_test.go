package watchhub

import (
	"testing"

	"github.com/cairndb/cairn/internal/base"
)

// crowdedHub is a hub with one stream that has many watches on one key, too many to send them an event at once.
type crowdedHub struct {
	t         *testing.T
	hub       *Hub
	next      base.Revision
	got       map[int64][]base.Revision
	responses map[int64]int // number of responses
	outs      []Out         // unread
}

func newCrowded(t *testing.T, watches int) *crowdedHub {
	c := &crowdedHub{
		t:         t,
		hub:       NewHub(Config{Rand: base.NewRand(1), StreamBytes: 32 << 10}),
		next:      101,
		got:       map[int64][]base.Revision{},
		responses: map[int64]int{},
	}
	c.hub.Open(1)
	for i := range watches {
		c.hub.Create(1, int64(i+1), Spec{Keyspace: worldKS, Start: []byte("k"), End: []byte("k\x00")})
	}
	ask := c.hub.Step(0).Requests[0]
	c.hub.OnResponse(ask.ID, Response{Page: &Page{Range: 10, Start: ask.Start, Next: 101}})
	c.hub.OnApplied(&Applied{Range: 10, Descriptor: descriptor(10, "", "", 1), From: 101, Next: 101})
	c.step()
	c.read()
	if n := len(c.hub.layout[0].parts); n != 1 {
		t.Fatalf("got %d cursors for watches at the same position, want 1", n)
	}
	return c
}

func (c *crowdedHub) write() {
	e := &Event{Key: []byte("k"), Revision: c.next, Wire: make([]byte, 150)}
	c.hub.OnApplied(&Applied{
		Range:      10,
		Descriptor: descriptor(10, "", "", 1),
		From:       c.next,
		Next:       c.next + 1,
		Events:     []*Event{e},
	})
	c.next++
}

// step steps the hub until it waits.
func (c *crowdedHub) step() {
	c.t.Helper()
	for again := true; again; {
		eff := c.hub.Step(1)
		audit(c.t, c.hub)
		c.outs = append(c.outs, eff.Out...)
		again = eff.Wake == 1
	}
}

// read reads all queued responses.
func (c *crowdedHub) read() {
	for _, o := range c.outs {
		for _, e := range o.Events {
			c.got[o.Watch] = append(c.got[o.Watch], e.Revision)
		}
		if o.Kind == Events {
			c.responses[o.Watch]++
		}
		c.hub.Sent(1, o.Bytes)
	}
	c.outs = nil
}

// TestParkedWatchesShareEvents: watches of a stream that were parked at the same position continue with the same slices
// of events, which are encoded once for many of them. Each watch gets every event once and in order.
func TestParkedWatchesShareEvents(t *testing.T) {
	const watches, writes = 1000, 40
	c := newCrowded(t, watches)
	responses, lists := 0, map[**Event]bool{}
	for n := 0; ; n++ {
		if n < writes {
			c.write()
		}
		c.step()
		if n >= writes && len(c.outs) == 0 {
			break
		}
		for _, o := range c.outs {
			responses++
			lists[&o.Events[0]] = true
		}
		c.read()
	}
	for id := range int64(watches) {
		got := c.got[id+1]
		for i, r := range got {
			if r != base.Revision(101+i) {
				t.Fatalf("w%d: got events %v", id+1, got)
			}
		}
		if len(got) != writes {
			t.Fatalf("w%d: got %d events, want %d", id+1, len(got), writes)
		}
	}
	if made := len(lists); responses < watches || made*5 > responses {
		t.Errorf("%d responses have %d different lists of events, want fewer", responses, made)
	}
}

// TestParkedWatchesContinueInOrder: watches that were parked again for lack of space continue before those that were
// parked after them. Here, the watches that got the first event at once are parked behind the others at the second
// event, and must not get it before all have the first one.
func TestParkedWatchesContinueInOrder(t *testing.T) {
	const watches = 1000
	c := newCrowded(t, watches)
	c.write()
	c.step()
	c.write()
	for last := -1; len(c.got) < watches; {
		c.step()
		c.read()
		if len(c.got) == last {
			t.Fatalf("only %d of %d watches got an event", last, watches)
		}
		last = len(c.got)
		for id, took := range c.responses {
			if took > 1 && last < watches {
				t.Fatalf("w%d got a second response when %d of %d watches had one", id, last, watches)
			}
		}
	}
}

// TestParkedWatchesAreNotStarved: while a client reads more slowly than events arrive, parked watches get their turn.
func TestParkedWatchesAreNotStarved(t *testing.T) {
	const watches, most = 1000, 100
	c := newCrowded(t, watches)
	for n := 0; len(c.got) < watches; n++ {
		if n == most {
			t.Fatalf("%d of %d watches got an event while %d events were written and read", len(c.got), watches, n)
		}
		c.write()
		c.step()
		c.read()
	}
}

// TestPulledEventsAreSentWhileOtherWatchesAreParked: parking a watch discards the page that it has pulled. Watches that
// were parked behind each other for that reason could pull the same pages forever.
func TestPulledEventsAreSentWhileOtherWatchesAreParked(t *testing.T) {
	const watches, late = 1000, 2000
	c := newCrowded(t, watches)
	c.hub.Create(1, late, Spec{Keyspace: worldKS, Start: []byte("a"), End: []byte("a\x00"), From: 50})
	pull := c.hub.Step(1).Requests[0]
	c.write()
	c.step()
	c.read() // the stream has room again, but its watches stay parked until the next step
	old := &Event{Key: []byte("a"), Revision: 60, Wire: make([]byte, 150)}
	c.hub.OnResponse(pull.ID, Response{Page: &Page{
		Range:  10,
		Start:  pull.Start,
		End:    pull.End,
		Events: []*Event{old},
		Next:   c.next,
	}})
	c.step()
	c.read()
	if got := c.got[late]; len(got) != 1 {
		t.Errorf("got the events %v from the pulled page, want one", got)
	}
}
