package watchhub

import (
	"testing"
	"time"
)

// TestLargeRevisionIsSentInParts: a revision larger than a page is sent in parts to a watch that accepts fragments,
// each when the client has read the previous ones. Any other watch is canceled, so that its client reads the keys
// again.
func TestLargeRevisionIsSentInParts(t *testing.T) {
	for name, fragment := range map[string]bool{"fragments": true, "whole": false} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			w.hub.cfg.StreamBytes, w.twin.cfg.StreamBytes = 100, 100
			r := w.ranges[0]
			w.clock = 120
			if at := w.write(r, 60, "-a", "-b", "-c", "-d", "-e"); !w.large(at, false) {
				t.Fatalf("got revision %d", at)
			}
			w.clock++
			w.write(r, 60, "f")
			c := w.open(1)
			w.create(c, 1, Spec{From: 120, Fragment: fragment})
			most := 0
			for range 20 {
				w.step(0)
				for i := 0; i < len(w.asks); {
					if !w.serve(i, func(a Request) server { return w.latest(a.Start) }, 100) {
						i++
					}
				}
				unsent := 0
				for _, n := range c.unsent {
					unsent += n
				}
				most = max(most, unsent)
				w.read(c, 1)
			}
			x := c.watches[1]
			switch {
			case fragment && (x.ended || x.open || x.got != 6):
				t.Errorf("got %d events; watch %+v", x.got, x)
			case !fragment && (!x.ended || x.got != 0):
				t.Errorf("got %d events; watch %+v", x.got, x)
			case fragment && (w.parts < 4 || most > 300):
				t.Errorf("got %d parts, with up to %d bytes queued for the client", w.parts, most)
			}
		})
	}
}

// midRevision returns a client with watches 1 and 2 on a large revision, and watch 3 on the key z. One of the first two
// has got a part of the revision.
func midRevision(t *testing.T) (w *world, c *client, first int64) {
	w = newWorld(t)
	w.hub.cfg.StreamBytes, w.twin.cfg.StreamBytes = 500, 500
	w.place(w.ranges[0].id, 0)
	w.clock = 120
	w.write(w.ranges[0], 200, "-a", "-b", "-c", "-d", "-e", "-f", "-g", "-h")
	w.apply(w.ranges[0].id, 1)
	c = w.open(1)
	w.create(c, 1, Spec{End: []byte("y"), From: 120, Fragment: true})
	w.create(c, 2, Spec{End: []byte("x"), From: 120, Fragment: true})
	w.create(c, 3, Spec{Start: []byte("z"), Progress: true})
	for range 20 {
		w.round(c, 0)
		for id := int64(1); id <= 2; id++ {
			if x := c.watches[id]; x != nil && x.open {
				return w, c, id
			}
		}
	}
	t.Fatal("no watch got a fragment")
	return nil, nil, 0
}

// round answers the requests that need not wait, lets a client read some responses, and steps the hubs.
func (w *world) round(c *client, reads int) {
	for i := 0; i < len(w.asks); {
		if !w.serve(i, func(a Request) server { return w.latest(a.Start) }, 100) {
			i++
		}
	}
	w.read(c, reads)
	w.step(time.Second)
}

// TestFragmentsAreConsecutive: all other responses of a stream wait for the last fragment of a large revision, or for
// the end of its watch. client.take checks the order.
func TestFragmentsAreConsecutive(t *testing.T) {
	for name, cancel := range map[string]bool{"complete": false, "canceled": true} {
		t.Run(name, func(t *testing.T) {
			w, c, first := midRevision(t)
			r := w.ranges[0]
			w.write(r, 10, "z")
			w.apply(r.id, len(r.states)-1)
			w.create(c, 4, Spec{Start: []byte("z"), From: 121})
			w.create(c, 4, Spec{})
			w.create(c, 5, Spec{Start: []byte("z")})
			w.cancel(c, 5)
			w.both(func(h *Hub) { h.Progress(c.id) })
			want := map[int64]int{1: 8, 2: 8, 3: 1, 4: 1}
			w.round(c, 1)
			if cancel {
				w.cancel(c, first)
				want[first] = 0
			}
			for range 50 {
				w.round(c, 1)
			}
			for id, n := range want {
				if x := c.watches[id]; x.got != n || x.ended != (n == 0) {
					t.Errorf("w%d: got %d events, want %d; watch %+v", id, x.got, n, x)
				}
			}
			if !c.watches[5].ended || c.refused != 1 || c.progressCount != 1 {
				t.Errorf("got w5 ended %v, %d refusals and %d progress notifications, want true, 1 and 1",
					c.watches[5].ended, c.refused, c.progressCount)
			}
		})
	}
}

// TestDeferredResponsesAreBounded: a client that stops reading within a large revision and continues to create watches
// loses the watch of that revision.
func TestDeferredResponsesAreBounded(t *testing.T) {
	w, c, first := midRevision(t)
	const n = 20
	for range n {
		w.create(c, 3, Spec{})
	}
	w.step(0)
	if !c.watches[first].ended || c.refused != n {
		t.Errorf("got ended %v and %d refusals, want true and %d", c.watches[first].ended, c.refused, n)
	}
}
