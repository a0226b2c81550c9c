package store

import (
	"errors"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
)

func TestBurstOfRequestsSharesPasses(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // as on a busy node, no other processor is idle
	// In virtual time, no yield is slow.
	synctest.Test(t, testBurstOfRequests)
}

func testBurstOfRequests(t *testing.T) {
	s, err := New(Config{Engine: engine.NewMem(), Node: 1, Incarnation: 1, Loops: 1})
	must(t, err)
	defer s.Stop()
	must(t, s.Start(nil)) // without replicas, it sends nothing, and each pass refuses its reads
	synctest.Wait()
	// A busy node also has earlier requests that wait for other nodes.
	s.waiters.add(s.nextID.Add(1), waiter{done: func(proto.Message, error) {}, deadline: base.Never})

	const reads, maxPasses = 200, 40
	passes := &s.worker(base.RangeDefault).passes
	before := passes.Load()
	var burst sync.WaitGroup
	for range reads {
		burst.Go(func() {
			if err := s.AwaitRead(t.Context(), base.RangeDefault); !errors.As(err, new(*base.RangeMoved)) {
				t.Errorf("got error %v, want a RangeMoved", err)
			}
		})
	}
	burst.Wait()
	if got := passes.Load() - before; got > maxPasses {
		t.Errorf("got %d passes for %d reads, want at most %d", got, reads, maxPasses)
	}
}

func TestOnlySlowYieldsCauseBackoff(t *testing.T) {
	for _, c := range []struct {
		took     time.Duration
		gathered int
		want     time.Duration
	}{
		{time.Millisecond, 0, 0},
		{20 * time.Millisecond, 200, 0},
		{20 * time.Millisecond, 2, 400 * time.Millisecond},
		{time.Hour, 0, maxYieldBackoff},
	} {
		if got := yieldBackoff(c.took, c.gathered); got != c.want {
			t.Errorf("%d requests in %s: got a backoff of %s, want %s", c.gathered, c.took, got, c.want)
		}
	}
}
