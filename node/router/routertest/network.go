package routertest

import (
	"context"
	"fmt"
	"io"
	"path"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/transport"
	"github.com/cairndb/cairn/transport/transporttest"
)

// Message is on its way from one node to another. It is a frame of requests or of responses, or a unary call or its
// response. A test may change it.
type Message struct {
	From, To  base.NodeID
	Requests  []*kvpb.Request
	Responses *kvpb.ResponseFrame

	Method   string // method name of a unary call, without the service
	Call     proto.Message
	Response proto.Message
}

// Fate is what the network does with a message.
type Fate int

// What can happen to a message.
const (
	Deliver Fate = iota
	// Lose drops the message. Nothing else arrives in this direction of its stream, and neither end notices: the sender
	// has become silent, or the link drops all packets. The stream breaks at the next call of Intercept.
	Lose
	// Break breaks the stream, or fails the call, before the message is delivered.
	Break
	// DeliverThenBreak breaks the stream after the message was delivered. For a call it is like Break after the call
	// was served.
	DeliverThenBreak
)

// network carries everything that the nodes send to each other.
type network struct {
	mem  *transporttest.Network
	wake chan struct{} // capacity 1; signals frames of Raft or support

	mu            sync.Mutex
	intercept     func(Message) Fate
	round         int // number of calls of Intercept
	requests      map[kvpb.RequestKind]int
	calls         map[string]int
	disconnected  map[base.NodeID]bool
	lagging       base.NodeID // receives no messages of Raft; 0: none
	nodes         map[base.NodeID]*Node
	streams       map[*stream]struct{}
	pendingBreaks []func() // break the streams and calls that have lost a message
}

func newNetwork() *network {
	return &network{
		mem:          transporttest.NewNetwork(),
		wake:         make(chan struct{}, 1),
		requests:     make(map[kvpb.RequestKind]int),
		calls:        make(map[string]int),
		disconnected: make(map[base.NodeID]bool),
		nodes:        make(map[base.NodeID]*Node),
		streams:      make(map[*stream]struct{}),
	}
}

// run delivers the frames of Raft and support until stop is closed.
func (n *network) run(stop <-chan struct{}) {
	for {
		select {
		case <-n.wake:
			for n.mem.Deliver(1000) > 0 {
			}
		case <-stop:
			return
		}
	}
}

// decideFate counts a message and returns its fate. If the message is lost, the next call of Intercept calls
// breakStream, which must break the message's stream or call.
func (n *network) decideFate(m Message, breakStream func()) Fate {
	n.mu.Lock()
	for _, q := range m.Requests {
		n.requests[q.Kind]++
	}
	if m.Call != nil {
		n.calls[m.Method]++
	}
	intercept, round := n.intercept, n.round
	n.mu.Unlock()
	if intercept == nil {
		return Deliver
	}
	fate := intercept(m)
	if fate == Lose {
		n.mu.Lock()
		defer n.mu.Unlock()
		if n.round == round {
			n.pendingBreaks = append(n.pendingBreaks, breakStream)
		} else { // the test has already reacted to this message
			breakStream()
		}
	}
	return fate
}

func (n *network) reachable(from, to base.NodeID) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.nodes[to] != nil && !n.disconnected[from] && !n.disconnected[to]
}

// disconnect cuts a node off.
func (n *network) disconnect(id base.NodeID) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.disconnected[id] = true
	for other := range n.nodes {
		n.mem.Partition(id, other)
		n.mem.Partition(other, id)
	}
	for s := range n.streams {
		if s.from == id || s.to == id {
			s.cancel()
		}
	}
}

// link is the transport of one node.
type link struct {
	*transporttest.Node
	network *network
	from    base.NodeID
}

// Send implements transport.Transport.
func (l *link) Send(to base.NodeID, class transport.Class, frame []byte) error {
	l.network.mu.Lock()
	isLost := to == l.network.lagging && class == transport.Raft
	l.network.mu.Unlock()
	if isLost {
		return nil
	}
	err := l.Node.Send(to, class, frame)
	select {
	case l.network.wake <- struct{}{}:
	default:
	}
	return err
}

// OpenStream implements transport.Transport. Streams of requests are wrapped, so that tests can intercept them.
func (l *link) OpenStream(ctx context.Context, to base.NodeID, kind transport.StreamKind) (transport.Stream, error) {
	if kind != transport.Requests {
		return l.Node.OpenStream(ctx, to, kind)
	}
	ctx, cancel := context.WithCancel(ctx)
	inner, err := l.Node.OpenStream(ctx, to, kind)
	if err != nil {
		cancel()
		return nil, err
	}
	s := &stream{Stream: inner, network: l.network, from: l.from, to: to, cancel: cancel}
	l.network.mu.Lock()
	l.network.streams[s] = struct{}{}
	l.network.mu.Unlock()
	context.AfterFunc(ctx, func() {
		l.network.mu.Lock()
		delete(l.network.streams, s)
		l.network.mu.Unlock()
	})
	return s, nil
}

// stream is the opening end of a stream of requests.
type stream struct {
	transport.Stream
	network  *network
	from, to base.NodeID
	cancel   context.CancelFunc

	mu                        sync.Mutex
	requestLost, responseLost bool // a message was lost in this direction
	broken                    bool // nothing is sent or received any more
}

// Send implements transport.Stream.
func (s *stream) Send(raw []byte) error {
	if s.has(&s.broken) {
		return io.EOF
	}
	f := &kvpb.RequestFrame{}
	if proto.Unmarshal(raw, f) != nil {
		return s.Stream.Send(raw)
	}
	switch fate := s.network.decideFate(Message{From: s.from, To: s.to, Requests: f.Requests}, s.cancel); {
	case s.has(&s.requestLost):
		return nil
	case fate == Lose:
		s.set(&s.requestLost)
		return nil
	case fate == Break:
		s.cancel()
		return io.EOF
	case fate == DeliverThenBreak:
		err := s.Stream.Send(Encode(f))
		s.set(&s.broken)
		_ = s.CloseSend() // the other end gets the message, and then the end of the stream
		return err
	}
	return s.Stream.Send(Encode(f))
}

// Recv implements transport.Stream.
func (s *stream) Recv() ([]byte, error) {
	for {
		raw, err := s.Stream.Recv()
		if err != nil {
			return nil, err
		}
		f := &kvpb.ResponseFrame{}
		if err := proto.Unmarshal(raw, f); err != nil {
			return nil, err
		}
		if s.has(&s.responseLost) || s.has(&s.broken) {
			continue
		}
		switch s.network.decideFate(Message{From: s.to, To: s.from, Responses: f}, s.cancel) {
		case Lose:
			s.set(&s.responseLost)
		case Break:
			s.cancel()
			return nil, io.ErrUnexpectedEOF
		case DeliverThenBreak:
			s.cancel()
			return Encode(f), nil
		default:
			return Encode(f), nil
		}
	}
}

func (s *stream) has(flag *bool) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return *flag
}

func (s *stream) set(flag *bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	*flag = true
}

// Conn returns a connection for unary calls, with the errors of transport.GRPC.
func (l *link) Conn(to base.NodeID) grpc.ClientConnInterface {
	if to == l.from {
		return &l.network.nodes[to].Services
	}
	return conn{l, to}
}

type conn struct {
	link *link
	to   base.NodeID
}

// Invoke implements grpc.ClientConnInterface.
func (c conn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	n, from := c.link.network, c.link.from
	unreachable := fmt.Errorf("%w: %s", transport.ErrUnreachable, c.to)
	if !n.reachable(from, c.to) {
		return unreachable
	}
	m := Message{From: from, To: c.to, Method: path.Base(method), Call: args.(proto.Message)}
	broken := make(chan struct{})
	end := func() { close(broken) }
	fate := n.decideFate(m, end)
	if fate == Deliver || fate == DeliverThenBreak {
		err := n.nodes[c.to].Services.Invoke(ctx, method, args, reply, opts...)
		switch {
		case err != nil && ctx.Err() != nil:
			return context.Cause(ctx)
		case err != nil:
			return transport.DecodeError(transport.EncodeError(err))
		case fate == DeliverThenBreak:
			return unreachable
		}
		fate = n.decideFate(Message{From: c.to, To: from, Method: m.Method, Response: reply.(proto.Message)}, end)
	}
	switch fate {
	case Lose:
		select {
		case <-broken:
			return unreachable
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	case Break:
		return unreachable
	}
	return nil
}

// NewStream implements grpc.ClientConnInterface.
func (c conn) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, fmt.Errorf("calls between nodes are unary")
}

// Intercept calls f with each message from now on, and does with the message what f returns. f may block, which delays
// the message. A nil f delivers everything. Intercept also breaks the streams and calls that lost a message under the
// previous f.
func (c *Cluster) Intercept(f func(Message) Fate) {
	n := c.network
	n.mu.Lock()
	n.intercept = f
	n.round++
	silent := n.pendingBreaks
	n.pendingBreaks = nil
	n.mu.Unlock()
	for _, end := range silent {
		end()
	}
}

// OpenRequests opens a stream on which a test can send requests in the name of this node.
func (n *Node) OpenRequests(ctx context.Context, to base.NodeID) (transport.Stream, error) {
	return n.link.OpenStream(ctx, to, transport.Requests)
}

// Disconnect cuts a node off: its streams break, and the other nodes cannot reach it.
func (c *Cluster) Disconnect(node base.NodeID) { c.network.disconnect(node) }

// Requests returns how many requests of the given kinds the nodes have sent to each other.
func (c *Cluster) Requests(kinds ...kvpb.RequestKind) (sum int) {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	for kind, n := range c.network.requests {
		if slices.Contains(kinds, kind) {
			sum += n
		}
	}
	return sum
}

// Calls returns how many unary calls of a method the nodes have made to each other.
func (c *Cluster) Calls(method string) int {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	return c.network.calls[method]
}

// Lag drops the messages of Raft to a node, so that its replicas fall behind. Everything else still reaches the node.
func (c *Cluster) Lag(node base.NodeID) {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	c.network.lagging = node
}
