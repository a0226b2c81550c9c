package transport

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
)

// GRPC is the transport over gRPC. For each peer and class, there is one stream in each direction. Each stream has its
// own connection, so flow control of one class does not delay the others. Unary calls between nodes go through Conn
// (calls.go).
type GRPC struct {
	nodepb.UnimplementedTransportServer
	cfg     GRPCConfig
	handler Handler
	calls   Services

	mu      sync.Mutex
	peers   map[base.NodeID]*peer
	inbound map[base.NodeID]*incoming
	closed  bool

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

var _ Transport = (*GRPC)(nil)

// incoming is the state of a node that has open streams to this one.
type incoming struct {
	incarnation base.Incarnation
	cancels     map[int]context.CancelFunc // cancel functions of its streams, by a sequence number
	next        int
}

// NewGRPC returns a transport. Handle must be called before frames are sent or Services are served.
func NewGRPC(cfg GRPCConfig) (*GRPC, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("transport: %w", err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	return &GRPC{
		cfg:     cfg,
		peers:   make(map[base.NodeID]*peer),
		inbound: make(map[base.NodeID]*incoming),
		ctx:     ctx,
		cancel:  cancel,
	}, nil
}

// Handle sets the handler of incoming data.
func (t *GRPC) Handle(h Handler) { t.handler = h }

// Send implements Transport.
func (t *GRPC) Send(to base.NodeID, class Class, frame []byte) error {
	if len(frame) > base.MaxFrameBytes {
		return fmt.Errorf("frame of %d bytes exceeds the limit of %d", len(frame), base.MaxFrameBytes)
	}
	p, err := t.peer(to)
	if err != nil {
		return err
	}
	return p.send(class, frame)
}

func (t *GRPC) peer(id base.NodeID) (*peer, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return nil, ErrClosed
	}
	p := t.peers[id]
	if p == nil {
		p = newPeer(t, id)
		t.peers[id] = p
	}
	return p, nil
}

// Versions of the protocol between nodes that this build supports. Nodes without a common version reject each other.
// Raise minProtocol in a release that cannot run beside its predecessor (base.VersionOldest).
const minProtocol, protocol = 3, 3

// hello returns the first message of a stream to a node.
func (t *GRPC) hello(to base.NodeID, class uint32) *nodepb.Hello {
	h := &nodepb.Hello{
		ClusterId: t.cfg.ClusterID, FromNode: uint64(t.cfg.Node), FromIncarnation: uint64(t.cfg.Incarnation),
		FromAddress: t.cfg.Address, ToNode: uint64(to), Class: class, Lineage: t.cfg.Lineage,
		MinProtocol: minProtocol, Protocol: protocol,
	}
	if t.cfg.Starts != nil {
		h.Known = t.cfg.Starts.Newest(to)
	}
	return h
}

// OpenStream implements Transport.
func (t *GRPC) OpenStream(ctx context.Context, to base.NodeID, kind StreamKind) (Stream, error) {
	p, err := t.peer(to)
	if err != nil {
		return nil, err
	}
	conn, err := p.connection(kind)
	if err != nil {
		return nil, err
	}
	var opts []grpc.CallOption
	if kind == Requests { // a client may read a whole range at once
		opts = append(opts, grpc.MaxCallRecvMsgSize(maxResponseBytes))
	}
	s, err := nodepb.NewTransportClient(conn).Stream(ctx, opts...)
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %w", ErrUnreachable, to, err)
	}
	if err := s.Send(&nodepb.StreamMessage{Hello: t.hello(to, uint32(kind))}); err != nil {
		_, err = s.Recv() // the status contains the reason
		return nil, fmt.Errorf("%w: %s: %w", ErrUnreachable, to, err)
	}
	return clientStream{s}, nil
}

// Peers implements Transport.
func (t *GRPC) Peers() []PeerStatus {
	t.mu.Lock()
	defer t.mu.Unlock()
	out := make([]PeerStatus, 0, len(t.peers))
	for _, p := range t.peers {
		if s, ok := p.status(); ok {
			out = append(out, s)
		}
	}
	slices.SortFunc(out, func(a, b PeerStatus) int { return int(int64(a.Node) - int64(b.Node)) })
	return out
}

// Close ends all streams and waits for their goroutines.
func (t *GRPC) Close() {
	t.mu.Lock()
	t.closed = true
	t.cancel()
	for _, p := range t.peers {
		p.close()
	}
	t.mu.Unlock()
	t.wg.Wait()
}

// Frames implements nodepb.TransportServer. It receives the frames of one sender and class, in order.
func (t *GRPC) Frames(s grpc.ClientStreamingServer[nodepb.Frame, nodepb.FramesDone]) error {
	first, err := s.Recv()
	if err != nil {
		return err
	}
	class := Class(first.GetHello().GetClass())
	if class < Raft || class > Support {
		return status.Errorf(codes.InvalidArgument, "unknown class %d", class)
	}
	ctx, from, leave, err := t.acceptStream(s.Context(), first.GetHello())
	if err != nil {
		return err
	}
	defer leave()
	// End the stream at once if it is replaced or this node stops, even if no frame arrives. Returning ends the stream,
	// and thereby the receiving goroutine.
	ended := make(chan error, 1)
	t.wg.Go(func() { ended <- t.receive(s, from, class, first.Payload) })
	select {
	case err := <-ended:
		return err
	case <-ctx.Done():
		return status.Error(codes.Aborted, "stream replaced by a newer one, or node stopping")
	}
}

// receive passes frames to the handler until the stream ends.
func (t *GRPC) receive(
	s grpc.ClientStreamingServer[nodepb.Frame, nodepb.FramesDone],
	from base.NodeID,
	class Class,
	payload []byte,
) error {
	p, err := t.peer(from)
	if err != nil {
		return err
	}
	p.resetBackoff()
	for {
		if len(payload) > 0 {
			p.received.Add(uint64(len(payload)))
			t.handler.HandleFrame(from, class, payload)
		}
		f, err := s.Recv()
		if err != nil {
			return err
		}
		payload = f.Payload
	}
}

// Stream implements nodepb.TransportServer. It serves a stream with flow control.
func (t *GRPC) Stream(s grpc.BidiStreamingServer[nodepb.StreamMessage, nodepb.StreamMessage]) error {
	first, err := s.Recv()
	if err != nil {
		return err
	}
	ctx, from, leave, err := t.acceptStream(s.Context(), first.GetHello())
	if err != nil {
		return err
	}
	defer leave()
	return t.handler.HandleStream(ctx, from, StreamKind(first.GetHello().GetClass()), serverStream{s})
}

// acceptStream checks and registers an incoming stream. A stream from a newer incarnation of the sender ends the
// streams of its older incarnation. New streams from an older incarnation are rejected.
func (t *GRPC) acceptStream(ctx context.Context, h *nodepb.Hello) (context.Context, base.NodeID, func(), error) {
	from, inc := base.NodeID(h.GetFromNode()), base.Incarnation(h.GetFromIncarnation())
	if err := t.admit(from, inc, h); err != nil {
		return nil, 0, nil, err
	}
	ctx, leave, err := t.register(ctx, from, inc)
	if err != nil {
		return nil, 0, nil, err
	}
	// Call the handler without the lock, because the handler may write to the disk, and every Send takes the lock.
	t.handler.PeerAddress(from, inc, h.FromAddress)
	return ctx, from, leave, nil
}

// register adds a stream to those of its sender. The caller calls leave when the stream ends.
func (t *GRPC) register(
	ctx context.Context, from base.NodeID, inc base.Incarnation,
) (streamCtx context.Context, leave func(), err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return nil, nil, status.Error(codes.Unavailable, ErrClosed.Error())
	}
	in := t.inbound[from]
	if in == nil {
		in = &incoming{cancels: make(map[int]context.CancelFunc)}
		t.inbound[from] = in
	}
	switch {
	case inc < in.incarnation:
		return nil, nil, status.Errorf(codes.FailedPrecondition, "incarnation %d of %s was replaced by incarnation %d",
			inc, from, in.incarnation)
	case inc > in.incarnation:
		for _, cancel := range in.cancels {
			cancel()
		}
		in.incarnation = inc
	}
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(t.ctx, cancel)
	number := in.next
	in.next++
	in.cancels[number] = cancel
	t.wg.Add(1) // under the lock, after checking closed, so that Close waits for this stream
	return ctx, func() {
		stop()
		cancel()
		t.mu.Lock()
		assert.Debug(in.cancels[number] != nil, "an incoming stream ends twice")
		assert.Debug(t.inbound[from] == in, "a node was forgotten while it had an incoming stream")
		delete(in.cancels, number)
		if len(in.cancels) == 0 && t.inbound[from] == in {
			delete(t.inbound, from)
		}
		t.mu.Unlock()
		t.wg.Done()
	}, nil
}

// admit checks that a stream is meant for this node, and that neither end runs on a stale copy of its store (see
// StartChecker). If the sender's store is stale, the error carries the proof: the sender's latest start, as this node
// has recorded it.
func (t *GRPC) admit(from base.NodeID, inc base.Incarnation, h *nodepb.Hello) error {
	switch {
	case h == nil || from == 0 || inc == 0:
		return status.Error(codes.InvalidArgument, "invalid hello: node id or incarnation is missing")
	case h.ClusterId != t.cfg.ClusterID:
		return status.Errorf(codes.FailedPrecondition, "%s belongs to cluster %x, this node to cluster %x",
			from, h.ClusterId, t.cfg.ClusterID)
	case h.Protocol < minProtocol || h.MinProtocol > protocol:
		return status.Errorf(codes.FailedPrecondition,
			"incompatible protocol versions: %s uses %d, %s uses %d: stop all nodes, upgrade all of them, and "+
				"start them again", from, h.Protocol, t.cfg.Node, protocol)
	case base.NodeID(h.ToNode) != t.cfg.Node:
		return status.Errorf(codes.FailedPrecondition, "%s expected node %d at this address, but this is %s",
			from, h.ToNode, t.cfg.Node)
	}
	w := t.cfg.Starts
	if w == nil {
		return nil
	}
	if err := w.Admit(from, h.Lineage); err != nil {
		s := status.Newf(codes.FailedPrecondition, "%s rejects %s: %v", t.cfg.Node, from, err)
		if known := w.Newest(from); known != nil {
			if detailed, err := s.WithDetails(known); err == nil {
				s = detailed
			}
		}
		return s.Err()
	}
	// Check this node's own store only after the sender was admitted. The records of a stale sender prove nothing,
	// since the sender may belong to a clone of the whole cluster.
	if err := w.Judge(from, h.Known); err != nil {
		return status.Errorf(codes.Unavailable, "%s is stopping: %v", t.cfg.Node, err)
	}
	return nil
}

type clientStream struct {
	stream grpc.BidiStreamingClient[nodepb.StreamMessage, nodepb.StreamMessage]
}

func (b clientStream) Send(m []byte) error {
	return b.stream.Send(&nodepb.StreamMessage{Payload: m})
}

func (b clientStream) Recv() ([]byte, error) {
	m, err := b.stream.Recv()
	return m.GetPayload(), err
}

func (b clientStream) CloseSend() error { return b.stream.CloseSend() }

type serverStream struct {
	stream grpc.BidiStreamingServer[nodepb.StreamMessage, nodepb.StreamMessage]
}

func (b serverStream) Send(m []byte) error {
	return b.stream.Send(&nodepb.StreamMessage{Payload: m})
}

func (b serverStream) Recv() ([]byte, error) {
	m, err := b.stream.Recv()
	return m.GetPayload(), err
}

func (b serverStream) CloseSend() error { return nil }
