package cairntest_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/cairntest"
	"github.com/cairndb/cairn/client"
)

// TestWatchReturnsEachRevisionOnceDespiteRestarts runs several kinds of watches while all nodes restart.
func TestWatchReturnsEachRevisionOnceDespiteRestarts(t *testing.T) {
	cluster := cairntest.Start(t, 3)
	ctx, c := testContext(t), cluster.Client()
	const writes = 300
	first, err := c.Put(ctx, "w/first", nil)
	if err != nil {
		t.Fatal(err)
	}
	var written []int64
	watchCtx, stopWatches := context.WithCancel(ctx)
	defer stopWatches()
	var wg sync.WaitGroup
	seen := make([][]int64, 6)
	for i := range seen {
		o := client.WatchOptions{Span: client.Prefix("w/"), From: first + 1, PrevKV: i%2 == 0}
		if i >= 3 {
			o.Span = client.All()
		}
		wg.Go(func() {
			for u, err := range c.Watch(watchCtx, o) {
				if err != nil {
					if watchCtx.Err() == nil {
						t.Errorf("watch %d: %v", i, err)
					}
					return
				}
				if n := len(u.Events); n != 2 {
					t.Errorf("revision %d: got %d events, want 2", u.Revision, n)
				}
				for _, e := range u.Events {
					if o.PrevKV && (e.Prev == nil) != (e.Version == 1) || !o.PrevKV && e.Prev != nil {
						t.Errorf("%s at revision %d, version %d, PrevKV %v: got previous version %v",
							e.Key, e.ModRevision, e.Version, o.PrevKV, e.Prev)
					}
				}
				seen[i] = append(seen[i], u.Revision)
				if len(seen[i]) == writes {
					return
				}
			}
		})
	}
	for i := range writes {
		r, err := c.Txn(ctx, client.Txn{Then: client.Do(
			client.PutOp(fmt.Sprintf("w/%d", i%7), fmt.Append(nil, i)),
			client.PutOp(fmt.Sprintf("w/%d", 10+i%5), nil))})
		if err != nil { // no write is ambiguous, because nodes stop and start only between writes
			t.Fatal(err)
		}
		written = append(written, r.Revision)
		switch i {
		case writes / 3:
			cluster.Stop((cluster.Leader("default", "w/") + 1) % 3)
		case writes / 2:
			for n := range 3 {
				cluster.Restart(n)
			}
		}
	}
	wg.Wait()
	for i := range seen {
		if !slices.Equal(seen[i], written) {
			t.Errorf("watch %d: got %d revisions, want the %d written ones in order", i, len(seen[i]), len(written))
		}
	}
}

func TestWatchOfCompactedRevisionReturnsEarliestAvailable(t *testing.T) {
	ctx := testContext(t)
	c := cairntest.Start(t, 1).Client()
	var last int64
	for range 10 {
		var err error
		if last, err = c.Put(ctx, "k", nil); err != nil {
			t.Fatal(err)
		}
	}
	if err := c.Compact(ctx, last-2); err != nil {
		t.Fatal(err)
	}
	for _, err := range c.Watch(ctx, client.WatchOptions{Span: client.Key("k"), From: last - 5}) {
		var compacted *client.Compacted
		if !errors.As(err, &compacted) || compacted.Revision != last-2 {
			t.Errorf("got %v, want *Compacted with revision %d", err, last-2)
		}
	}
	var seen []int64
	for u, err := range c.Watch(ctx, client.WatchOptions{Span: client.Key("k"), From: last - 2}) {
		if err != nil {
			t.Fatal(err)
		}
		seen = append(seen, u.Revision)
		if u.Revision == last {
			break
		}
	}
	if len(seen) != 3 {
		t.Errorf("got revisions %v, want the last 3", seen)
	}
}

func TestWatchKeepsOrderAcrossSplits(t *testing.T) {
	ctx := testContext(t)
	c := cairntest.Start(t, 3).Client()
	if _, err := c.CreateKeyspace(ctx, "shards", false); err != nil {
		t.Fatal(err)
	}
	kv := c.Keyspace("shards")
	if _, _, err := c.SplitRange(ctx, "shards", "k5"); err != nil {
		t.Fatal(err)
	}
	const writes = 200
	watching := make(chan struct{})
	done := make(chan []string)
	go func() {
		var got []string
		defer func() { done <- got }()
		for u, err := range kv.Watch(ctx, client.WatchOptions{}) {
			if err != nil {
				t.Error(err)
				return
			}
			if len(u.Events) == 0 {
				close(watching)
			}
			for _, e := range u.Events {
				got = append(got, string(e.Value))
				if len(got) == writes {
					return
				}
			}
		}
	}()
	<-watching
	var want []string
	for i := range writes {
		if _, err := kv.Put(ctx, fmt.Sprintf("k%d", i%10), fmt.Append(nil, i)); err != nil {
			t.Fatal(err)
		}
		want = append(want, fmt.Sprint(i))
		if i == writes/2 {
			if _, _, err := c.SplitRange(ctx, "shards", "k3"); err != nil {
				t.Fatal(err)
			}
		}
	}
	if got := <-done; !slices.Equal(got, want) {
		t.Errorf("got values %v, want %v", got, want)
	}
}

// TestLockTokensIncrease also checks that a lock is released when the lease of its owner expires, and that a cancelled
// Lock leaves the queue.
func TestLockTokensIncrease(t *testing.T) {
	cluster := cairntest.Start(t, 3)
	ctx, c := testContext(t), cluster.Client()
	const sessions, rounds = 5, 4
	var (
		wg     sync.WaitGroup
		mu     sync.Mutex
		tokens []int64
		inside int
	)
	for range sessions {
		s := mustSession(t, ctx, c)
		wg.Go(func() {
			m := s.Mutex("m")
			for range rounds {
				token, err := m.Lock(ctx)
				if err != nil {
					t.Error(err)
					return
				}
				mu.Lock()
				inside++
				tokens = append(tokens, token)
				if inside != 1 {
					t.Errorf("got %d owners at once, want 1", inside)
				}
				mu.Unlock()
				mu.Lock()
				inside--
				mu.Unlock()
				if err := m.Unlock(ctx); err != nil {
					t.Error(err)
				}
			}
		})
	}
	wg.Wait()
	if len(tokens) != sessions*rounds || !slices.IsSorted(tokens) {
		t.Errorf("got tokens %v, want %d increasing ones", tokens, sessions*rounds)
	}
	orphan, err := c.NewSession(ctx, 2*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := orphan.Mutex("m").Lock(ctx); err != nil {
		t.Fatal(err)
	}
	orphan.Orphan()
	began := time.Now()
	if _, err := mustSession(t, ctx, c).Mutex("m").Lock(ctx); err != nil {
		t.Error(err)
	}
	t.Logf("acquired the lock of an orphaned session with a TTL of 2s after %s", time.Since(began))
	short, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
	defer cancel()
	if _, err := mustSession(t, ctx, c).Mutex("m").Lock(short); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Lock of a held lock: got %v, want context.DeadlineExceeded", err)
	}
	page, err := c.GetRange(ctx, client.Query{Span: client.Prefix("m/")})
	if err != nil || len(page.KVs) != 1 {
		t.Errorf("queue after a timed-out Lock: got %v, %v; want only the owner", page, err)
	}
}

func TestLeadersReturnsEachLeaderAndValue(t *testing.T) {
	ctx := testContext(t)
	c := cairntest.Start(t, 1).Client()
	observed := make(chan string, 10)
	watchCtx, stopWatch := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stopWatch()
	wg.Go(func() {
		for kv, err := range c.Leaders(watchCtx, "e") {
			if err != nil {
				return
			}
			observed <- string(kv.Value)
		}
	})
	expect := func(want string) {
		t.Helper()
		select {
		case got := <-observed:
			if got != want {
				t.Errorf("got leader %s, want %s", got, want)
			}
		case <-ctx.Done():
			t.Fatalf("got no leader, want %s", want)
		}
	}
	a, b := mustSession(t, ctx, c).Election("e"), mustSession(t, ctx, c).Election("e")
	first, err := a.Campaign(ctx, []byte("a"))
	if err != nil {
		t.Fatal(err)
	}
	expect("a")
	if err := b.Proclaim(ctx, []byte("b")); !errors.Is(err, client.ErrNotLeader) {
		t.Errorf("Proclaim by a session that is not a candidate: got %v, want ErrNotLeader", err)
	}
	next := make(chan int64)
	go func() {
		token, err := b.Campaign(ctx, []byte("b"))
		if err != nil {
			t.Error(err)
		}
		next <- token
	}()
	// The second leader queues first, so its key is older than the last value of the first.
	for queued := int64(0); queued < 2; {
		if queued, _, err = c.Count(ctx, client.Prefix("e/")); err != nil {
			t.Fatal(err)
		}
	}
	if err := a.Proclaim(ctx, []byte("a2")); err != nil {
		t.Error(err)
	}
	expect("a2")
	if err := a.Resign(ctx); err != nil {
		t.Error(err)
	}
	if second := <-next; second <= first {
		t.Errorf("got token %d of the second leader, want more than %d", second, first)
	}
	expect("b")
	if kv, found, err := c.KV.Leader(ctx, "e"); err != nil || !found || string(kv.Value) != "b" {
		t.Errorf("Leader: got %v, found %v, %v; want value b", kv, found, err)
	}
}
