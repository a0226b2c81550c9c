package watch

import (
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/watchhub"
)

// unbatched returns the number of responses that are followed by a pause of length d.
func unbatched(d time.Duration) int { return int(d / watchSendCost) }

func TestPauseDependsOnResponses(t *testing.T) {
	const (
		start = base.Instant(time.Hour)
		most  = maxPause
		half  = most / 2
	)
	var p pace
	for _, c := range []struct {
		name      string
		at        time.Duration // after start
		unbatched int
		hub       time.Duration // when the hub has to be stepped again; 0: no time
		wake      time.Duration // when the loop has to run again; 0: no time
		open      bool
	}{
		{"no pause after one response", 0, 1, 0, 0, true},
		{"no pause after a few responses", 0, unbatched(minPause) - 1, 0, 0, true},
		{"no pause: the hub is stepped when it is due", 0, 1, half, half, true},
		{"pause after many responses", 0, unbatched(half), 0, half, false},
		{"pause continues after a client request", time.Millisecond, 0, 0, half, false},
		{"pause continues after a response to a client", time.Millisecond, 1, 0, half, false},
		{"hub due during the pause", time.Millisecond, 0, 2 * time.Millisecond, 2 * time.Millisecond, false},
		{"hub due after the pause", time.Millisecond, 0, time.Second, half, false},
		{"pause ends", half, 0, 0, 0, true},
		{"longer pause after more responses", half, unbatched(most), 0, half + most, false},
		{"pause length is limited", half, 1000 * unbatched(most), 0, half + most, false},
		{"long pause ends", half + most, 0, time.Minute, time.Minute, true},
	} {
		hub := base.Instant(0)
		if c.hub > 0 {
			hub = start.Add(c.hub)
		}
		wake, open := p.next(start.Add(c.at), c.unbatched, hub)
		want := base.Instant(0)
		if c.wake > 0 {
			want = start.Add(c.wake)
		}
		if d := wake.Sub(want); d < -watchSendCost || d > 0 || open != c.open { // unbatched rounds down
			t.Errorf("%s: got wake %v after start, open %t; want %v, %t", c.name, wake.Sub(start), open, c.wake, c.open)
		}
	}
}

// Applied events and sent bytes wait for the end of a pause. Client requests do not: the loop then takes all input, in
// order.
func TestMailboxDuringPause(t *testing.T) {
	m := newMailbox()
	r := &fakeRange{more: make(chan struct{})}
	woken := func() bool {
		select {
		case <-m.signal:
			return true
		default:
			return false
		}
	}
	apply := func() {
		a := applied(r.write("k"))
		m.addApplied(&a)
	}
	expectWoken := func(event string, want bool) {
		t.Helper()
		if got := woken(); got != want {
			t.Errorf("%s: loop woken: got %t, want %t", event, got, want)
		}
	}
	apply()
	expectWoken("applied events, while the loop waits", true)
	apply()
	if got := len(m.take().items); got != 1 {
		t.Errorf("got %d items for two consecutive reports, want 1", got)
	}
	expectWoken("all input taken", false)
	apply()
	m.addSent(1, WatchSentBytes)
	expectWoken("applied events and sent bytes, in a pause", false)
	m.replicaRemoved(theRange)
	expectWoken("removed replica, in a pause", true)
	m.do(func(*watchhub.Hub) {})
	expectWoken("client request, in a pause", true)
	mail := m.take()
	if len(mail.items) != 3 || mail.items[0].applied == nil || mail.sent[1] != WatchSentBytes {
		t.Errorf("got mail %+v, want 3 items with the applied events first, and %d sent bytes", mail, WatchSentBytes)
	}
	m.resumeWakeups()
	expectWoken("end of the pause without input", false)
	m.addSent(1, WatchSentBytes-1)
	expectWoken("a few sent bytes", false)
	m.addSent(1, 1)
	expectWoken("many sent bytes", true)
	m.take()
	apply()
	m.resumeWakeups()
	expectWoken("end of the pause with input", true)
}

// Each of many streams gets every event once, in order, also if it opens while events arrive. The loop pauses between
// their responses.
func TestManyStreamsGetAllEvents(t *testing.T) {
	w := start(t)
	const n = 200
	streams := unbatched(minPause) + 1
	w.fakeRange.write("first")
	var sinks []*sink
	for range streams {
		s, to := w.open(t, 1)
		to.events(t, 1)
		defer s.Close()
		sinks = append(sinks, to)
	}
	w.OnEvents(position(2))
	w.settle(t)
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() {
		for range n {
			w.OnEvents(applied(w.fakeRange.write("k")))
		}
	})
	s, late := w.open(t, 1) // while events arrive
	defer s.Close()
	check := func(to *sink, from, n int) {
		t.Helper()
		for i, r := range to.events(t, n) {
			if want := base.Revision(from + i); r != want {
				t.Fatalf("got revision %d, want %d", r, want)
			}
		}
	}
	for _, to := range sinks {
		check(to, 2, n)
	}
	check(late, 1, n+1)
	wg.Wait()

	const rounds = 20
	least := time.Duration(streams) * watchSendCost // minimum pause after each round
	began := time.Now()
	for i := range rounds {
		w.OnEvents(applied(w.fakeRange.write("k")))
		for _, to := range sinks {
			check(to, n+2+i, 1)
		}
	}
	if took := time.Since(began); took < (rounds-1)*least {
		t.Errorf("%d rounds took %v, want at least %v for the pauses", rounds, took, (rounds-1)*least)
	}
	for i, to := range append(sinks, late) {
		for len(to.got) > 0 {
			if o := <-to.got; i < len(sinks) || o.Kind != watchhub.Events {
				t.Fatalf("got further response %+v, want none", o)
			}
		}
	}
}
