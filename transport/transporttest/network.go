package transporttest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/transport"
)

// Network connects nodes. Frames wait until Deliver. Streams need no Deliver, and have a bounded buffer. All methods
// are safe for concurrent use. Frame handlers run in the goroutine that calls Deliver.
type Network struct {
	mu    sync.Mutex
	nodes map[base.NodeID]*Node
	wire  []frame
	cut   map[link]bool
	held  map[link]bool
}

type link struct{ from, to base.NodeID }

type frame struct {
	link
	class transport.Class
	bytes []byte
}

// NewNetwork returns a network without nodes.
func NewNetwork() *Network {
	return &Network{nodes: make(map[base.NodeID]*Node), cut: make(map[link]bool), held: make(map[link]bool)}
}

// Node is the transport of one node.
type Node struct {
	net     *Network
	id      base.NodeID
	handler transport.Handler
	closed  bool
	down    map[base.NodeID]bool // peers whose failure was reported to the handler
	known   map[base.NodeID]bool
	status  map[base.NodeID]*transport.PeerStatus
}

var _ transport.Transport = (*Node)(nil)

// Join adds a node to the network. It also restarts a node that was closed.
func (n *Network) Join(id base.NodeID, h transport.Handler) *Node {
	n.mu.Lock()
	defer n.mu.Unlock()
	node := &Node{
		net: n, id: id, handler: h, down: make(map[base.NodeID]bool), known: make(map[base.NodeID]bool),
		status: make(map[base.NodeID]*transport.PeerStatus),
	}
	n.nodes[id] = node
	return node
}

// Partition cuts the link from one node to another. Frames on it are lost, and the sender's handler is notified.
func (n *Network) Partition(from, to base.NodeID) { n.set(n.cut, from, to, true) }

// Hold delays the frames of a link until Release.
func (n *Network) Hold(from, to base.NodeID) { n.set(n.held, from, to, true) }

// Release ends Hold.
func (n *Network) Release(from, to base.NodeID) { n.set(n.held, from, to, false) }

func (n *Network) set(m map[link]bool, from, to base.NodeID, on bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	m[link{from, to}] = on
}

// Drop removes the undelivered frames for which lose returns true, and returns their number.
func (n *Network) Drop(lose func(from, to base.NodeID, class transport.Class) bool) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	before := len(n.wire)
	n.wire = slices.DeleteFunc(n.wire, func(f frame) bool { return lose(f.from, f.to, f.class) })
	return before - len(n.wire)
}

// Deliver delivers up to limit frames in the order in which they were sent, and returns their number. It skips the
// frames of held links.
func (n *Network) Deliver(limit int) int {
	done := 0
	for done < limit {
		n.mu.Lock()
		i := slices.IndexFunc(n.wire, func(f frame) bool { return !n.held[f.link] })
		if i < 0 {
			n.mu.Unlock()
			return done
		}
		f := n.wire[i]
		n.wire = slices.Delete(n.wire, i, i+1)
		to := n.nodes[f.to]
		lost := n.cut[f.link] || to == nil || to.closed
		n.mu.Unlock()
		if !lost {
			to.handler.HandleFrame(f.from, f.class, f.bytes)
		}
		done++
	}
	return done
}

// Pumped reports that frames are only delivered by Deliver.
func (t *Node) Pumped() bool { return true }

// Send implements transport.Transport.
func (t *Node) Send(to base.NodeID, class transport.Class, bytes []byte) error {
	n := t.net
	n.mu.Lock()
	if t.closed {
		n.mu.Unlock()
		return transport.ErrClosed
	}
	if len(bytes) > base.MaxFrameBytes {
		n.mu.Unlock()
		return fmt.Errorf("frame of %d bytes exceeds the limit of %d", len(bytes), base.MaxFrameBytes)
	}
	st := t.peer(to)
	l := link{t.id, to}
	if reason := n.unreachable(l); reason != "" {
		st.Dropped++
		st.Up = false
		notify := !t.down[to]
		t.down[to] = true
		n.mu.Unlock()
		err := fmt.Errorf("%w: %s: %s", transport.ErrUnreachable, to, reason)
		if notify {
			t.handler.PeerDown(to, err)
		}
		return err
	}
	count, size := n.queued(l, class)
	if count >= transport.FrameQueueLen || size+len(bytes) > transport.FrameQueueBytes {
		st.Dropped++
		n.mu.Unlock()
		return &base.Throttled{What: "frames to " + to.String(), RetryAfter: base.ThrottleRetry}
	}
	n.wire = append(n.wire, frame{l, class, bytes})
	st.Sent++
	st.SentBytes += uint64(len(bytes))
	st.Up = true
	notify := t.down[to] || !t.known[to]
	t.down[to], t.known[to] = false, true
	n.mu.Unlock()
	if notify {
		t.handler.PeerUp(to)
	}
	return nil
}

func (t *Node) peer(id base.NodeID) *transport.PeerStatus {
	if t.status[id] == nil {
		t.status[id] = &transport.PeerStatus{Node: id}
	}
	return t.status[id]
}

// unreachable returns why a link is down, or an empty string. The caller holds mu.
func (n *Network) unreachable(l link) string {
	switch to := n.nodes[l.to]; {
	case to == nil:
		return "unknown address"
	case to.closed:
		return "connection refused"
	case n.cut[l]:
		return "no route"
	}
	return ""
}

func (n *Network) queued(l link, class transport.Class) (count, size int) {
	for i := range n.wire {
		if n.wire[i].link == l && n.wire[i].class == class {
			count++
			size += len(n.wire[i].bytes)
		}
	}
	return count, size
}

// OpenStream implements transport.Transport. The handler runs in its own goroutine, as on a server.
func (t *Node) OpenStream(ctx context.Context, to base.NodeID, kind transport.StreamKind) (transport.Stream, error) {
	n := t.net
	n.mu.Lock()
	defer n.mu.Unlock()
	if t.closed {
		return nil, transport.ErrClosed
	}
	if reason := n.unreachable(link{t.id, to}); reason != "" {
		return nil, fmt.Errorf("%w: %s: %s", transport.ErrUnreachable, to, reason)
	}
	there, back := make(chan []byte, streamBuffer), make(chan []byte, streamBuffer)
	s := &stream{ctx: ctx, out: there, in: back, ended: make(chan struct{})}
	h, id := n.nodes[to].handler, t.id
	go func() {
		s.err = h.HandleStream(ctx, id, kind, &stream{ctx: ctx, out: back, in: there, server: true, ended: s.ended})
		close(s.ended)
	}()
	return s, nil
}

// streamBuffer is the number of messages buffered per direction before the sender blocks.
const streamBuffer = 4

// stream is one end of a stream.
type stream struct {
	ctx    context.Context
	out    chan<- []byte
	in     <-chan []byte
	server bool
	ended  chan struct{} // closed when the handler has returned
	err    error         // result of the handler
	once   sync.Once
}

// Send implements transport.Stream.
func (s *stream) Send(m []byte) error {
	select {
	case s.out <- slices.Clone(m):
		return nil
	case <-s.ended:
		return io.EOF // Recv returns the reason
	case <-s.ctx.Done():
		return s.ctx.Err()
	}
}

// Recv implements transport.Stream.
func (s *stream) Recv() ([]byte, error) {
	select {
	case m, ok := <-s.in:
		if !ok {
			return nil, io.EOF
		}
		return m, nil
	case <-s.ended:
		if s.server {
			return nil, errEnded
		}
		select {
		case m := <-s.in: // sent before the handler returned
			return m, nil
		default:
		}
		if s.err != nil {
			return nil, s.err
		}
		return nil, io.EOF
	case <-s.ctx.Done():
		return nil, s.ctx.Err()
	}
}

var errEnded = errors.New("the handler of the stream has returned")

// CloseSend implements transport.Stream.
func (s *stream) CloseSend() error {
	if !s.server {
		s.once.Do(func() { close(s.out) })
	}
	return nil
}

// Peers implements transport.Transport.
func (t *Node) Peers() []transport.PeerStatus {
	t.net.mu.Lock()
	defer t.net.mu.Unlock()
	out := make([]transport.PeerStatus, 0, len(t.status))
	for _, st := range t.status {
		count, _ := t.net.queued(link{t.id, st.Node}, transport.Raft)
		more, _ := t.net.queued(link{t.id, st.Node}, transport.Support)
		s := *st
		s.Queued = uint64(count + more)
		out = append(out, s)
	}
	slices.SortFunc(out, func(a, b transport.PeerStatus) int { return int(int64(a.Node) - int64(b.Node)) })
	return out
}

// Close implements transport.Transport.
func (t *Node) Close() {
	t.net.mu.Lock()
	defer t.net.mu.Unlock()
	t.closed = true
}
