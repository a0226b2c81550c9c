package transport

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/internal/nodepb"
)

var errNoAddress = errors.New("unknown address")

// peer sends frames to one node. It has a queue and a sender goroutine for each class, and a common circuit breaker.
// The breaker is open while there is no stream. Then Send fails at once, and the senders reconnect with exponential
// backoff. A sender exits if the node has no address, for example after its removal, or if no frame of any class was
// sent to the node for idleAfter. The next Send starts a new sender.
type peer struct {
	transport *GRPC
	id        base.NodeID

	mu        sync.Mutex
	queues    [Support + 1]*queue
	conns     [Requests + 1]connection
	up        bool
	tried     bool  // a connection was attempted
	err       error // reason for the last failure
	sent      uint64
	received  atomic.Uint64 // bytes of frames received from the node
	sentBytes uint64
	dropped   uint64
}

// queue contains the pending frames of one class.
type queue struct {
	class  Class
	frames [][]byte
	bytes  int
	signal chan struct{} // capacity 1
	retry  chan struct{} // capacity 1; see resetBackoff

	sentBefore uint64 // peer.sent at the last check for idleness
}

func newPeer(t *GRPC, id base.NodeID) *peer { return &peer{transport: t, id: id} }

// send queues a frame. The first frame of a class starts its sender.
func (p *peer) send(class Class, frame []byte) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	assert.Debug(p.up || !p.tried || p.err != nil, "a peer is down without a reason")
	q := p.queues[class]
	if p.tried && !p.up && (q != nil || !p.hasAddress()) {
		p.dropped++
		return fmt.Errorf("%w: %s: %w", ErrUnreachable, p.id, p.err)
	}
	if q == nil {
		q = &queue{class: class, signal: make(chan struct{}, 1), retry: make(chan struct{}, 1)}
		p.queues[class] = q
		p.transport.wg.Go(func() { p.run(q) })
	}
	if len(q.frames) >= FrameQueueLen || q.bytes+len(frame) > FrameQueueBytes {
		p.dropped++
		return &base.Throttled{What: "frames to " + p.id.String(), RetryAfter: base.ThrottleRetry}
	}
	q.frames = append(q.frames, frame)
	q.bytes += len(frame)
	select {
	case q.signal <- struct{}{}:
	default:
	}
	return nil
}

// run is the sender of one class. It connects, sends frames until the stream breaks, and connects again.
func (p *peer) run(q *queue) {
	pause := base.ReconnectMin
	for p.transport.ctx.Err() == nil {
		began := time.Now()
		err := p.connectAndSend(q)
		if err == nil || p.transport.ctx.Err() != nil {
			return
		}
		p.handleRejection(err)
		p.markDown(q, err)
		if p.retireIfNoAddress(q) {
			return
		}
		if time.Since(began) > base.ReconnectMax {
			pause = base.ReconnectMin // the stream lasted for a while, so this is a new failure
		}
		pause = p.backOff(q, pause)
	}
}

// backOff waits for half to all of pause, and returns the next pause. A reset shortens the wait without ending it, so
// that two nodes whose streams break at once do not reconnect in a busy loop.
func (p *peer) backOff(q *queue, pause time.Duration) time.Duration {
	retry := q.retry
	for {
		select {
		case <-retry:
			pause, retry = base.ReconnectMin, nil
		case <-time.After(pause/2 + rand.N(pause/2+1)):
			return base.ReconnectBackoff.Next(pause)
		case <-p.transport.ctx.Done():
			return pause
		}
	}
}

// resetBackoff makes the senders reconnect soon, because the node has just opened a stream to this one. A node that has
// restarted would otherwise hear nothing for up to ReconnectMax, and tell its clients that it is cut off.
func (p *peer) resetBackoff() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i, c := range p.conns { // gRPC's ResetConnectBackoff is not safe for concurrent use
		if c.ClientConn != nil && c.GetState() == connectivity.TransientFailure {
			_ = c.Close() // it has no streams, and the next one dials again
			p.conns[i] = connection{}
		}
	}
	for _, q := range p.queues {
		if q != nil {
			select {
			case q.retry <- struct{}{}:
			default:
			}
		}
	}
}

// handleRejection handles the error of a peer that considers this node's store a stale copy. The error contains the
// latest start of this node that the peer has recorded, which the StartChecker compares with the store's own history.
func (p *peer) handleRejection(refusal error) {
	if p.transport.cfg.Starts == nil {
		return
	}
	for _, d := range status.Convert(refusal).Details() {
		if recorded, ok := d.(*metapb.Start); ok {
			_ = p.transport.cfg.Starts.Judge(p.id, recorded) // if the store is stale, the StartChecker stops the node
		}
	}
}

func (p *peer) hasAddress() bool {
	_, ok := p.transport.cfg.Resolver.Address(p.id)
	return ok
}

// retireIfNoAddress reports whether the sender of q must exit because the node has no address. The next Send starts a
// new sender.
func (p *peer) retireIfNoAddress(q *queue) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hasAddress() {
		return false
	}
	p.queues[q.class], p.err = nil, errNoAddress
	p.closeConnections()
	return true
}

// retireIfIdle reports whether the sender of q must exit, because nothing was sent to the node since the last call.
// Nodes that share a range always send support, so their connections stay ready for an election.
func (p *peer) retireIfIdle(q *queue) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	assert.Debug(p.queues[q.class] == q, "a sender retires twice")
	idle := p.sent == q.sentBefore && len(q.frames) == 0
	q.sentBefore = p.sent
	if idle {
		p.queues[q.class] = nil
	}
	return idle
}

// connectAndSend opens a stream, sends frames, and returns the error that ended the stream, or nil if it was idle.
func (p *peer) connectAndSend(q *queue) error {
	address, ok := p.transport.cfg.Resolver.Address(p.id)
	if !ok {
		return errNoAddress
	}
	var onError func(error)
	if q.class == Support && p.transport.cfg.OnRefused != nil {
		onError = p.reportRefusal
	}
	conn, err := p.transport.dial(address, onError)
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithCancel(p.transport.ctx)
	defer cancel()
	s, err := nodepb.NewTransportClient(conn).Frames(ctx)
	if err != nil {
		return err
	}
	// The receiver responds only when it ends the stream, so any response means that later frames would be lost.
	ended := make(chan error, 1)
	p.transport.wg.Go(func() {
		err := s.RecvMsg(&nodepb.FramesDone{})
		if err == nil {
			err = fmt.Errorf("%s ended the stream", p.id)
		}
		ended <- err
	})
	send := func(frame *nodepb.Frame) error {
		err := s.Send(frame)
		if errors.Is(err, io.EOF) {
			err = <-ended // Send only reports that the stream has ended; Recv returns the reason
		}
		return err
	}
	if err := send(&nodepb.Frame{Hello: p.transport.hello(p.id, uint32(q.class))}); err != nil {
		return err
	}
	p.markUp()
	var frame nodepb.Frame
	idle := time.NewTicker(idleAfter)
	defer idle.Stop()
	for {
		select {
		case <-q.signal:
		case <-idle.C:
			if p.retireIfIdle(q) {
				return nil
			}
		case err := <-ended:
			return err
		}
		for _, payload := range p.takeAll(q) {
			frame.Payload = payload
			if err := send(&frame); err != nil {
				return err
			}
		}
	}
}

// dial returns a connection, which is established when its first stream is opened. gRPC's reconnect backoff is short,
// because peer.run adds its own backoff. onError, if set, receives the errors of the socket.
func (t *GRPC) dial(address string, onError func(error)) (*grpc.ClientConn, error) {
	options := []grpc.DialOption{
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: base.ReconnectMin, Multiplier: 2, MaxDelay: base.ReconnectMax},
			MinConnectTimeout: base.ConnectTimeout,
		}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(base.MaxFrameBytes+RequestOverheadBytes),
			grpc.MaxCallSendMsgSize(base.MaxFrameBytes+RequestOverheadBytes)),
		grpc.WithInitialWindowSize(1 << 20), grpc.WithInitialConnWindowSize(4 << 20),
		t.withDialer(onError),
	}
	cfg := dial.Config{Credentials: t.cfg.Credentials, OnReadError: onError}
	return dial.Monitored("passthrough:///"+address, cfg, options...)
}

func (p *peer) takeAll(q *queue) [][]byte {
	p.mu.Lock()
	defer p.mu.Unlock()
	assert.Debug(p.queues[q.class] == q, "a sender continues after it has retired")
	assert.Debug(len(q.frames) <= FrameQueueLen && q.bytes <= FrameQueueBytes, "the queued frames exceed their limit")
	assert.Debug(len(q.frames) > 0 || q.bytes == 0, "an empty queue of frames has a size")
	frames := q.frames
	p.sent += uint64(len(frames))
	p.sentBytes += uint64(q.bytes)
	q.frames, q.bytes = nil, 0
	return frames
}

// markUp closes the breaker.
func (p *peer) markUp() {
	p.mu.Lock()
	wasUp := p.up
	p.up, p.tried, p.err = true, true, nil
	p.mu.Unlock()
	if !wasUp {
		p.transport.handler.PeerUp(p.id)
	}
}

// markDown opens the breaker and drops the queue of the class whose stream broke.
func (p *peer) markDown(q *queue, err error) {
	p.mu.Lock()
	assert.Debug(p.queues[q.class] == q, "a retired sender opens the breaker")
	wasUp := p.up || !p.tried
	p.up, p.tried, p.err = false, true, err
	p.dropped += uint64(len(q.frames))
	q.frames, q.bytes = nil, 0
	p.mu.Unlock()
	if wasUp {
		p.transport.handler.PeerDown(p.id, err)
	}
}

// connection is a connection for streams of one kind.
type connection struct {
	*grpc.ClientConn
	address string
}

// connection returns the connection for streams of one kind. It reconnects if the node's address has changed.
func (p *peer) connection(kind StreamKind) (*grpc.ClientConn, error) {
	address, ok := p.transport.cfg.Resolver.Address(p.id)
	if !ok {
		return nil, fmt.Errorf("%w: %s: %w", ErrUnreachable, p.id, errNoAddress)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	c := &p.conns[kind]
	if c.ClientConn != nil && c.address == address {
		return c.ClientConn, nil
	}
	conn, err := p.transport.dial(address, nil /* onError */)
	if err != nil {
		return nil, err
	}
	if c.ClientConn != nil {
		_ = c.Close() // ends its streams to the old address
	}
	*c = connection{conn, address}
	return conn, nil
}

// status returns the peer's status. ok is false if the peer has neither an address nor a running sender.
func (p *peer) status() (s PeerStatus, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s = PeerStatus{
		Node:          p.id,
		Up:            p.up || !p.tried,
		Sent:          p.sent,
		SentBytes:     p.sentBytes,
		ReceivedBytes: p.received.Load(),
		Dropped:       p.dropped,
	}
	_, ok = p.transport.cfg.Resolver.Address(p.id)
	for _, q := range p.queues {
		if q != nil {
			s.Queued += uint64(len(q.frames))
			ok = true
		}
	}
	return s, ok
}

func (p *peer) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closeConnections()
}

// closeConnections closes the connections for streams. The caller holds p.mu.
func (p *peer) closeConnections() {
	for i := range p.conns {
		if c := p.conns[i].ClientConn; c != nil {
			_ = c.Close() // no data is pending
		}
		p.conns[i] = connection{}
	}
}
