package service

import (
	"context"
	"io"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// snapshotChunkBytes is the approximate size of a snapshot message, as in etcd.
const snapshotChunkBytes = 64 << 10

// StreamSnapshot calls save to write a snapshot, and sends it in chunks. total is an estimate of the snapshot's size.
// The transfer fails if the client receives nothing for SnapshotStallTimeout.
func StreamSnapshot(
	ctx context.Context,
	streams *Streams,
	total int64,
	save func(context.Context, io.Writer) error,
	send func(chunk []byte, left int64) error,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	w := &snapshotWriter{send: send, remaining: total}
	done := make(chan error, 1)
	streams.Go(func() { // may block in send until this function returns
		err := save(ctx, w)
		if err == nil {
			w.remaining = 0
			err = w.flush()
		}
		done <- err
	})
	tick := time.NewTicker(SnapshotStallTimeout / 4)
	defer tick.Stop()
	for {
		select {
		case err := <-done:
			return err
		case <-tick.C:
			if since := w.sending.Load(); since != nil && time.Since(*since) > SnapshotStallTimeout {
				return status.Errorf(codes.DeadlineExceeded, "snapshot canceled: the client read no data for %s",
					SnapshotStallTimeout)
			}
		}
	}
}

// snapshotWriter splits its input into chunks.
type snapshotWriter struct {
	send      func(chunk []byte, left int64) error
	remaining int64 // estimate from the size of this node's store; at least 1 before the last message
	chunk     []byte
	sending   atomic.Pointer[time.Time] // start of the current send
}

func (w *snapshotWriter) Write(b []byte) (int, error) {
	w.chunk = append(w.chunk, b...)
	if len(w.chunk) < snapshotChunkBytes {
		return len(b), nil
	}
	w.remaining = max(1, w.remaining-int64(len(w.chunk)))
	return len(b), w.flush()
}

// flush sends the buffered bytes.
func (w *snapshotWriter) flush() error {
	now := time.Now()
	w.sending.Store(&now)
	err := w.send(w.chunk, w.remaining)
	w.sending.Store(nil)
	w.chunk = nil
	return err
}
