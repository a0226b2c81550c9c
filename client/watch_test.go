package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/internal/freeport"
)

// history holds the events of a keyspace, which several watchNodes serve. Those of revision r are at index r-1.
type history struct {
	mu        sync.Mutex
	revisions [][]*mvccpb.Event
	grown     chan struct{} // closed when a revision is added
	compacted int64
}

func newHistory() *history { return &history{grown: make(chan struct{})} }

// write adds a revision that writes the keys.
func (h *history) write(value string, keys ...string) (revision int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	revision = int64(len(h.revisions)) + 1
	var events []*mvccpb.Event
	for _, k := range keys {
		events = append(events, &mvccpb.Event{
			Kv: &mvccpb.KeyValue{Key: []byte(k), Value: []byte(value), ModRevision: revision},
		})
	}
	h.revisions = append(h.revisions, events)
	close(h.grown)
	h.grown = make(chan struct{})
	return revision
}

func (h *history) at(revision int64) (events []*mvccpb.Event, last, compacted int64, grown chan struct{}) {
	h.mu.Lock()
	defer h.mu.Unlock()
	last = int64(len(h.revisions))
	if revision <= last {
		events = h.revisions[revision-1]
	}
	return events, last, h.compacted, h.grown
}

// watchNode is a watch service behind a real gRPC server.
type watchNode struct {
	pb.UnimplementedWatchServer
	t        *testing.T
	history  *history
	addr     string
	server   *grpc.Server
	fragment bool         // send each event of a revision in its own fragment
	reject   bool         // reject all watches
	streams  atomic.Int64 // opened so far
	open     atomic.Int64 // currently open
	creates  chan *pb.WatchCreateRequest
}

func startWatchNode(t *testing.T, h *history, change ...func(*watchNode)) *watchNode {
	t.Helper()
	l, err := net.Listen("tcp", freeport.Address(t))
	if err != nil {
		t.Fatal(err)
	}
	n := &watchNode{
		t:       t,
		history: h,
		addr:    l.Addr().String(),
		server:  grpc.NewServer(),
		creates: make(chan *pb.WatchCreateRequest, 1000),
	}
	for _, f := range change {
		f(n)
	}
	pb.RegisterWatchServer(n.server, n)
	done := make(chan error, 1)
	go func() { done <- n.server.Serve(l) }()
	t.Cleanup(func() {
		n.server.Stop()
		<-done
	})
	return n
}

func (n *watchNode) Watch(in pb.Watch_WatchServer) error {
	n.streams.Add(1)
	n.open.Add(1)
	defer n.open.Add(-1)
	var (
		wg   sync.WaitGroup
		out  sync.Mutex
		ends = map[int64]context.CancelFunc{}
	)
	defer wg.Wait()
	ctx, cancel := context.WithCancel(in.Context())
	defer cancel()
	send := func(r *pb.WatchResponse) {
		out.Lock()
		defer out.Unlock()
		_ = in.Send(r)
	}
	for {
		r, err := in.Recv()
		if err != nil {
			return err
		}
		if c := r.GetCancelRequest(); c != nil {
			ends[c.WatchId]()
			send(&pb.WatchResponse{WatchId: c.WatchId, Canceled: true})
			continue
		}
		c := r.GetCreateRequest()
		n.creates <- c
		if n.reject {
			send(&pb.WatchResponse{WatchId: -1, Created: true, Canceled: true, CancelReason: "test"})
			continue
		}
		wctx, end := context.WithCancel(ctx)
		ends[c.WatchId] = end
		_, last, _, _ := n.history.at(0 + 1)
		next := c.StartRevision
		if next == 0 {
			next = last + 1
		}
		send(&pb.WatchResponse{Header: &pb.ResponseHeader{Revision: last}, WatchId: c.WatchId, Created: true})
		wg.Go(func() { n.serve(wctx, c, next, send) })
	}
}

func (n *watchNode) serve(ctx context.Context, c *pb.WatchCreateRequest, next int64, send func(*pb.WatchResponse)) {
	for ctx.Err() == nil {
		events, last, compacted, grown := n.history.at(next)
		if next < compacted {
			send(&pb.WatchResponse{WatchId: c.WatchId, Canceled: true, CompactRevision: compacted})
			return
		}
		if next > last {
			send(&pb.WatchResponse{Header: &pb.ResponseHeader{Revision: last}, WatchId: c.WatchId})
			select {
			case <-grown:
			case <-ctx.Done():
			}
			continue
		}
		next++
		var found []*mvccpb.Event
		for _, e := range events {
			if bytes.Equal(e.Kv.Key, c.Key) || len(c.RangeEnd) > 0 && bytes.Compare(e.Kv.Key, c.Key) >= 0 &&
				(isKeyspaceEnd(c.RangeEnd) || bytes.Compare(e.Kv.Key, c.RangeEnd) < 0) {
				found = append(found, e)
			}
		}
		for len(found) > 1 && n.fragment {
			send(&pb.WatchResponse{
				Header:   &pb.ResponseHeader{Revision: last},
				WatchId:  c.WatchId,
				Events:   found[:1],
				Fragment: true,
			})
			found = found[1:]
		}
		if len(found) > 0 {
			send(&pb.WatchResponse{Header: &pb.ResponseHeader{Revision: last}, WatchId: c.WatchId, Events: found})
		}
	}
}

// watchLines runs a watch in the background, and returns each update as a line of text: the revision and its events.
func watchLines(ctx context.Context, k KV, o WatchOptions) <-chan string {
	out := make(chan string)
	go func() {
		defer close(out)
		for u, err := range k.Watch(ctx, o) {
			s := fmt.Sprint(u.Revision)
			for _, e := range u.Events {
				s += fmt.Sprintf(" %s=%s", e.Key, e.Value)
			}
			if err != nil {
				s = err.Error()
			}
			select {
			case out <- s:
			case <-ctx.Done():
				return
			}
		}
	}()
	return out
}

func expectLines(t *testing.T, from <-chan string, lines ...string) {
	t.Helper()
	for _, line := range lines {
		select {
		case got := <-from:
			if got != line {
				t.Fatalf("got update %q, want %q", got, line)
			}
		case <-time.After(20 * time.Second):
			t.Fatalf("got no update, want %q", line)
		}
	}
}

// TestWatchUpdatesAreWholeRevisions runs watches with and without a start revision, on a node that sends fragments.
func TestWatchUpdatesAreWholeRevisions(t *testing.T) {
	h := newHistory()
	h.write("0", "a", "b")
	n := startWatchNode(t, h, func(n *watchNode) { n.fragment = true })
	c, ctx := newClient(t, n.addr), testContext(t)
	now := watchLines(ctx, c.KV, WatchOptions{})
	expectLines(t, now, "1")
	fromOne := watchLines(ctx, c.KV, WatchOptions{From: 1, Span: Key("b")})
	expectLines(t, fromOne, "1 b=0")
	h.write("1", "b", "a", "c")
	h.write("2", "a")
	h.write("3", "b")
	expectLines(t, now, "2 b=1 a=1 c=1", "3 a=2", "4 b=3")
	expectLines(t, fromOne, "2 b=1", "4 b=3")
	if s := n.streams.Load(); s != 1 {
		t.Errorf("got %d streams for two watches, want 1", s)
	}
	progress := watchLines(ctx, c.KV, WatchOptions{Span: Key("c"), From: 3, Progress: true})
	expectLines(t, progress, "4")
	h.write("5", "z")
	expectLines(t, progress, "5")
}

// TestWatchResumesOnAnotherNode also checks that a stream ends with its last watch.
func TestWatchResumesOnAnotherNode(t *testing.T) {
	h := newHistory()
	nodes := []*watchNode{startWatchNode(t, h), startWatchNode(t, h)}
	c, ctx := newClient(t, nodes[0].addr, nodes[1].addr), testContext(t)
	watchCtx, stopWatches := context.WithCancel(ctx)
	defer stopWatches()
	a, b := watchLines(watchCtx, c.KV, WatchOptions{}), watchLines(watchCtx,
		c.KV, WatchOptions{From: 1, Span: Prefix("b")})
	expectLines(t, a, "0")
	h.write("1", "a", "b/1")
	expectLines(t, a, "1 a=1 b/1=1")
	expectLines(t, b, "1 b/1=1")
	first, second := nodes[0], nodes[1]
	if first.open.Load() == 0 {
		first, second = second, first
	}
	first.server.Stop()
	h.write("2", "b/2")
	expectLines(t, a, "2 b/2=2")
	expectLines(t, b, "2 b/2=2")
	if s := second.streams.Load(); s != 1 {
		t.Errorf("got %d streams to the second node, want 1", s)
	}
	stopWatches()
	eventually(t, "the stream ends", func() bool { return second.open.Load() == 0 })
	if len(c.watches.shared) != 0 {
		t.Errorf("got shared streams %v, want none", c.watches.shared)
	}
}

// eventually waits until f returns true.
func eventually(t *testing.T, condition string, f func() bool) {
	t.Helper()
	limit, tick := time.NewTimer(20*time.Second), time.NewTicker(5*time.Millisecond)
	defer limit.Stop()
	defer tick.Stop()
	for !f() {
		select {
		case <-tick.C:
		case <-limit.C:
			t.Fatalf("timed out waiting for: %s", condition)
		}
	}
}

// TestWatchEndsWithPermanentError covers a compacted revision, a rejected watch, a deadline and a closed client.
func TestWatchEndsWithPermanentError(t *testing.T) {
	h := newHistory()
	for range 9 {
		h.write("", "a")
	}
	h.compacted = 7
	c := newClient(t, startWatchNode(t, h).addr)
	var errs []error
	for _, err := range c.Watch(testContext(t), WatchOptions{From: 3}) {
		errs = append(errs, err)
	}
	var compacted *Compacted
	if len(errs) != 1 || !errors.As(errs[0], &compacted) || compacted.Revision != 7 ||
		!errors.Is(errs[0], ErrCompacted) {
		t.Errorf("compacted revision: got errors %v, want one *Compacted with revision 7", errs)
	}
	rejecting := newClient(t, startWatchNode(t, h, func(n *watchNode) { n.reject = true }).addr)
	expectLines(t, watchLines(testContext(t), rejecting.KV, WatchOptions{}), "watch rejected by the node: test")

	short, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	for _, err := range newClient(t, freeport.Address(t)).Watch(short, WatchOptions{}) {
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("without a reachable node: got %v, want context.DeadlineExceeded", err)
		}
	}
	closing := newClient(t, startWatchNode(t, h).addr)
	out := watchLines(testContext(t), closing.KV, WatchOptions{})
	expectLines(t, out, "9")
	if err := closing.Close(); err != nil {
		t.Fatal(err)
	}
	expectLines(t, out, ErrClosed.Error())
}

// TestSlowWatchDoesNotDelayOthers also checks that the slow watch moves to its own stream, stops buffering, and misses
// no event.
func TestSlowWatchDoesNotDelayOthers(t *testing.T) {
	h := newHistory()
	n := startWatchNode(t, h)
	c, ctx := newClient(t, n.addr), testContext(t)
	fast := watchLines(ctx, c.KV, WatchOptions{From: 1, Span: Key("small")})
	slow := watchLines(ctx, c.KV, WatchOptions{From: 1, Span: Key("large")})
	<-n.creates
	<-n.creates
	large := strings.Repeat("x", 100<<10)
	const rounds = 200 // 20 MB, much more than gRPC's flow control windows
	for i := range rounds {
		h.write(large, "large")
		r := h.write("v", "small")
		expectLines(t, fast, fmt.Sprintf("%d small=v", r))
		if i < 2 {
			expectLines(t, slow, fmt.Sprintf("%d large=%s", r-1, large))
		}
	}
	if len(n.creates) != 0 {
		t.Errorf("got watch request %v while the queue is full, want none", <-n.creates)
	}
	for i := 2; i < rounds; i++ {
		expectLines(t, slow, fmt.Sprintf("%d large=%s", 2*i+1, large))
	}
	resumed := <-n.creates // on a dedicated stream
	if s := n.streams.Load(); s != 2 || resumed.StartRevision < 20 || string(resumed.Key) != "large" {
		t.Errorf("got %d streams, resumed with %v; want 2, from revision 20 or later", s, resumed)
	}
}

func TestWatchReturnsEachRevisionOnceDespiteNodeFailures(t *testing.T) {
	h := newHistory()
	addrs := make([]string, 3)
	nodes := make([]*watchNode, len(addrs))
	for i := range nodes {
		nodes[i] = startWatchNode(t, h, func(n *watchNode) { n.fragment = true })
		addrs[i] = nodes[i].addr
	}
	c, ctx := newClient(t, addrs...), testContext(t)
	const last = 3000
	go func() {
		for i := range last {
			h.write(fmt.Sprint(i), "a", "b", "c")
			if i == last/3 {
				nodes[0].server.Stop()
			}
			if i == last/2 {
				nodes[1].server.Stop()
			}
		}
	}()
	var seen []int64
	for u, err := range c.Watch(ctx, WatchOptions{From: 1}) {
		if err != nil {
			t.Fatal(err)
		}
		if len(u.Events) != 3 {
			t.Fatalf("revision %d: got %d events, want 3", u.Revision, len(u.Events))
		}
		seen = append(seen, u.Revision)
		if u.Revision == last {
			break
		}
	}
	if len(seen) != last || !slices.IsSorted(seen) || seen[0] != 1 {
		t.Errorf("got %d revisions, sorted %v; want %d in order", len(seen), slices.IsSorted(seen), last)
	}
}

// TestCanceledWatchSkipsQueuedUpdates: the queue of a slow caller is never empty, so the watch must end without
// draining it.
func TestCanceledWatchSkipsQueuedUpdates(t *testing.T) {
	h := newHistory()
	c := newClient(t, startWatchNode(t, h).addr)
	ctx, cancel := context.WithCancel(testContext(t))
	defer cancel()
	var errs []error
	for _, err := range c.Watch(ctx, WatchOptions{}) {
		if ctx.Err() != nil {
			errs = append(errs, err)
			continue
		}
		h.write("1", "a")
		h.write("2", "a")
		eventually(t, "two queued updates", func() bool { return queuedUpdates(c) == 2 })
		cancel()
	}
	if len(errs) != 1 || !errors.Is(errs[0], context.Canceled) {
		t.Errorf("after the cancellation: got results with errors %v, want only context.Canceled", errs)
	}
}

// queuedUpdates returns the number of updates that wait for the callers of the watches on shared streams.
func queuedUpdates(c *Client) (n int) {
	c.watches.mu.Lock()
	defer c.watches.mu.Unlock()
	for _, s := range c.watches.shared {
		for _, w := range s.watches {
			w.mu.Lock()
			n += len(w.queue)
			w.mu.Unlock()
		}
	}
	return n
}

func TestWatchQueueIsBounded(t *testing.T) {
	w := &watcher{ready: make(chan struct{}, 1), room: make(chan struct{}, 1)}
	w.onCreated(0)
	r := &pb.WatchResponse{
		Events: []*mvccpb.Event{{Kv: &mvccpb.KeyValue{Key: []byte("k"), Value: make([]byte, 10_000)}}},
	}
	n := 0
	for w.receive(r) <= watchQueueBytes {
		n++
		r.Events[0].Kv.ModRevision++
	}
	if n < 90 || n > 105 {
		t.Errorf("got %d updates of 10 kB in the queue, want 90 to 105", n)
	}
	for len(w.queue) > 0 {
		if _, err := w.take(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	if w.bytes != 0 {
		t.Errorf("got size %d of an empty queue, want 0", w.bytes)
	}
}
