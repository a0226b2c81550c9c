package watch

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/watchhub"
)

// fakeRange is the only range of a keyspace, as the router presents it. It has all changes, including those that its
// replica did not report.
type fakeRange struct {
	mu      sync.Mutex
	changes []*watchhub.Event
	more    chan struct{} // closed by the next change
	err     error         // returned by all methods, if set
	failed  chan struct{} // capacity 1: a request failed with err
}

const (
	theRange    = base.RangeID(9)
	theKeyspace = base.KeyspaceDefault
)

var theDescriptor = &metapb.RangeDescriptor{RangeId: uint64(theRange), KeyspaceId: uint64(theKeyspace), Generation: 1}

func (r *fakeRange) write(key string) *watchhub.Event {
	r.mu.Lock()
	defer r.mu.Unlock()
	rev := base.Revision(len(r.changes) + 1)
	e := watchhub.EncodeEvent(&eval.Event{
		Key:    []byte(key),
		Record: eval.Record{Mod: rev, Create: rev, Version: 1, Value: []byte("v")},
	})
	r.changes = append(r.changes, e)
	close(r.more)
	r.more = make(chan struct{})
	return e
}

func (r *fakeRange) Changes(ctx context.Context, req *kvpb.ChangesRequest) (*kvpb.ChangesResponse, error) {
	for {
		r.mu.Lock()
		rev, more, err := int64(len(r.changes)), r.more, r.err
		resp := &kvpb.ChangesResponse{
			Start:    req.Start,
			End:      req.End,
			RangeId:  uint64(theRange),
			Revision: rev,
			Next:     rev + 1,
		}
		for _, e := range r.changes {
			if req.From > 0 && int64(e.Revision) >= req.From && string(e.Key) >= string(req.Start) &&
				(len(req.End) == 0 || string(e.Key) < string(req.End)) {
				resp.Events = append(resp.Events, e.Whole())
			}
		}
		r.mu.Unlock()
		if err != nil {
			select {
			case r.failed <- struct{}{}:
			default:
			}
		}
		if err != nil || req.WaitMicros == 0 || rev >= req.From {
			return resp, err
		}
		select {
		case <-more:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (r *fakeRange) CloseRevisions(context.Context, base.KeyspaceID, []watchhub.IdleSpan) error {
	return r.err
}

func (r *fakeRange) Now(context.Context, base.KeyspaceID, []byte, []byte) (base.Revision, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return base.Revision(len(r.changes)), r.err
}

// setErr sets the error that all methods return.
func (r *fakeRange) setErr(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.err = err
}

// position is the first report of a replica: revisions before next are applied, and come from the store.
func position(next base.Revision) watchhub.Applied {
	return watchhub.Applied{Range: theRange, Descriptor: theDescriptor, From: next, Next: next}
}

// applied is the report of a replica that has just applied events.
func applied(events ...*watchhub.Event) watchhub.Applied {
	return watchhub.Applied{
		Range:      theRange,
		Descriptor: theDescriptor,
		From:       events[0].Revision,
		Next:       events[len(events)-1].Revision + 1,
		Events:     events,
	}
}

// sink records the responses of a stream.
type sink struct {
	got   chan watchhub.Out
	ended chan error
}

func newSink() *sink { return &sink{make(chan watchhub.Out, 1<<16), make(chan error, 1)} }

func (s *sink) Outs(outs []watchhub.Out) {
	for _, o := range outs {
		s.got <- o
	}
}

func (s *sink) End(err error) {
	if len(s.ended) == 0 {
		s.ended <- err
	}
}

func (s *sink) next(t *testing.T) watchhub.Out {
	t.Helper()
	select {
	case o := <-s.got:
		return o
	case <-time.After(10 * time.Second):
		t.Fatal("no response within 10 s")
		return watchhub.Out{}
	}
}

// events receives n events and returns their revisions.
func (s *sink) events(t *testing.T, n int) (revs []base.Revision) {
	t.Helper()
	for len(revs) < n {
		o := s.next(t)
		if o.Kind != watchhub.Events {
			t.Fatalf("got response %+v, want events", o)
		}
		for _, e := range o.Events {
			revs = append(revs, e.Revision)
		}
	}
	return revs
}

type world struct {
	*Watches
	fakeRange     *fakeRange
	subscriptions chan watchhub.Subscription
}

func start(t *testing.T) *world {
	t.Helper()
	w := &world{
		fakeRange:     &fakeRange{more: make(chan struct{}), failed: make(chan struct{}, 1)},
		subscriptions: make(chan watchhub.Subscription, 100),
	}
	began := time.Now()
	var err error
	w.Watches, err = New(Config{
		Ranges:    w.fakeRange,
		Subscribe: func(x watchhub.Subscription) { w.subscriptions <- x },
		Now:       func() base.Instant { return base.Instant(time.Since(began)) + 1 },
		Seed:      1,
		Logger:    slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	w.Start()
	t.Cleanup(w.Stop)
	return w
}

// settle returns when the loop has processed all earlier input. It needs two passes, because a pass processes sent
// bytes last.
func (w *world) settle(t *testing.T) {
	t.Helper()
	for range 2 {
		done := make(chan struct{})
		if !w.mailbox.do(func(*watchhub.Hub) { close(done) }) {
			t.Fatal("the loop has stopped")
		}
		<-done
	}
}

// open opens a stream with one watch on the whole keyspace, from a revision on.
func (w *world) open(t *testing.T, from base.Revision) (Stream, *sink) {
	t.Helper()
	to := newSink()
	s, err := w.Open(to)
	if err != nil {
		t.Fatal(err)
	}
	s.Create(0, watchhub.Spec{Keyspace: theKeyspace, From: from})
	o := to.next(t)
	if o.Kind != watchhub.Created {
		t.Fatalf("got response %+v, want Created", o)
	}
	s.Sent(o.Bytes) // otherwise the stream seems to have stalled on this response
	return s, to
}

// checkCounts checks the numbers of open streams and watches.
func (w *world) checkCounts(t *testing.T, streams, watches int) {
	t.Helper()
	if c := w.Counts(); c.Streams != streams || c.Watches != watches {
		t.Errorf("got %d streams and %d watches, want %d and %d", c.Streams, c.Watches, streams, watches)
	}
}

// A watch pulls stored events first, then gets those that the local replica reports, and pulls again when that replica
// is removed.
func TestWatchSwitchesSources(t *testing.T) {
	w := start(t)
	w.fakeRange.write("a")
	w.fakeRange.write("b")
	s, to := w.open(t, 1)
	expect := func(source string, want ...base.Revision) {
		t.Helper()
		if got := to.events(t, len(want)); !slices.Equal(got, want) {
			t.Errorf("events from %s: got revisions %v, want %v", source, got, want)
		}
	}
	expect("the store", 1, 2)
	if x := <-w.subscriptions; x.Range != theRange || !x.Events {
		t.Errorf("got subscription %+v, want one for the events of %s", x, theRange)
	}
	w.OnEvents(position(3))
	w.OnEvents(applied(w.fakeRange.write("c")))
	expect("the local replica", 3)
	w.OnReplicaRemoved(theRange)
	w.fakeRange.write("d")
	expect("a remote replica", 4)
	w.checkCounts(t, 1, 1)
	if c := w.Counts(); c.Events != 4 || c.Pulls == 0 {
		t.Errorf("got %d events and %d pulls, want 4 events and some pulls", c.Events, c.Pulls)
	}
	s.Cancel(0)
	if o := to.next(t); o.Kind != watchhub.Canceled {
		t.Errorf("got response %+v, want Canceled", o)
	}
	s.Close()
	w.open(t, 0)
	w.checkCounts(t, 1, 1)
}

func TestFailedRequestIsRetried(t *testing.T) {
	w := start(t)
	w.fakeRange.write("a")
	w.fakeRange.setErr(errors.New("the range has no leader"))
	to := newSink()
	s, err := w.Open(to)
	if err != nil {
		t.Fatal(err)
	}
	s.Create(7, watchhub.Spec{Keyspace: theKeyspace, From: 1})
	<-w.fakeRange.failed
	w.fakeRange.setErr(nil)
	if o := to.next(t); o.Kind != watchhub.Created || o.Watch != 7 {
		t.Errorf("got response %+v, want Created for watch 7", o)
	}
	to.events(t, 1)
}

func TestStreamEndsWhenKeyspaceIsDropped(t *testing.T) {
	w := start(t)
	s, to := w.open(t, 0)
	dropped := &base.KeyspaceDropped{Keyspace: theKeyspace}
	w.fakeRange.setErr(fmt.Errorf("read changes: %w", dropped))
	w.fakeRange.write("a") // ends the pending pull
	if err := <-to.ended; !errors.Is(err, dropped) {
		t.Errorf("stream ended with %v, want %v", err, dropped)
	}
	s.Create(0, watchhub.Spec{Keyspace: theKeyspace})
	s.Close()
	w.settle(t)
	w.checkCounts(t, 0, 0)
}

// Stop also ends a stream that was opened just before. Later calls have no effect and do not block.
func TestStopEndsStreams(t *testing.T) {
	w := start(t)
	s, to := w.open(t, 0)
	last := newSink()
	if _, err := w.Open(last); err != nil {
		t.Fatal(err)
	}
	w.Stop()
	for _, to := range []*sink{to, last} {
		if err := <-to.ended; !errors.Is(err, base.ErrStopped) {
			t.Errorf("stream ended with %v, want %v", err, base.ErrStopped)
		}
	}
	s.Create(0, watchhub.Spec{Keyspace: theKeyspace})
	s.Progress()
	s.Sent(1)
	s.Close()
	w.OnEvents(applied(w.fakeRange.write("a")))
	w.OnReplicaRemoved(theRange)
	if _, err := w.Open(newSink()); !errors.Is(err, base.ErrStopped) {
		t.Errorf("Open after Stop: got error %v, want %v", err, base.ErrStopped)
	}
}

// A stream is behind from the moment that its unsent responses reach the limit until half of them are sent.
func TestSlowStreamIsBehind(t *testing.T) {
	w := start(t)
	s, to := w.open(t, 0)
	w.OnEvents(position(1))
	large := string(make([]byte, watchhub.WatchResponseBytes))
	bytes := 0
	for range watchhub.WatchStreamBytes / watchhub.WatchResponseBytes {
		w.OnEvents(applied(w.fakeRange.write(large)))
		bytes += to.next(t).Bytes
	}
	expectBehind := func(want int) {
		t.Helper()
		w.settle(t)
		if n := w.Counts().Behind; n != want {
			t.Errorf("got %d streams behind, want %d", n, want)
		}
	}
	expectBehind(1)
	s.Sent(bytes/2 - watchhub.WatchResponseBytes)
	s.Sent(2 * watchhub.WatchResponseBytes)
	expectBehind(0)
	w.OnEvents(applied(w.fakeRange.write(large)))
	to.events(t, 1)
	s.Close()
}

// If the loop hangs, appliers do not wait, and the mailbox stays small: events that do not fit are dropped and pulled
// later. The watch still gets each event once, in order.
func TestFullMailboxDropsEvents(t *testing.T) {
	w := start(t)
	w.fakeRange.write("a")
	_, to := w.open(t, 1)
	to.events(t, 1)
	w.OnEvents(position(2))
	release := make(chan struct{})
	w.mailbox.do(func(*watchhub.Hub) { <-release }) // blocks the loop
	const n = 5000
	most := 0
	for range n {
		e := w.fakeRange.write("k")
		w.mailbox.mu.Lock()
		w.mailbox.bytes += watchMailboxBytes / 1000 // pretend that the event is large
		w.mailbox.mu.Unlock()
		w.OnEvents(applied(e))
		w.mailbox.mu.Lock()
		most = max(most, len(w.mailbox.mail.items))
		w.mailbox.mu.Unlock()
	}
	pulls := w.Counts().Pulls
	close(release)
	revs := to.events(t, n)
	for i, r := range revs {
		if want := base.Revision(i + 2); r != want {
			t.Fatalf("event %d: got revision %d, want %d", i, r, want)
		}
	}
	if most > 3 {
		t.Errorf("got %d items in the mailbox, want at most 3", most)
	}
	if w.Counts().Pulls == pulls {
		t.Error("got no pull after events were dropped, want some")
	}
}

// Each kind of request that a client can repeat waits while the mailbox is full.
func TestRequestsWaitForRoom(t *testing.T) {
	for name, request := range map[string]func(Stream){
		"create":   func(s Stream) { s.Create(0, watchhub.Spec{}) },
		"cancel":   func(s Stream) { s.Cancel(1) },
		"progress": Stream.Progress,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := &stream{owner: &Watches{mailbox: newMailbox()}}
				go func() {
					for range maxMailboxRequests + 1 {
						request(s)
					}
				}()
				for _, want := range []int{maxMailboxRequests, 1} {
					synctest.Wait()
					if got := len(s.owner.mailbox.take().items); got != want {
						t.Errorf("got %d requests in the mailbox, want %d", got, want)
					}
				}
			})
		})
	}
}
