package lease

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// world is a node that is the only member of its cluster, and its Lessor.
type world struct {
	t            *testing.T
	store        *store.Store
	lessor       *Lessor
	hibernations atomic.Int64 // of the default range

	mu      sync.Mutex
	removed map[int64]time.Time // when each lease was removed
}

// EndLease implements Cluster.
func (w *world) EndLease(context.Context, base.KeyspaceID, *kvpb.LeaseRevokeResponse) (int64, error) {
	return 0, errors.New("no lease in this test has spans")
}

// SinceCreation implements Cluster.
func (w *world) SinceCreation() int64 { return 1 }

// OnApplied implements store.ApplyObserver.
func (w *world) OnApplied(a store.Applied) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, c := range a.Leases {
		if c.Removed {
			w.removed[c.Lease.Id] = time.Now()
		}
	}
}

// OnHibernated implements store.HibernationObserver.
func (w *world) OnHibernated(d *metapb.RangeDescriptor) {
	if base.RangeID(d.RangeId) == base.RangeDefault {
		w.hibernations.Add(1)
	}
}

func newWorld(t *testing.T, hibernateAfter time.Duration) *world {
	return newWorldOn(t, engine.NewMem(), hibernateAfter)
}

func newWorldOn(t *testing.T, eng engine.Engine, hibernateAfter time.Duration) *world {
	w := &world{t: t, removed: map[int64]time.Time{}}
	id := &metapb.StoreIdentity{ClusterId: 7, NodeId: 1, StoreUuid: make([]byte, 16), Format: store.FormatVersion}
	must(t, store.Bootstrap(eng, id, &metapb.NodeRecord{NodeId: 1}))
	var err error
	w.store, err = store.New(store.Config{
		Engine: eng, Node: 1, Incarnation: 1, HibernateAfter: hibernateAfter, OnFatal: func(err error) { t.Error(err) },
	})
	must(t, err)
	w.lessor = NewLessor(Config{Store: w.store, Cluster: w, HibernateAfter: hibernateAfter})
	w.store.Observe(store.Observers{
		Replicas:   []store.ReplicaObserver{w.lessor},
		Applies:    []store.ApplyObserver{w.lessor, w},
		Hibernated: w,
	})
	w.lessor.Start()
	must(t, w.store.Start(nil))
	t.Cleanup(func() { w.lessor.Stop(); w.store.Stop() })
	return w
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// until polls a condition that has no event.
func (w *world) until(condition string, f func() bool) {
	w.t.Helper()
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	limit := time.NewTimer(20 * time.Second)
	defer limit.Stop()
	for !f() {
		select {
		case <-tick.C:
		case <-limit.C:
			w.t.Fatalf("not true within 20 s: %s", condition)
		}
	}
}

func (w *world) propose(cmd *kvpb.Command) error {
	w.t.Helper()
	data, err := proto.Marshal(cmd)
	must(w.t, err)
	_, err = w.store.Propose(w.t.Context(), raftgroup.Proposal{Range: base.RangeDefault, Data: data})
	return err
}

func (w *world) grant(id, ttl int64) {
	w.t.Helper()
	must(w.t, w.propose(&kvpb.Command{Body: &kvpb.Command_LeaseGrant{LeaseGrant: &kvpb.LeaseGrant{Id: id, Ttl: ttl}}}))
}

func (w *world) query(q *kvpb.QueryLeasesRequest) (*kvpb.QueryLeasesResponse, error) {
	q.KeyspaceId = uint64(base.KeyspaceDefault)
	return w.lessor.AnswerWithin(w.t.Context(), base.RangeDefault, q)
}

// awaitLeadership waits until the Lessor answers for the default range.
func (w *world) awaitLeadership() {
	w.t.Helper()
	w.until("the default range answers", func() bool {
		_, err := w.query(&kvpb.QueryLeasesRequest{TimeToLive: 1})
		return err == nil
	})
}

func TestAnswerQueries(t *testing.T) {
	w := newWorld(t, 0)
	var nl *base.NotLeader
	if _, err := w.lessor.Answer(99, &kvpb.QueryLeasesRequest{TimeToLive: 1}); !errors.As(err, &nl) {
		t.Errorf("query for a range that is not led here: got error %v, want NotLeader", err)
	}
	w.awaitLeadership()
	for id := int64(1); id <= 3; id++ {
		w.grant(id, 30)
	}
	a, err := w.query(&kvpb.QueryLeasesRequest{KeepAlive: []int64{1, 9, 3}})
	if want := []int64{30, 0, 30}; err != nil || !slices.Equal(a.KeptTtl, want) {
		t.Errorf("keep-alive of leases 1, 9 (unknown) and 3: got TTLs %v, error %v; want %v", a.GetKeptTtl(), err, want)
	}
	a, err = w.query(&kvpb.QueryLeasesRequest{TimeToLive: 2})
	if err != nil || a.RemainingSeconds < 25 || a.RemainingSeconds > 30 || a.Lease.GetTtl() != 30 {
		t.Errorf("time to live: got %v, error %v; want 25 to 30 s of 30", a, err)
	}
	a, err = w.query(&kvpb.QueryLeasesRequest{TimeToLive: 9})
	if err != nil || a.RemainingSeconds != -1 || a.Lease != nil {
		t.Errorf("time to live of an unknown lease: got %v, error %v; want -1 and no lease", a, err)
	}
	a, err = w.query(&kvpb.QueryLeasesRequest{List: true})
	if want := []int64{1, 2, 3}; err != nil || !slices.Equal(slices.Sorted(slices.Values(a.GetLeases())), want) ||
		len(a.Next) != 0 {
		t.Errorf("list: got %v, error %v; want the leases %v on one page", a, err, want)
	}
	a, err = w.query(&kvpb.QueryLeasesRequest{List: true, From: []byte{0, 0, 0, 0, 0, 0, 0, 3}})
	if want := []int64{3}; err != nil || !slices.Equal(a.GetLeases(), want) {
		t.Errorf("list from lease 3 on: got %v, error %v; want %v", a.GetLeases(), err, want)
	}
	var moved *base.RangeMoved
	if _, err := w.lessor.Answer(base.RangeDefault, &kvpb.QueryLeasesRequest{
		KeyspaceId: 77,
		List:       true,
	}); !errors.As(err, &moved) {
		t.Errorf("query for another keyspace: got error %v, want RangeMoved", err)
	}
	if c, want := w.lessor.Counts(), (Counts{Leases: 3, Renewed: 2}); c != want {
		t.Errorf("counts: got %+v, want %+v", c, want)
	}
}

// The Lessor steps a range only while the range has leases.
func TestLeaseExpires(t *testing.T) {
	w := newWorld(t, 0)
	w.awaitLeadership()
	w.until("no range is stepped before a lease exists", func() bool { return len(w.lessor.busyLeaderships()) == 0 })
	began := time.Now()
	w.grant(1, base.LeaseMinTTL)
	if n := len(w.lessor.busyLeaderships()); n != 1 {
		t.Errorf("ranges to step with one lease: got %d, want 1", n)
	}
	w.until("the lease expires", func() bool { return w.lessor.Counts().Expired == 1 })
	if took := time.Since(began); took < base.LeaseMinTTL*time.Second {
		t.Errorf("lease expired after %s, want at least %d s", took, base.LeaseMinTTL)
	}
	if rec, err := w.store.ClientLease(base.RangeDefault, 1); rec != nil || err != nil {
		t.Errorf("expired lease: the range has %v, error %v; want none", rec, err)
	}
	w.until("no range is stepped after the last lease expired", func() bool {
		return len(w.lessor.busyLeaderships()) == 0
	})
}

// A lease that is ending exists until its end is applied. Until then it has no time left, and is not reported as ended.
// A request that awaits the end returns when any of its leases has ended, or if one of them is not ending.
func TestEndingLeaseIsNotEnded(t *testing.T) {
	w := newWorld(t, 0)
	w.awaitLeadership()
	for id := int64(1); id <= 3; id++ {
		w.grant(id, 60)
	}
	span := &kvpb.LeaseSpan{Start: []byte("a"), End: []byte("b")}
	for id := int64(1); id <= 2; id++ { // they may have keys in other ranges, so a revoke only starts their end
		must(t, w.propose(&kvpb.Command{
			Body: &kvpb.Command_LeaseAddSpan{LeaseAddSpan: &kvpb.LeaseAddSpan{Id: id, Span: span}},
		}))
		must(t, w.propose(&kvpb.Command{Body: &kvpb.Command_LeaseRevoke{LeaseRevoke: &kvpb.LeaseRevoke{Id: id}}}))
	}
	a, err := w.query(&kvpb.QueryLeasesRequest{KeepAlive: []int64{3, 1, 9, 2}})
	if err != nil || !slices.Equal(a.KeptTtl, []int64{60, 0, 0, 0}) || !slices.Equal(a.Ending, []uint32{1, 3}) {
		t.Errorf(
			"keep-alive of leases 3, 1 (ending), 9 (unknown), 2 (ending): got %v, error %v; want 60 s for the first, and 1 and 3 as ending",
			a, err)
	}
	if a, err = w.query(&kvpb.QueryLeasesRequest{TimeToLive: 1}); err != nil ||
		a.RemainingSeconds != 0 || !a.Lease.GetEnding() {
		t.Errorf("time to live of an ending lease: got %v, error %v; want 0 s, ending", a, err)
	}
	if a, err = w.query(&kvpb.QueryLeasesRequest{List: true}); err != nil || len(a.Leases) != 3 {
		t.Errorf("list: got %v, error %v; want all 3 leases", a, err)
	}
	began := time.Now()
	a, err = w.query(&kvpb.QueryLeasesRequest{KeepAlive: []int64{1, 2}, AwaitEnd: true})
	if took := time.Since(began); err != nil || len(a.Ending) != 2 || took < LeaseAwait {
		t.Errorf("awaiting the end of two ending leases: got %v, error %v after %s; want both still ending after %s",
			a, err, took, LeaseAwait)
	}
	if a, err = w.query(&kvpb.QueryLeasesRequest{KeepAlive: []int64{1, 3}, AwaitEnd: true}); err != nil ||
		a.KeptTtl[1] != 60 || len(a.Ending) != 1 {
		t.Errorf("awaiting the end of an ending and a live lease: got %v, error %v; want 60 s for the live one", a, err)
	}
	answered := make(chan *kvpb.QueryLeasesResponse, 1)
	go func() {
		for {
			a, err := w.query(&kvpb.QueryLeasesRequest{KeepAlive: []int64{1, 2}, AwaitEnd: true})
			if err != nil || len(a.Ending) < 2 {
				if err != nil {
					t.Error(err)
				}
				answered <- a
				return
			}
		}
	}()
	w.until("a request awaits the end", func() bool {
		h := w.lessor.leadership(base.RangeDefault)
		h.mu.Lock()
		defer h.mu.Unlock()
		return h.leaseEnded != nil
	})
	rec, err := w.store.ClientLease(base.RangeDefault, 1)
	must(t, err)
	must(t, w.propose(&kvpb.Command{
		Body: &kvpb.Command_LeaseRevoke{
			LeaseRevoke: &kvpb.LeaseRevoke{Id: 1, GrantedRevision: rec.GrantedRevision, Detached: rec.Spans},
		},
	}))
	a = <-answered
	if !slices.Equal(a.GetKeptTtl(), []int64{0, 0}) || !slices.Equal(a.GetEnding(), []uint32{1}) {
		t.Errorf("after the end of lease 1: got %v, want only lease 2 as ending", a)
	}
}

// Waiting requests end with the leadership, because only the new leader knows the state of the leases.
func TestLostLeadershipEndsAwaitingRequests(t *testing.T) {
	w := newWorld(t, 0)
	w.awaitLeadership()
	end := w.lessor.nextEnd(base.RangeDefault)
	st, ok := w.store.State(base.RangeDefault)
	if !ok {
		t.Fatal("the store has no default range")
	}
	w.lessor.OnReplicaChanged(raftgroup.StateChange{
		Range: base.RangeDefault,
		Term:  st.Term + 1,
		Role:  raftgroup.Follower,
	})
	select {
	case <-end:
	default:
		t.Error("a request that awaits the end of a lease still waits after the leadership was lost")
	}
	var nl *base.NotLeader
	if _, err := w.query(&kvpb.QueryLeasesRequest{KeepAlive: []int64{1}, AwaitEnd: true}); !errors.As(err, &nl) {
		t.Errorf("query after the leadership was lost: got error %v, want NotLeader", err)
	}
}

// After its last lease has ended, the range hibernates, and still answers queries.
func TestLeasesKeepRangeFromHibernating(t *testing.T) {
	const hibernateAfter = 400 * time.Millisecond
	w := newWorld(t, hibernateAfter)
	w.awaitLeadership()
	w.grant(1, 60)
	before := w.hibernations.Load()
	for end := time.NewTimer(5 * hibernateAfter); ; {
		a, err := w.query(&kvpb.QueryLeasesRequest{KeepAlive: []int64{1}})
		if err != nil || a.KeptTtl[0] != 60 {
			t.Fatalf("keep-alive: got %v, error %v; want 60 s", a, err)
		}
		select {
		case <-end.C:
		case <-time.After(10 * time.Millisecond):
			continue
		}
		break
	}
	if n := w.hibernations.Load() - before; n != 0 {
		t.Errorf("range with a lease hibernated %d times, want 0", n)
	}
	must(t, w.propose(&kvpb.Command{Body: &kvpb.Command_LeaseRevoke{LeaseRevoke: &kvpb.LeaseRevoke{Id: 1}}}))
	w.until("the range hibernates without leases", func() bool { return w.hibernations.Load() > before })
	w.awaitLeadership()
}

func TestNoLeaseExpiresEarly(t *testing.T) {
	const n, ttl = 5000, base.LeaseMinTTL * time.Second
	w := newWorld(t, 0)
	w.awaitLeadership()
	requested := make([]time.Time, n+1)
	var wg sync.WaitGroup
	for g := range 16 {
		wg.Go(func() {
			for id := int64(1 + g); id <= n; id += 16 {
				requested[id] = time.Now()
				w.grant(id, base.LeaseMinTTL)
			}
		})
	}
	wg.Wait()
	w.until("all leases have expired", func() bool { return w.lessor.Counts().Leases == 0 })
	w.mu.Lock()
	defer w.mu.Unlock()
	var latest time.Duration
	early := 0
	for id := 1; id <= n; id++ {
		late := w.removed[int64(id)].Sub(requested[id]) - ttl
		if late < 0 {
			early++
			if early < 10 {
				t.Logf("lease %d expired %s early", id, -late)
			}
		}
		latest = max(latest, late)
	}
	if early > 0 {
		t.Errorf("%d of %d leases expired early, want 0", early, n)
	}
	t.Logf("the latest lease expired %s after its time", latest)
}
