package front

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
)

// DirectHandler starts a unary call on the loop of its connection, so it must not wait for anything. An error is the status of the call.
type DirectHandler func(Call) (Pending, error)

// Pending is a direct call that has started. Either Poll succeeds, or Wait is called: exactly once, even if the client has gone.
type Pending interface {
	// Poll is called on the loop, at most once, after Call.Wake. It returns the response, or false if the call has failed or would have to wait.
	Poll() (resp any, ok bool)
	// Wait completes the call in a goroutine: after Poll has returned false, or instead of Poll if the call is slow or cancelled. ctx is that of an
	// ordinary handler.
	Wait(ctx context.Context) (resp any, err error)
}

// Call is a direct call.
type Call struct{ st *stream }

// Context returns a context with the peer and the metadata of the call, which accepts grpc.SetTrailer. It has no deadline, and ends with the connection.
func (c Call) Context() context.Context {
	return grpc.NewContextWithServerTransportStream(c.st.header.ctx, transportStream{c.st})
}

// Deadline returns the client's deadline, if it has one.
func (c Call) Deadline() (time.Time, bool) { return c.st.deadline, !c.st.deadline.IsZero() }

// Decode decodes the request. It must be called once, by the DirectHandler.
func (c Call) Decode(req any) error { return c.st.recvOnly(req) }

// Wake asks for Poll. Any goroutine may call it at any time, also the DirectHandler itself. It does not block.
func (c Call) Wake() {
	st := c.st
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	st.woken = true
	if st.phase == waiting {
		st.phase, st.c.steps = queued, append(st.c.steps, st)
		st.c.runnable.Signal()
	}
}

// phase is the state of a direct call. From each, detach leads to ordinary.
type phase uint8

const (
	ordinary  phase = iota // the call has a goroutine, or is over
	receiving              // its request is incomplete
	queued                 // for the loop
	running                // in its DirectHandler or Poll
	waiting                // for Wake
)

// startDirect counts a new direct call. c.mu is held, here and in all methods of a stream in this file.
func (st *stream) startDirect() {
	c := st.c
	st.handled = true
	c.direct++
	if c.sweeping {
		return
	}
	if c.sweeping = true; c.sweepTimer == nil {
		c.sweepTimer = time.AfterFunc(sweepInterval, c.sweep)
	} else {
		c.sweepTimer.Reset(sweepInterval)
	}
}

// receiveDirect queues a call whose request is complete. The reader wakes the loop later.
func (st *stream) receiveDirect() {
	switch size := prefixBytes + declaredSize(st.in); {
	case size > directBytes || int64(len(st.in)) > size || st.c.stalled:
		st.detach()
	case st.ended:
		st.phase, st.c.steps = queued, append(st.c.steps, st)
	}
}

// loop advances direct calls in batches, and wakes the writer after each.
func (c *conn) loop() {
	var batch []*stream
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.state != closed {
		if len(c.steps) == 0 {
			c.runnable.Wait()
			continue
		}
		batch, c.steps = c.steps, batch[:0]
		for _, st := range batch {
			if st.phase == queued {
				st.step()
				c.stalled = false
			}
		}
		clear(batch)
		if c.completed {
			c.completed = false
			c.writable.Signal()
		}
	}
}

// step starts a call, or polls it, or both. It releases c.mu meanwhile.
func (st *stream) step() {
	c := st.c
	if c.congested() {
		st.detach()
		return
	}
	st.phase = running
	if st.pending == nil {
		c.mu.Unlock()
		pending, err := st.method.direct(Call{st})
		c.mu.Lock()
		switch st.pending = pending; {
		case err != nil:
			st.completeDirect(nil, err)
			return
		case st.closed:
			st.detach()
			return
		case !st.woken:
			st.phase = waiting
			return
		}
	}
	c.mu.Unlock()
	resp, ok := st.pending.Poll()
	if !ok {
		c.mu.Lock()
		st.detach()
		return
	}
	message, err := st.encode(resp)
	c.mu.Lock()
	st.completeDirect(message, err)
}

func (st *stream) completeDirect(message mem.BufferSlice, err error) {
	st.phase, st.pending = ordinary, nil
	st.c.direct--
	st.c.completed = true
	st.complete(message, err)
}

// detach continues a direct call in a goroutine.
func (st *stream) detach() {
	st.phase = ordinary
	st.c.direct--
	st.spawn()
}

// sweep detaches the calls that were direct at the previous sweep too. If the loop is stuck, for instance on a disk, new calls bypass it.
func (c *conn) sweep() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, st := range c.streams {
		switch {
		case st.phase == ordinary:
		case !st.swept:
			st.swept = true
		case st.phase == running:
			c.stalled = true
		default:
			st.detach()
		}
	}
	c.writable.Signal()
	if c.sweeping = c.direct > 0; c.sweeping {
		c.sweepTimer.Reset(sweepInterval)
	}
}
