package cairntest_test

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"testing"
	"time"

	"go.uber.org/goleak"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/cairntest"
	"github.com/cairndb/cairn/client"
)

// TestMain fails if a cluster leaves goroutines behind.
func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

func TestClusterServesClientsAfterStart(t *testing.T) {
	for _, n := range []int{1, 3} {
		began := time.Now()
		c := cairntest.Start(t, n)
		t.Logf("%d nodes in %s", n, time.Since(began).Round(time.Millisecond))
		if len(c.Endpoints()) != n {
			t.Errorf("got endpoints %s, want %d", c, n)
		}
		if _, err := c.Client().Put(testContext(t), "k", []byte("v")); err != nil {
			t.Error(err)
		}
		etcd, err := clientv3.New(c.EtcdConfig())
		if err != nil {
			t.Fatal(err)
		}
		if r, err := etcd.Get(testContext(t), "k"); err != nil || r.Count != 1 {
			t.Errorf("etcd client: got %v, %v; want one key", r, err)
		}
		if err := etcd.Close(); err != nil {
			t.Error(err)
		}
	}
}

func TestWritesContinueWithoutLeaderNode(t *testing.T) {
	c := cairntest.Start(t, 3)
	ctx, cl := testContext(t), c.Client()
	for _, stop := range []func(int){c.Kill, c.Stop} {
		stopped := c.Leader("default", "k")
		before, err := cl.Put(ctx, "k", []byte("before"))
		if err != nil {
			t.Fatal(err)
		}
		stop(stopped)
		for {
			rev, err := cl.Put(ctx, "k", []byte("after"))
			if errors.As(err, new(*client.Ambiguous)) {
				continue // it was pending when the leader stopped
			}
			if err != nil || rev <= before {
				t.Fatalf("put: got revision %d, %v; want more than %d", rev, err, before)
			}
			break
		}
		if c.Leader("default", "k") == stopped {
			t.Errorf("got the stopped node %d as leader", stopped)
		}
		c.Restart(stopped)
		kv, found, err := cl.Get(ctx, "k")
		if err != nil || !found || string(kv.Value) != "after" {
			t.Errorf("get after the restart: got %v, found %v, %v; want value after", kv, found, err)
		}
	}
}

func TestValidateRejectsNumberOfNodes(t *testing.T) {
	for _, n := range []int{-1, 0, 10} {
		if err := (&cairntest.Config{Nodes: n}).Validate(); err == nil {
			t.Errorf("%d nodes: got no error", n)
		}
	}
}

// A program that embeds a node may stop and start it any number of times. Each node holds several megabytes.
func TestStoppedNodeLeavesNothingInTheHeap(t *testing.T) {
	const restarts, allowedBytes = 6, 2 << 20
	c := cairntest.Start(t, 3)
	heapAfterRestart := func() int64 {
		c.Stop(2)
		c.Restart(2)
		runtime.GC()
		runtime.GC() // a sync.Pool takes two collections to empty
		var stats runtime.MemStats
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	var heaps []int64
	for range 2 * restarts {
		heaps = append(heaps, heapAfterRestart())
	}
	if grown := slices.Min(heaps[restarts:]) - slices.Min(heaps[:restarts]); grown > allowedBytes {
		t.Errorf("the heap has grown by %d bytes in %d restarts: %v", grown, restarts, heaps)
	}
}
