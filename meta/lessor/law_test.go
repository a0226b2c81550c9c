package lessor_test

import (
	"math"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/lessor"
	"github.com/cairndb/cairn/raftgroup/support"
)

// world simulates a range with changing leaders, whose leases are kept alive or not. It tracks independently for how
// long clients could have renewed their leases.
type world struct {
	*rapid.T
	lessor  *lessor.Lessor
	now     base.Instant
	began   base.Instant // start of the current leadership
	steps   []step       // steps in the current leadership
	until   base.Instant // end of the leader lease
	grants  int64
	leases  map[int64]*modelLease
	pending []pendingRevoke // pending revokes
}

type pendingRevoke struct {
	lessor.Revoke
	requestedAt base.Instant
}

// step is a call of Step, and whether the leader lease held.
type step struct {
	time  base.Instant
	valid bool
}

// modelLease is an existing lease.
type modelLease struct {
	rec             *kvpb.LeaseRecord
	from            base.Instant // latest start of its TTL in this leadership
	revokeRequested bool         // a revoke was requested in this leadership
	lost            bool         // a keep-alive in this leadership returned that it has expired
}

// renewableTime returns for how long since an instant clients could have renewed leases, as far as the lessor could
// know.
func (w *world) renewableTime(from base.Instant) (sum time.Duration) {
	last := step{time: w.began}
	for _, s := range w.steps {
		if last.valid && s.valid && s.time.Sub(last.time) <= lessor.MaxStepGap && s.time > from {
			sum += s.time.Sub(max(from, last.time))
		}
		last = s
	}
	return sum
}

func (w *world) elect() {
	w.lessor, w.began, w.steps, w.pending = lessor.New(w.now, nil /* clock */), w.now, nil, nil
	var all []*kvpb.LeaseRecord
	for id := int64(1); id <= 8; id++ {
		if k := w.leases[id]; k != nil {
			all = append(all, k.rec)
			k.from, k.revokeRequested, k.lost = w.now, false, false
		}
	}
	w.lessor.Load(all, w.now)
}

func (w *world) pass(d time.Duration) { w.now = w.now.Add(d) }

// step calls Step, and verifies the revokes that it returns.
func (w *world) step() {
	valid := w.now < w.until
	w.steps = append(w.steps, step{w.now, valid})
	revokes, wake := w.lessor.Step(w.now, w.until)
	if len(revokes) > 0 && !valid {
		w.Fatalf("Step returned the revokes %v without a leader lease", revokes)
	}
	if wake < w.now || len(w.leases) > 0 && wake.Sub(w.now) > lessor.LessorInterval {
		w.Fatalf("Step at %d returned the next call at %d, which is not later", w.now, wake)
	}
	for _, r := range revokes {
		k := w.leases[r.ID]
		switch {
		case k == nil || k.rec.GrantedRevision != r.Granted:
			w.Fatalf("Step returned a revoke of %v, which does not exist", r)
		case !k.rec.Ending && w.renewableTime(k.from) < time.Duration(k.rec.Ttl)*time.Second:
			w.Fatalf("Step returned a revoke of %v after %s of %d s", r, w.renewableTime(k.from), k.rec.Ttl)
		}
		w.pending = slices.DeleteFunc(w.pending, func(a pendingRevoke) bool {
			if a.Revoke == r && w.now.Sub(a.requestedAt) < lessor.RevokeTimeout {
				w.Fatalf("Step returned %v, whose revoke is pending", r)
			}
			return a.Revoke == r
		})
		k.revokeRequested = true
		w.pending = append(w.pending, pendingRevoke{r, w.now})
	}
	if len(w.pending) > lessor.LeaseRevokesAtOnce {
		w.Fatalf("%d revokes are pending, which exceeds the limit", len(w.pending))
	}
	if len(w.leases) != w.lessor.Len() {
		w.Fatalf("Len: got %d, want %d", w.lessor.Len(), len(w.leases))
	}
}

// finish ends a pending revoke.
func (w *world) finish(done bool) {
	if len(w.pending) == 0 {
		return
	}
	r := w.pending[0].Revoke
	w.pending = w.pending[1:]
	if !done {
		w.lessor.Failed(r, w.now)
		return
	}
	delete(w.leases, r.ID)
	w.lessor.Remove(r.ID, r.Granted)
}

func (w *world) grant(id int64) {
	if w.leases[id] != nil {
		return
	}
	w.grants++
	rec := &kvpb.LeaseRecord{
		Id:              id,
		Ttl:             rapid.SampledFrom([]int64{2, 3, 5, 60, base.LeaseMaxTTL}).Draw(w.T, "ttl"),
		GrantedRevision: w.grants,
	}
	w.leases[id] = &modelLease{rec: rec, from: w.now}
	w.lessor.Put(rec, w.now)
}

func (w *world) keepAlive(id int64) {
	k := w.leases[id]
	ttl, ending := w.lessor.KeepAlive(id, w.now)
	switch {
	case ending != (k != nil && ttl == 0):
		w.Fatalf("KeepAlive(%d): got ending %v; exists %v, TTL %d s", id, ending, k != nil, ttl)
	case k == nil && ttl != 0:
		w.Fatalf("KeepAlive(%d) succeeded for a lease that does not exist", id)
	case k == nil:
	case ttl == 0:
		// This is only allowed if the lease is being revoked, or has expired.
		if !k.revokeRequested && !k.rec.Ending && !k.lost && w.now.Sub(k.from) < time.Duration(k.rec.Ttl)*time.Second {
			w.Fatalf("KeepAlive(%d): got ending after %s of %d s", id, w.now.Sub(k.from), k.rec.Ttl)
		}
		k.lost = true
	case ttl != k.rec.Ttl:
		w.Fatalf("KeepAlive(%d): got a TTL of %d s, want %d", id, ttl, k.rec.Ttl)
	case k.revokeRequested || k.lost || k.rec.Ending:
		w.Fatalf("KeepAlive(%d) succeeded after it had returned that the lease is ending", id)
	default:
		k.from = w.now
		if left, ok := w.lessor.Remaining(id, w.now); !ok || left != time.Duration(ttl)*time.Second {
			w.Fatalf("Remaining(%d): got %s of %d s", id, left, ttl)
		}
	}
}

func (w *world) mark(id int64) {
	if k := w.leases[id]; k != nil && !k.rec.Ending {
		k.rec = &kvpb.LeaseRecord{Id: id, Ttl: k.rec.Ttl, GrantedRevision: k.rec.GrantedRevision, Ending: true}
		w.lessor.Put(k.rec, w.now)
	}
}

// act performs a random action.
func (w *world) act() {
	id := rapid.Int64Range(1, 8).Draw(w.T, "id")
	switch rapid.IntRange(0, 13).Draw(w.T, "act") {
	case 0, 1:
		w.grant(id)
	case 2, 3:
		if w.now < w.until {
			w.keepAlive(id)
		}
	case 4, 5, 6:
		w.pass(time.Duration(rapid.Int64Range(1, int64(lessor.LessorInterval)).Draw(w.T, "time")))
		w.until = max(w.until, w.now.Add(support.SupportDuration))
		w.step()
	case 7: // a pause, during which the leader lease may expire
		w.pass(time.Duration(rapid.Int64Range(0, int64(8*time.Second)).Draw(w.T, "pause")))
		if rapid.Bool().Draw(w.T, "renewed") {
			w.until = w.now.Add(support.SupportDuration)
		}
		w.step()
	case 8:
		w.finish(true)
	case 9:
		w.finish(false)
	case 10:
		w.mark(id)
	case 11:
		if rapid.IntRange(0, 3).Draw(w.T, "election") == 0 {
			w.pass(time.Duration(rapid.Int64Range(0, int64(2*time.Second)).Draw(w.T, "without")))
			w.elect()
		}
	case 12: // a delayed update
		if k := w.leases[id]; k != nil {
			old := &kvpb.LeaseRecord{Id: id, Ttl: k.rec.Ttl, GrantedRevision: k.rec.GrantedRevision - 1}
			w.lessor.Put(old, w.now)
			w.lessor.Remove(id, old.GrantedRevision)
			w.lessor.Load([]*kvpb.LeaseRecord{k.rec}, w.now)
		}
	case 13:
		for range rapid.IntRange(1, 30).Draw(w.T, "calm") {
			w.runWithoutFaults()
		}
	}
}

// runWithoutFaults simulates a quarter of a second without faults.
func (w *world) runWithoutFaults() {
	w.pass(lessor.LessorInterval)
	w.until = w.now.Add(support.SupportDuration)
	w.step()
}

// TestLeasesExpireEventuallyButNotEarly: regardless of changes of leaders, clocks and failed revokes, a lease is not
// revoked before its client had its full TTL to renew it, counted from the last renewal or from the election. Without
// further faults, each lease that is not renewed ends.
func TestLeasesExpireEventuallyButNotEarly(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		w := &world{
			T:      rt,
			now:    base.Instant(rapid.SampledFrom([]int64{0, 1 << 40, math.MaxInt64 / 1000}).Draw(rt, "now")),
			leases: map[int64]*modelLease{},
		}
		w.elect()
		for range rapid.IntRange(1, 60).Draw(rt, "acts") {
			w.act()
		}
		end := w.now.Add(60*time.Second + lessor.RevokeTimeout + 2*lessor.LeaseRevokeRetry)
		for w.now < end {
			w.runWithoutFaults()
			for len(w.pending) > 0 {
				w.finish(true)
			}
		}
		for id, k := range w.leases {
			if k.rec.Ttl < base.LeaseMaxTTL || k.rec.Ending {
				rt.Fatalf("lease %d does not expire: %v", id, k)
			}
		}
	})
}
