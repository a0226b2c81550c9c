package cairntest_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/cairntest"
	"github.com/cairndb/cairn/client"
)

// TestSessionKeysLiveUntilClose kills the leader, and waits for longer than the TTL.
func TestSessionKeysLiveUntilClose(t *testing.T) {
	cluster := cairntest.Start(t, 3)
	ctx, c := testContext(t), cluster.Client()
	s, err := c.NewSession(ctx, 3*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.PutLeased(ctx, "here", []byte("v"), s.Lease().ID); err != nil {
		t.Fatal(err)
	}
	st, err := c.TimeToLive(ctx, s.Lease().ID, true)
	if err != nil || st.TTL != 3*time.Second || !slices.Equal(st.Keys, []string{"here"}) {
		t.Errorf("TimeToLive: got %+v, %v; want TTL 3s, key here", st, err)
	}
	ids, err := c.Leases(ctx)
	if err != nil || !slices.Equal(ids, []int64{s.Lease().ID}) {
		t.Errorf("Leases: got %v, %v; want only the session's", ids, err)
	}
	cluster.Kill(cluster.Leader("default", "here"))
	longerThanTTL := time.NewTimer(4 * time.Second)
	defer longerThanTTL.Stop()
	select {
	case <-s.Done():
		t.Fatalf("session ended: %v", s.Err())
	case <-longerThanTTL.C:
	}
	if _, found, err := c.Get(ctx, "here"); err != nil || !found {
		t.Errorf("get during the session: found %v, %v; want the key", found, err)
	}
	if err := s.Close(ctx); err != nil {
		t.Error(err)
	}
	if _, found, err := c.Get(ctx, "here"); err != nil || found {
		t.Errorf("get after Close: found %v, %v; want no key", found, err)
	}
	if _, err := c.TimeToLive(ctx, s.Lease().ID, false); !errors.Is(err, client.ErrLeaseNotFound) {
		t.Errorf("TimeToLive after Close: got %v, want ErrLeaseNotFound", err)
	}
	if _, err := c.PutLeased(ctx, "here", nil, s.Lease().ID); !errors.Is(err, client.ErrLeaseNotFound) {
		t.Errorf("PutLeased after Close: got %v, want ErrLeaseNotFound", err)
	}
}

func mustSession(t *testing.T, ctx context.Context, c *client.Client) *client.Session {
	t.Helper()
	s, err := c.NewSession(ctx, 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Orphan)
	return s
}

func TestTryLockFailsWhileLockIsHeld(t *testing.T) {
	ctx := testContext(t)
	c := cairntest.Start(t, 1).Client()
	a, b := mustSession(t, ctx, c).Mutex("m"), mustSession(t, ctx, c).Mutex("m")
	first, held, err := a.TryLock(ctx)
	if err != nil || !held {
		t.Fatalf("TryLock of a free lock: held %v, %v; want true", held, err)
	}
	if again, err := a.Lock(ctx); err != nil || again != first {
		t.Errorf("Lock by the owner: got token %d, %v; want %d", again, err, first)
	}
	if _, held, err := b.TryLock(ctx); err != nil || held {
		t.Errorf("TryLock of a held lock: held %v, %v; want false", held, err)
	}
	if err := errors.Join(a.Unlock(ctx), a.Unlock(ctx)); err != nil {
		t.Error(err)
	}
	second, held, err := b.TryLock(ctx)
	if err != nil || !held || second <= first {
		t.Errorf("TryLock after Unlock: got token %d, held %v, %v; want more than %d, true", second, held, err, first)
	}
	for _, m := range []*client.Mutex{a, b} {
		r, err := c.Txn(ctx, client.Txn{If: client.If(m.Held()), Then: client.Do(client.PutOp("guarded", nil))})
		if err != nil || r.Succeeded != (m == b) {
			t.Errorf("write guarded by Held: got %+v, %v; want success %v", r, err, m == b)
		}
	}
}

// A Lock that fails gives up only its own claim: the session keeps the lock if another of its Mutexes holds the lock or
// waits for it.
func TestFailedLockKeepsLockOfSession(t *testing.T) {
	ctx := testContext(t)
	c := cairntest.Start(t, 1).Client()
	canceled, cancel := context.WithCancel(ctx)
	cancel()
	holds := func(m *client.Mutex) bool {
		t.Helper()
		r, err := c.Txn(ctx, client.Txn{If: client.If(m.Held()), Then: client.Do(client.PutOp("guarded", nil))})
		if err != nil {
			t.Fatal(err)
		}
		return r.Succeeded
	}

	s, other := mustSession(t, ctx, c), mustSession(t, ctx, c)
	m := s.Mutex("m")
	if _, err := m.Lock(ctx); err != nil {
		t.Fatal(err)
	}
	for name, again := range map[string]*client.Mutex{"same": m, "another": s.Mutex("m")} {
		if _, err := again.Lock(canceled); !errors.Is(err, context.Canceled) {
			t.Errorf("Lock of %s Mutex with a canceled context = %v, want context.Canceled", name, err)
		}
		if !holds(m) {
			t.Fatalf("session lost its lock when a Lock of %s Mutex was canceled", name)
		}
	}

	// A shared lock is released with the last Mutex that holds it.
	shared := s.Mutex("m")
	if _, err := shared.Lock(ctx); err != nil {
		t.Fatal(err)
	}
	if err := m.Unlock(ctx); err != nil || !holds(shared) {
		t.Errorf("Unlock of one of two holders: error %v, the other holds the lock: %t, want true", err, holds(shared))
	}
	if err := shared.Unlock(ctx); err != nil || holds(shared) {
		t.Errorf("Unlock of the last holder: error %v, it still holds the lock: %t, want false", err, holds(shared))
	}

	// Two calls of a session wait for a lock that another session holds. The second gives up; the first still gets the
	// lock.
	owner := other.Mutex("m")
	if _, err := owner.Lock(ctx); err != nil {
		t.Fatal(err)
	}
	locked := make(chan error, 1)
	go func() {
		_, err := m.Lock(ctx)
		locked <- err
	}()
	for queued := 0; queued < 2; {
		page, err := c.GetRange(ctx, client.Query{Span: client.Prefix("m/")})
		if err != nil {
			t.Fatal(err)
		}
		queued = len(page.KVs)
	}
	short, cancelShort := context.WithTimeout(ctx, 50*time.Millisecond)
	defer cancelShort()
	if _, err := s.Mutex("m").Lock(short); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Lock of a held lock = %v, want context.DeadlineExceeded", err)
	}
	if err := owner.Unlock(ctx); err != nil {
		t.Fatal(err)
	}
	if err := <-locked; err != nil || !holds(m) {
		t.Errorf("Lock after another call of its session gave up = %v, want the lock", err)
	}
}
