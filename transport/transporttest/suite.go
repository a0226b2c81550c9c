// Package transporttest is the conformance suite for implementations of transport.Transport.
//
// # Network
//
// A Network is an in-memory transport for tests. A test can cut a link, or delay its frames. Frames are only
// delivered by calls to Deliver, in deterministic order.
package transporttest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/transport"
)

// Cluster is the environment of a test: nodes 1 and 2, which can reach each other.
type Cluster struct {
	Nodes [2]transport.Transport
	// Pump delivers pending frames if the transport requires explicit delivery.
	Pump func()
	// Stop makes node 2 unreachable. Restart starts it again with a new handler.
	Stop    func()
	Restart func(transport.Handler)
}

// timeout is a generous timeout for operations that normally complete at once.
const timeout = 20 * time.Second

// Run runs the suite. open returns a cluster with the two handlers.
func Run(t *testing.T, open func(t *testing.T, one, two transport.Handler) *Cluster) {
	for _, c := range []struct {
		name string
		test func(*testing.T, *Cluster, *Recorder, *Recorder)
	}{
		{"frames of a class arrive in order", testOrder},
		{"a blocked class does not delay others", testClasses},
		{"a full queue rejects frames", testFullQueue},
		{"too large frames are rejected", testTooLarge},
		{"an unknown node is unreachable", testUnknown},
		{"a restarted node is reported down and up once", testRestart},
		{"streams pass messages, end and error", testStreams},
		{"streams have flow control", testStreamFlowControl},
		{"sending after Close fails", testClosed},
	} {
		t.Run(c.name, func(t *testing.T) {
			one, two := NewRecorder(), NewRecorder()
			cl := open(t, one, two)
			c.test(t, cl, one, two)
		})
	}
}

// Recorder is a handler that records its calls.
type Recorder struct {
	mu     sync.Mutex
	frames map[transport.Class][]string
	down   int
	up     int
	signal chan struct{} // capacity 1: something was recorded

	// Block makes HandleFrame for a class wait until the channel of that class is closed.
	Block    map[transport.Class]chan struct{}
	OnStream func(context.Context, base.NodeID, transport.Stream) error // serves streams
}

// NewRecorder returns an empty recorder.
func NewRecorder() *Recorder {
	return &Recorder{
		frames: make(map[transport.Class][]string),
		signal: make(chan struct{}, 1),
		Block:  make(map[transport.Class]chan struct{}),
	}
}

func (r *Recorder) record(f func()) {
	r.mu.Lock()
	f()
	r.mu.Unlock()
	select {
	case r.signal <- struct{}{}:
	default:
	}
}

// HandleFrame implements transport.Handler.
func (r *Recorder) HandleFrame(_ base.NodeID, class transport.Class, frame []byte) {
	if block := r.Block[class]; block != nil {
		<-block
	}
	r.record(func() { r.frames[class] = append(r.frames[class], string(frame)) })
}

// Frames returns the number of received frames of a class.
func (r *Recorder) Frames(class transport.Class) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.frames[class])
}

// HandleStream implements transport.Handler.
func (r *Recorder) HandleStream(
	ctx context.Context, from base.NodeID, _ transport.StreamKind, s transport.Stream,
) error {
	return r.OnStream(ctx, from, s)
}

// PeerAddress implements transport.Handler.
func (r *Recorder) PeerAddress(base.NodeID, base.Incarnation, string) {}

// PeerDown implements transport.Handler.
func (r *Recorder) PeerDown(base.NodeID, error) { r.record(func() { r.down++ }) }

// PeerUp implements transport.Handler.
func (r *Recorder) PeerUp(base.NodeID) { r.record(func() { r.up++ }) }

// waitUntil waits until ok returns true, and pumps if necessary.
func (r *Recorder) waitUntil(t *testing.T, c *Cluster, what string, ok func() bool) {
	t.Helper()
	deadline := time.NewTimer(timeout)
	defer deadline.Stop()
	tick := time.NewTicker(5 * time.Millisecond) // the condition may change without a call to this recorder
	defer tick.Stop()
	for {
		c.Pump()
		r.mu.Lock()
		done := ok()
		r.mu.Unlock()
		if done {
			return
		}
		select {
		case <-r.signal:
		case <-tick.C:
		case <-deadline.C:
			t.Fatalf("timeout after %s: %s", timeout, what)
		}
	}
}

func testOrder(t *testing.T, c *Cluster, _, two *Recorder) {
	const n = 500
	for i := range n {
		for _, class := range []transport.Class{transport.Raft, transport.Support} {
			if err := c.Nodes[0].Send(2, class, fmt.Append(nil, i)); err != nil {
				t.Fatal(err)
			}
		}
	}
	two.waitUntil(t, c, "all frames", func() bool {
		return len(two.frames[transport.Raft]) == n && len(two.frames[transport.Support]) == n
	})
	for class, frames := range two.frames {
		for i, f := range frames {
			if f != fmt.Sprint(i) {
				t.Fatalf("class %d: got frame %q, want %d", class, f, i)
			}
		}
	}
}

func testClasses(t *testing.T, c *Cluster, _, two *Recorder) {
	block := make(chan struct{})
	two.Block[transport.Raft] = block
	err := errors.Join(c.Nodes[0].Send(2, transport.Raft, []byte("stuck")),
		c.Nodes[0].Send(2, transport.Support, []byte("through")))
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan struct{})
	go func() { // Network delivers from one goroutine, which the blocked handler would stop
		defer close(done)
		c.Pump()
	}()
	c2 := *c
	c2.Pump = func() {}
	if !pumped(c) {
		two.waitUntil(t, &c2, "the other class", func() bool { return len(two.frames[transport.Support]) == 1 })
	}
	close(block)
	<-done
	two.waitUntil(t, c, "both", func() bool {
		return len(two.frames[transport.Raft]) == 1 && len(two.frames[transport.Support]) == 1
	})
}

// pumped reports whether the transport requires explicit delivery.
func pumped(c *Cluster) bool {
	p, ok := c.Nodes[0].(interface{ Pumped() bool })
	return ok && p.Pumped()
}

func testFullQueue(t *testing.T, c *Cluster, _, two *Recorder) {
	block := make(chan struct{})
	two.Block[transport.Raft] = block
	frame := make([]byte, base.MaxFrameBytes/2)
	var refused error
	for i := 0; i < 200 && refused == nil; i++ {
		refused = c.Nodes[0].Send(2, transport.Raft, frame)
	}
	var throttled *base.Throttled
	if !errors.As(refused, &throttled) || throttled.RetryAfter <= 0 {
		t.Errorf("200 frames of %d bytes at once: got %v, want Throttled", len(frame), refused)
	}
	dropped := uint64(0)
	for _, p := range c.Nodes[0].Peers() {
		dropped += p.Dropped
	}
	if dropped == 0 {
		t.Error("rejected frames are not counted as dropped")
	}
	close(block)
}

func testTooLarge(t *testing.T, c *Cluster, _, _ *Recorder) {
	if err := c.Nodes[0].Send(2, transport.Raft, make([]byte, base.MaxFrameBytes+1)); err == nil {
		t.Error("Send of a too large frame: got no error")
	}
}

func testUnknown(t *testing.T, c *Cluster, one, _ *Recorder) {
	_ = c.Nodes[0].Send(99, transport.Support, []byte("x")) // may be queued before the address is resolved
	one.waitUntil(t, c, "down", func() bool { return one.down > 0 })
	if err := c.Nodes[0].Send(99, transport.Support, []byte("x")); !errors.Is(err, transport.ErrUnreachable) {
		t.Errorf("Send to an unknown node: got %v, want ErrUnreachable", err)
	}
	_, err := c.Nodes[0].OpenStream(context.Background(), 99, transport.Snapshots)
	if !errors.Is(err, transport.ErrUnreachable) {
		t.Errorf("OpenStream to an unknown node: got %v, want ErrUnreachable", err)
	}
}

func testRestart(t *testing.T, c *Cluster, one, two *Recorder) {
	if err := c.Nodes[0].Send(2, transport.Support, []byte("before")); err != nil {
		t.Fatal(err)
	}
	two.waitUntil(t, c, "a frame", func() bool { return len(two.frames[transport.Support]) == 1 })
	c.Stop()
	one.waitUntil(t, c, "down", func() bool {
		one.mu.Unlock()
		_ = c.Nodes[0].Send(2, transport.Support, []byte("lost"))
		one.mu.Lock()
		return one.down > 0
	})
	if one.down != 1 || one.up != 1 {
		t.Errorf("got %d calls of PeerDown and %d of PeerUp, want 1 of each", one.down, one.up)
	}
	restarted := NewRecorder()
	c.Restart(restarted)
	restarted.waitUntil(t, c, "a frame after the restart", func() bool {
		restarted.mu.Unlock()
		_ = c.Nodes[0].Send(2, transport.Support, []byte("after"))
		restarted.mu.Lock()
		return len(restarted.frames[transport.Support]) > 0
	})
	one.waitUntil(t, c, "up", func() bool { return one.up == 2 })
}

func testStreams(t *testing.T, c *Cluster, _, two *Recorder) {
	two.OnStream = func(_ context.Context, from base.NodeID, s transport.Stream) error {
		for {
			m, err := s.Recv()
			if errors.Is(err, io.EOF) {
				return nil
			}
			if err != nil {
				return err
			}
			if string(m) == "fail" {
				return errors.New("requested failure")
			}
			if err := s.Send(fmt.Appendf(nil, "%s from %s", m, from)); err != nil {
				return err
			}
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	s, err := c.Nodes[0].OpenStream(ctx, 2, transport.Snapshots)
	if err != nil {
		t.Fatal(err)
	}
	for i := range 10 {
		if err := s.Send(fmt.Append(nil, i)); err != nil {
			t.Fatal(err)
		}
		if m, err := s.Recv(); err != nil || string(m) != fmt.Sprintf("%d from n1", i) {
			t.Fatalf("got response %q, error %v", m, err)
		}
	}
	if err := s.CloseSend(); err != nil {
		t.Fatal(err)
	}
	if _, err := s.Recv(); !errors.Is(err, io.EOF) {
		t.Errorf("Recv after the end: got %v, want io.EOF", err)
	}
	if s, err = c.Nodes[0].OpenStream(ctx, 2, transport.Snapshots); err != nil {
		t.Fatal(err)
	}
	if err := s.Send([]byte("fail")); err != nil {
		t.Fatal(err)
	}
	if _, err := s.Recv(); err == nil || errors.Is(err, io.EOF) {
		t.Errorf("Recv after a failure: got %v, want the handler's error", err)
	}
}

func testStreamFlowControl(t *testing.T, c *Cluster, _, two *Recorder) {
	release := make(chan struct{})
	two.OnStream = func(_ context.Context, _ base.NodeID, s transport.Stream) error {
		<-release
		for {
			if _, err := s.Recv(); err != nil {
				return nil
			}
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	s, err := c.Nodes[0].OpenStream(ctx, 2, transport.Snapshots)
	if err != nil {
		t.Fatal(err)
	}
	const total = 256 // messages of 1 MiB: far more than all buffers can hold
	sent := make(chan int, total)
	failed := make(chan error, 1)
	go func() {
		defer close(sent)
		m := make([]byte, 1<<20)
		for i := range total {
			if err := s.Send(m); err != nil {
				failed <- err
				return
			}
			sent <- i
		}
	}()
	quiet := time.NewTimer(300 * time.Millisecond)
	n := 0
	for stuck := false; !stuck; {
		select {
		case <-sent:
			n++
			if n == total {
				t.Fatalf("sent %d MiB to a receiver that does not read", total)
			}
			quiet.Reset(300 * time.Millisecond)
		case err := <-failed:
			close(release)
			t.Fatal(err)
		case <-quiet.C:
			stuck = true
		}
	}
	close(release)
	for range sent {
		n++
	}
	select {
	case err := <-failed:
		t.Fatal(err)
	default:
	}
	if n != total {
		t.Errorf("sent %d of %d messages", n, total)
	}
	if err := s.CloseSend(); err != nil {
		t.Error(err)
	}
	if _, err := s.Recv(); !errors.Is(err, io.EOF) {
		t.Errorf("Recv after the end: got %v, want io.EOF", err)
	}
}

func testClosed(t *testing.T, c *Cluster, _, _ *Recorder) {
	c.Nodes[0].Close()
	if err := c.Nodes[0].Send(2, transport.Raft, []byte("x")); !errors.Is(err, transport.ErrClosed) {
		t.Errorf("Send: got %v, want ErrClosed", err)
	}
	_, err := c.Nodes[0].OpenStream(context.Background(), 2, transport.Snapshots)
	if !errors.Is(err, transport.ErrClosed) {
		t.Errorf("OpenStream: got %v, want ErrClosed", err)
	}
	c.Nodes[0].Close()
}
