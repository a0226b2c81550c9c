package lessor_test

import (
	"errors"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/lessor"
)

func records(n int, ttl int64) []*kvpb.LeaseRecord {
	out := make([]*kvpb.LeaseRecord, n)
	for i := range out {
		out[i] = &kvpb.LeaseRecord{Id: int64(i + 1), Ttl: ttl, GrantedRevision: int64(i + 1)}
	}
	return out
}

func TestGrantTTL(t *testing.T) {
	for asked, want := range map[int64]int64{
		-5:               base.LeaseMinTTL,
		0:                base.LeaseMinTTL,
		1:                base.LeaseMinTTL,
		60:               60,
		base.LeaseMaxTTL: base.LeaseMaxTTL,
	} {
		if got, err := lessor.GrantTTL(asked); got != want || err != nil {
			t.Errorf("GrantTTL(%d): got %d, error %v", asked, got, err)
		}
	}
	if _, err := lessor.GrantTTL(base.LeaseMaxTTL + 1); !errors.Is(err, rpctypes.ErrGRPCLeaseTTLTooLarge) {
		t.Error(err)
	}
}

// TestConcurrentRevokesAreLimited: ten thousand leases that expire at once are revoked as fast as possible, with a
// limited number of pending revokes.
func TestConcurrentRevokesAreLimited(t *testing.T) {
	const n = 10_000
	now := base.Instant(0)
	l := lessor.New(now, nil /* clock */)
	l.Load(records(n, 2), now)
	ended, first := 0, base.Instant(0)
	for steps := 0; l.Len() > 0; steps++ {
		if steps > 100 {
			t.Fatalf("got no revokes, although %d leases are left", l.Len())
		}
		revokes, wake := l.Step(now, base.Never)
		if len(revokes) > lessor.LeaseRevokesAtOnce {
			t.Fatalf("got %d revokes at once, which exceeds the limit", len(revokes))
		}
		if ended == 0 && len(revokes) > 0 {
			first = now
		}
		for _, r := range revokes {
			l.Remove(r.ID, r.Granted)
			ended++
		}
		if len(revokes) == 0 {
			now = wake
		}
	}
	if ended != n || first != base.Instant(2*time.Second) || now != first {
		t.Errorf("%d leases ended between %s and %s", ended, time.Duration(first), time.Duration(now))
	}
}

// TestRevokesAreTimely: a lessor revokes in time if it is stepped at the requested times, and does not request a step
// for each renewal.
func TestRevokesAreTimely(t *testing.T) {
	const n = 10_000
	l := lessor.New(0, nil /* clock */)
	l.Load(records(n, 10), 0)
	ends := map[int64]base.Instant{}
	steps := 0
	for i, now := int64(0), base.Instant(0); l.Len() > 0; steps++ {
		// Each lease is renewed once, at some time within ten seconds.
		for ; i < n && now < base.Instant(10*time.Second); i++ {
			if at := base.Instant(i * int64(10*time.Second) / n); at > now {
				break
			}
			if ttl, _ := l.KeepAlive(i+1, now); ttl != 10 {
				t.Fatalf("KeepAlive(%d) at %d: lease not found", i+1, now)
			}
			ends[i+1] = now.Add(10 * time.Second)
		}
		revokes, wake := l.Step(now, base.Never)
		for _, r := range revokes {
			end := max(ends[r.ID], base.Instant(10*time.Second))
			if now < end || now.Sub(end) > lessor.MinStepInterval {
				t.Fatalf("lease %d is revoked %s after its expiry", r.ID, now.Sub(end))
			}
			l.Remove(r.ID, r.Granted)
		}
		now = wake
	}
	if most := int(20*time.Second/lessor.MinStepInterval) + 1; steps > most {
		t.Errorf("got %d steps, want at most %d", steps, most)
	}
}

// TestRevokesAreRepeated: a revoke without a known outcome is repeated, as is one that another node started.
func TestRevokesAreRepeated(t *testing.T) {
	now := base.Instant(0)
	l := lessor.New(now, nil /* clock */)
	l.Load(records(1, 2), now)
	l.Put(&kvpb.LeaseRecord{Id: 7, Ttl: 60, GrantedRevision: 7, Ending: true}, now)
	asked := map[int64][]time.Duration{}
	for now < base.Instant(20*time.Second) {
		revokes, _ := l.Step(now, base.Never)
		for _, r := range revokes {
			asked[r.ID] = append(asked[r.ID], time.Duration(now))
		}
		now = now.Add(lessor.LessorInterval)
	}
	if got := asked[1]; len(got) != 2 || got[0] != 2*time.Second || got[1] != 2*time.Second+lessor.RevokeTimeout {
		t.Errorf("revokes of lease 1: got %v", got)
	}
	if got := asked[7]; len(got) != 1 || got[0] != lessor.RemoteRevokeTimeout {
		t.Errorf("revokes of lease 7: got %v", got)
	}
	// A new leader does not know when the revoke was started.
	l = lessor.New(now, nil /* clock */)
	l.Load([]*kvpb.LeaseRecord{{Id: 7, Ttl: 60, GrantedRevision: 7, Ending: true}}, now)
	if revokes, _ := l.Step(now, base.Never); len(revokes) != 1 {
		t.Errorf("new leader: got revokes %v, want none yet", revokes)
	}
}

// TestLeasesFollowSplitAndMerge: leases that a split moves to another range are not revoked here, and those that a
// merge adds get their full TTL.
func TestLeasesFollowSplitAndMerge(t *testing.T) {
	now := base.Instant(0)
	l := lessor.New(now, nil /* clock */)
	all := records(4, 2)
	l.Load(all[:2], now)
	for ; now <= base.Instant(time.Second); now = now.Add(lessor.LessorInterval) {
		l.Step(now, base.Never)
	}
	l.Retain(func(id int64) bool { return id == 2 })
	l.Load(all[1:], now) // includes known leases
	if left, ok := l.Remaining(2, now); !ok || left > time.Second {
		t.Errorf("lease 2: got %s remaining, found %v", left, ok)
	}
	if left, ok := l.Remaining(3, now); !ok || left != 2*time.Second {
		t.Errorf("lease 3: got %s remaining, found %v", left, ok)
	}
	if _, ok := l.Remaining(1, now); ok {
		t.Error("lease 1 still exists after the split")
	}
	if ttl, ending := l.KeepAlive(1, now); ttl != 0 || ending {
		t.Errorf("KeepAlive(1) after the split: got TTL %d, ending %v", ttl, ending)
	}
}

// TestLeaseIsEndingUntilRevoked: an expired lease is ending until its revoke is applied, as is one that is being
// revoked in several ranges. It exists and has no time left.
func TestLeaseIsEndingUntilRevoked(t *testing.T) {
	now := base.Instant(0)
	l := lessor.New(now, nil /* clock */)
	l.Load(records(2, 2), now)
	l.Put(&kvpb.LeaseRecord{Id: 2, Ttl: 2, GrantedRevision: 2, Ending: true}, now)
	is := func(id int64, want bool, when string) {
		t.Helper()
		ttl, ending := l.KeepAlive(id, now)
		left, known := l.Remaining(id, now)
		if ttl != 0 || left != 0 || ending != want || known != want {
			t.Errorf("lease %d %s: got a TTL of %d s, ending %v; %s remaining, found %v",
				id, when, ttl, ending, left, known)
		}
	}
	is(2, true, "with a started revoke")
	l.Step(now, base.Never)
	for now < base.Instant(2*time.Second) {
		now = now.Add(lessor.LessorInterval)
		l.Step(now.Add(-1), base.Never)
	}
	is(1, true, "after its expiry, before the next step")
	revokes, _ := l.Step(now, base.Never)
	if len(revokes) != 1 || revokes[0].ID != 1 {
		t.Fatalf("got revokes %v", revokes)
	}
	is(1, true, "with a pending revoke")
	l.Failed(revokes[0], now)
	is(1, true, "after a failed revoke")
	for id := int64(1); id <= 2; id++ {
		l.Remove(id, id)
		is(id, false, "after its revoke")
	}
}
