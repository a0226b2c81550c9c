package server

import (
	"context"
	"runtime/metrics"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestCallsReuseGoroutines(t *testing.T) {
	created := func() uint64 {
		sample := []metrics.Sample{{Name: "/sched/goroutines-created:goroutines"}}
		metrics.Read(sample)
		return sample[0].Value.Uint64()
	}
	kv := pb.NewKVClient(serveFake(t, newFakeNode()))
	const calls = 200
	before := created()
	for range calls {
		if _, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("a")}); err != nil {
			t.Fatal(err)
		}
	}
	if got := created() - before; got > calls/2 {
		t.Errorf("got %d new goroutines for %d calls, want at most %d", got, calls, calls/2)
	}
}

func TestCallsDoNotWaitForAWorker(t *testing.T) {
	const calls = 2 * streamWorkers
	var running atomic.Int64
	allRunning := make(chan struct{})
	n := newFakeNode()
	n.write = func(ctx context.Context) (proto.Message, error) {
		if running.Add(1) == calls {
			close(allRunning)
		}
		select {
		case <-allRunning:
			return &pb.PutResponse{}, nil
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	kv := pb.NewKVClient(connect(t, newServer(t, n, Config{RequestTimeout: time.Minute}), listen(t)))
	var clients sync.WaitGroup
	for range calls {
		clients.Go(func() {
			if _, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("a")}); err != nil {
				t.Error(err)
			}
		})
	}
	clients.Wait()
}
