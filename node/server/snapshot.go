package server

import (
	"context"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
)

// snapshotChunkBytes is the approximate size of a snapshot message, as in etcd.
const snapshotChunkBytes = 64 << 10

// Snapshot streams a snapshot of the clients' data in the whole cluster (node/maintenance), each keyspace at one
// revision.
func (s *maintenanceService) Snapshot(
	_ *pb.SnapshotRequest, out grpc.ServerStreamingServer[pb.SnapshotResponse],
) error {
	total, _ := s.services.node().Store.DiskUsage()
	started := false
	send := func(chunk []byte, left int64) error {
		resp := &pb.SnapshotResponse{RemainingBytes: uint64(left), Blob: chunk, Version: EtcdVersion}
		if !started {
			resp.Header = s.services.fillHeader(base.KeyspaceDefault, nil)
			started = true
		}
		return out.Send(resp)
	}
	return streamSnapshot(out.Context(), s.streams, total, s.services.node().Maintenance.Snapshot, send)
}

// streamSnapshot calls save to write a snapshot, and sends it in chunks. total is an estimate of the snapshot's size.
// The transfer fails if the client receives nothing for snapshotStallTimeout.
func streamSnapshot(
	ctx context.Context,
	streams *sync.WaitGroup,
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
	tick := time.NewTicker(snapshotStallTimeout / 4)
	defer tick.Stop()
	for {
		select {
		case err := <-done:
			return err
		case <-tick.C:
			if since := w.sending.Load(); since != nil && time.Since(*since) > snapshotStallTimeout {
				return status.Errorf(codes.DeadlineExceeded, "snapshot canceled: the client read no data for %s",
					snapshotStallTimeout)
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
