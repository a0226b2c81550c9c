package front

import (
	"container/list"
	"context"
	"net/http"
	"slices"
	"sync"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
)

// stream is a call. The mutex of its connection guards it, and is held in all of this file but makeContext, run, expire and awaitRoom.
type stream struct {
	c        *conn
	id       uint32
	header   *header
	method   *method            // nil if the call is refused before it is known
	deadline time.Time          // zero: none
	ctx      context.Context    // nil while the call is direct
	cancel   context.CancelFunc // of ctx
	changed  sync.Cond          // wakes the handler

	handled bool // a handler is running, or the call is direct
	closed  bool // on the wire

	// The request.
	in     []byte // received, and not taken by the handler
	length int64  // of all that was received
	credit int    // bytes that the client may send
	ended  bool

	// The response.
	headerMD, trailerMD metadata.MD
	started             bool            // the header is sent
	finished            bool            // err is final, and the trailer follows the queue
	err                 error           // the status
	queue               mem.BufferSlice // waits for a window, or for room in the next write
	offset              int             // of the first unsent byte in queue[0]
	queued              int             // unsent bytes
	window              int             // bytes that the client accepts
	turn                *list.Element   // in c.turns
	share               int             // of c.backlog

	// A direct call (direct.go).
	phase   phase
	pending Pending // nil until it has started
	woken   bool
	swept   bool // it has seen a sweep
}

// notGRPC is the body for a request of another protocol.
const notGRPC = "this port serves only gRPC over HTTP/2: use HTTP/1.1\n"

func newStream(c *conn, id uint32, h *header) *stream {
	return &stream{c: c, id: id, header: h, credit: c.cfg.WindowBytes, changed: sync.Cond{L: &c.mu}}
}

func (st *stream) makeContext() {
	ctx := grpc.NewContextWithServerTransportStream(st.header.ctx, transportStream{st})
	if st.deadline.IsZero() {
		st.ctx, st.cancel = context.WithCancel(ctx)
	} else {
		st.ctx, st.cancel = context.WithDeadline(ctx, st.deadline)
	}
}

// open adds the stream to its connection, and starts or refuses the call.
func (st *stream) open(refusal error, ended bool) {
	c := st.c
	c.streams[st.id], st.window = st, c.streamWindow
	switch {
	case st.header.httpStatus != http.StatusOK: // answered at its end
	case refusal != nil:
		st.phase, st.ended = ordinary, ended
		st.finish(refusal)
		c.writable.Signal()
		return
	case st.phase == receiving:
		st.startDirect()
	default:
		st.spawn()
	}
	if ended {
		st.receive(nil, true)
	}
}

// receive takes the next bytes of the request.
func (st *stream) receive(data []byte, last bool) {
	st.length, st.ended = st.length+int64(len(data)), last
	switch declared := st.header.length; {
	case declared >= 0 && (st.length > declared || last && st.length < declared):
		st.reset(http2.ErrCodeProtocol)
	case st.finished:
	case st.header.httpStatus != http.StatusOK:
		if last || st.credit == 0 {
			st.writeHeader()
			st.enqueue(mem.BufferSlice{mem.SliceBuffer(notGRPC)})
			st.finish(st.header.refusal)
			st.c.writable.Signal()
		}
	default:
		if len(data) > cap(st.in)-len(st.in) {
			st.in = slices.Grow(st.in, max(len(data), len(st.in))) // not by the declared size, which costs a client nothing
		}
		st.in = append(st.in, data...)
		st.c.received += len(data)
		if st.phase == receiving {
			st.receiveDirect()
		} else {
			st.changed.Broadcast()
		}
	}
}

// spawn starts the goroutine of a call.
func (st *stream) spawn() {
	if st.ctx == nil {
		st.makeContext()
	}
	if st.closed {
		st.cancel()
	}
	st.handled = true
	go st.run()
}

// run runs the handler, and sends its outcome.
func (st *stream) run() {
	c, m := st.c, st.method
	if !st.deadline.IsZero() {
		defer context.AfterFunc(st.ctx, st.expire)()
	}
	var message mem.BufferSlice
	var err error
	if m.stream != nil {
		info := m.info
		err = c.cfg.Stream(m.impl, st, &info, m.stream)
	} else {
		var resp any
		if st.awaitRoom(); st.pending != nil {
			resp, err = st.pending.Wait(st.ctx)
		} else {
			resp, err = m.unary(m.impl, st.ctx, st.recvOnly, c.cfg.Unary)
		}
		if err == nil {
			message, err = st.encode(resp)
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	st.complete(message, err)
	c.writable.Signal()
}

// expire resets a stream whose deadline has passed, whatever its handler does.
func (st *stream) expire() {
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	if !st.finished {
		st.reset(http2.ErrCodeCancel)
	}
}

// congested reports whether unary calls must wait for the client to read responses.
func (c *conn) congested() bool { return c.backlog >= backlogBytes }

func (st *stream) awaitRoom() {
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	for st.c.congested() && !st.closed {
		st.changed.Wait()
	}
}

// complete ends a call whose handler has returned. message is the response of a successful unary call.
func (st *stream) complete(message mem.BufferSlice, err error) {
	if st.closed || st.finished {
		message.Free()
	} else if st.method.unary != nil && err == nil {
		st.send(message)
		st.share = min(st.queued, backlogShareBytes)
		st.c.backlog += st.share
	}
	st.finish(err)
	st.handled = false
	st.release()
}

// finish sets the status, and sends it behind the queued messages. Only the first status counts.
func (st *stream) finish(err error) {
	if st.closed || st.finished {
		return
	}
	st.finished, st.err = true, err
	if st.queued == 0 {
		st.writeTrailer()
	} else {
		st.interrupt()
	}
}

// interrupt ends everything that the goroutines of a handler may wait for.
func (st *stream) interrupt() {
	// A context at its deadline is about to end by itself, and must report that as the reason.
	if st.cancel != nil && (st.deadline.IsZero() || time.Now().Before(st.deadline)) {
		st.cancel()
	}
	st.c.received -= len(st.in)
	st.in = nil
	st.changed.Broadcast()
}

// reset closes the stream without a status.
func (st *stream) reset(code http2.ErrCode) {
	if !st.closed {
		st.c.writeReset(st.id, code)
		st.close()
	}
}

// close drops what is unsent, and cancels the call.
func (st *stream) close() {
	if st.closed {
		return
	}
	c := st.c
	st.closed = true
	st.queue.Free()
	st.queue, st.queued = nil, 0
	st.schedule()
	st.interrupt()
	was := c.congested()
	if c.backlog -= st.share; was && !c.congested() {
		for _, other := range c.streams {
			other.changed.Broadcast()
		}
	}
	if st.phase != ordinary && st.phase != running {
		st.detach()
	}
	st.release()
}

// release forgets a stream once its handler has returned too. Until then it counts against MaxStreams, so that resetting streams starts no more handlers.
func (st *stream) release() {
	if st.closed && !st.handled {
		delete(st.c.streams, st.id)
		st.c.checkIdle()
	}
}
