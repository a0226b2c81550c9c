package server

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// callTracker counts active calls, so that a stop can drain them.
type callTracker struct {
	active   atomic.Int64
	draining atomic.Bool
	closed   atomic.Bool   // no new calls
	idle     chan struct{} // capacity 1: signals that the last call ended while draining
}

func newCalls() *callTracker { return &callTracker{idle: make(chan struct{}, 1)} }

// begin reports whether a call may start. If so, end must be called.
func (c *callTracker) begin() bool {
	c.active.Add(1) // increment before reading closed, because close does the two in the opposite order
	if c.closed.Load() {
		c.end()
		return false
	}
	return true
}

func (c *callTracker) end() {
	assert.Debug(c.active.Load() > 0, "a call ends twice")
	if c.active.Add(-1) == 0 && c.draining.Load() {
		c.signalIdle()
	}
}

func (c *callTracker) signalIdle() {
	select {
	case c.idle <- struct{}{}:
	default:
	}
}

// drain returns when no call is active or abort is closed. Afterwards no call can start.
func (c *callTracker) drain(abort <-chan struct{}) {
	c.draining.Store(true)
	for c.active.Load() != 0 {
		select {
		case <-c.idle:
		case <-abort:
			c.closed.Store(true)
			return
		}
	}
	c.closed.Store(true)
	c.signalIdle() // Stop may wait at the same time as GracefulStop
}

// close lets no further call start, and returns when none is active.
func (c *callTracker) close() {
	c.closed.Store(true)
	c.drain(nil)
}

// GracefulStop sends GOAWAY to clients, drains the active calls, and then ends the remaining streams. Streams stay open
// until then, because calls may wait for messages on streams between nodes. Stop aborts the draining.
func (s *Server) GracefulStop() {
	s.gate.backlog.stop()
	done := make(chan struct{})
	go func() {
		var peers sync.WaitGroup
		peers.Go(s.peers.GracefulStop)
		s.Server.GracefulStop()
		peers.Wait()
		close(done)
	}()
	var web sync.WaitGroup
	web.Go(func() { s.stopHTTP(true /* gracefully */) })
	if s.cfg.Leaving() || time.Since(time.Unix(0, s.lastRequest.Load())) < goAwayDelay {
		select { // clients send further requests until GOAWAY reaches them, even if none is active now
		case <-done:
		case <-time.After(goAwayDelay):
		}
	}
	s.calls.drain(done)
	s.node.Streams.End()
	// All handlers return now. A client that does not read its last messages, such as the end of a watch, would keep
	// its connection open.
	grace := time.NewTimer(streamEndGrace)
	defer grace.Stop()
	select {
	case <-done:
	case <-grace.C:
		s.stopGRPC()
		<-done
	}
	s.node.Streams.Wait()
	web.Wait()
	s.endHTTP()
}

// Stop cancels everything at once.
func (s *Server) Stop() {
	s.calls.closed.Store(true)
	s.node.Streams.End()
	s.stopHTTP(false /* gracefully */)
	s.stopGRPC()
	s.node.Streams.Wait()
	s.endHTTP()
}

// stopGRPC closes all connections of gRPC, and waits for their handlers.
func (s *Server) stopGRPC() {
	_ = s.gate.peers.Close() // cannot fail
	var peers sync.WaitGroup
	peers.Go(s.peers.Stop)
	s.Server.Stop()
	peers.Wait()
}

// runStream runs the handler of a stream until it returns, ctx ends, or the server stops. A handler that waits for the
// next message cannot be interrupted; but the stream ends when runStream returns, and that ends the wait.
func (s *Server) runStream(ctx context.Context, handle func() error) error {
	done := make(chan error, 1)
	s.node.Streams.Go(func() { done <- handle() })
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return context.Cause(ctx) // the required leader is lost, or the client has gone
	case <-s.node.Streams.Ending():
		return base.ErrStopped
	}
}

// cancelOnStop returns a context for a call that may wait indefinitely, such as Lock. It is cancelled when the server
// ends its streams.
func (s *Server) cancelOnStop(ctx context.Context) (callCtx context.Context, end func()) {
	callCtx, cancel := context.WithCancelCause(ctx)
	s.node.Streams.Go(func() {
		select {
		case <-s.node.Streams.Ending():
			cancel(base.ErrStopped)
		case <-callCtx.Done():
		}
	})
	return callCtx, func() { cancel(nil) }
}
