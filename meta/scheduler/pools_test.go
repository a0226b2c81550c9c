package scheduler_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/scheduler"
)

func TestEqualIDsAreOnePool(t *testing.T) {
	storage := func(group string, promised int64) *metapb.StorageVitals {
		return &metapb.StorageVitals{Group: group, Pools: map[string]*metapb.Pool{
			"data":   {Id: "disk 1", Capacity: 100, Used: 30},
			"memory": {Id: "memory", Capacity: 50, Used: promised},
			"wal":    {Id: "disk 2"}, // a file system without a size
		}}
	}
	var got []string
	for _, p := range scheduler.Pools(&metapb.NodeLoad{
		Store:    &metapb.Pool{Id: "disk 1", Capacity: 100, Used: 20},
		Storages: []*metapb.StorageVitals{storage("a", 10), storage("b", 15), {Group: "unmeasured"}},
	}) {
		got = append(got, fmt.Sprintf("%s: %d of %d, room %d", p.Describe(), p.Used, p.Capacity, p.Room()))
	}
	const want = "disk space for the store, a data and b data: 30 of 100, room 60; " +
		"memory for a and b: 25 of 50, room 25"
	if strings.Join(got, "; ") != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestWeightFollowsPoolsOfDatabase(t *testing.T) {
	var records []*metapb.NodeRecord
	var health []*metapb.NodeHealth
	for i, size := range []struct{ store, data, memory int64 }{
		{1, 10, 10}, {1, 10, 10}, {4, 10, 10}, {1, 20, 20}, {1, 20, 5},
	} {
		records = append(records, &metapb.NodeRecord{NodeId: uint64(i + 1), DiskBytes: uint64(size.store)})
		pools := map[string]*metapb.Pool{"data": {Capacity: size.data}, "memory": {Capacity: size.memory}}
		load := &metapb.NodeLoad{Storages: []*metapb.StorageVitals{{Group: "cache", Pools: pools}}}
		health = append(health, &metapb.NodeHealth{NodeId: uint64(i + 1), Load: load})
	}
	var got []float64
	for _, n := range scheduler.PlannerNodes(records, health, nil /* ops */) {
		got = append(got, n.Weight)
	}
	if want := "[1 1 1 2 0.5]"; fmt.Sprint(got) != want {
		t.Errorf("got the weights %v, want %s", got, want)
	}
}

// receiver is a node with a small store, and a data volume of 1,000 bytes.
type receiver struct {
	*testing.T
	reservations *scheduler.Reservations
	now          base.Instant
	used         int64
}

func newReceiver(t *testing.T) *receiver {
	return &receiver{T: t, reservations: scheduler.NewReservations(), used: 100}
}

// want sends a request for a copy of a shard, and checks the answer: "granted", "refused" or "abandoned".
func (r *receiver) want(answer string, id uint64, need int64, m *kvpb.ReserveRequest) {
	r.Helper()
	m.RangeId, m.Group, m.Needs, m.TimeoutMicros = id, "pg", map[string]int64{"data": need}, 10_000_000
	data := allocator.Pool{ID: "data", Uses: []allocator.Use{{Group: "pg", Name: "data"}}, Capacity: 1000, Used: r.used}
	room := scheduler.Capacity{Moves: 9, Pools: []allocator.Pool{allocator.StorePool(10, 100), data}}
	resp, got := r.reservations.Reserve(m, room, r.now), "refused"
	if resp.Granted {
		got = "granted"
	} else if resp.Final {
		got = "abandoned"
	}
	if got != answer && !m.Release {
		r.Errorf("r%d needs %d, and %d are used: got %s (%s), want %s", id, need, r.used, got, resp.Refused, answer)
	}
}

func TestReservationsCountUntilCopyIsMeasured(t *testing.T) {
	r := newReceiver(t)
	r.want("granted", 1, 500, &kvpb.ReserveRequest{Scheduler: 1})
	r.want("granted", 1, 500, &kvpb.ReserveRequest{Scheduler: 2})
	r.want("refused", 2, 301, &kvpb.ReserveRequest{Scheduler: 2})
	r.want("", 1, 500, &kvpb.ReserveRequest{Scheduler: 1, Release: true})
	r.want("", 1, 500, &kvpb.ReserveRequest{Scheduler: 2, Release: true})
	r.want("refused", 2, 301, &kvpb.ReserveRequest{})
	r.now, r.used = r.now.Add(5*time.Second), 600
	r.want("granted", 2, 300, &kvpb.ReserveRequest{})
}

func TestRunningCopyIsAbandonedBeforePoolIsFull(t *testing.T) {
	started := func() *kvpb.ReserveRequest { return &kvpb.ReserveRequest{Started: true} }
	t.Run("others take the room", func(t *testing.T) {
		r := newReceiver(t)
		r.want("granted", 1, 800, &kvpb.ReserveRequest{})
		r.used = 950
		r.want("granted", 1, 800, started())
		r.used = 951
		r.want("abandoned", 1, 800, started())
	})
	t.Run("the shard grows", func(t *testing.T) {
		r := newReceiver(t)
		r.want("granted", 1, 800, &kvpb.ReserveRequest{})
		r.used = 200
		r.want("granted", 1, 850, started())
		r.want("abandoned", 1, 851, started())
	})
	t.Run("a new scheduler finds a part of the copy", func(t *testing.T) {
		r := newReceiver(t)
		r.used = 960
		r.want("granted", 1, 800, started())
		r.want("granted", 1, 800, started())
		r.used = 961
		r.want("abandoned", 1, 800, started())
	})
}

func TestSmallChangesOfNeedsAreNotReported(t *testing.T) {
	needs := func(bytes int64) []allocator.Need { return []allocator.Need{{Use: "data", Bytes: bytes}} }
	for _, c := range []struct {
		reported, now []allocator.Need
		want          bool
	}{
		{nil, needs(10 << 10), false},
		{nil, needs(100 << 10), true},
		{needs(100 << 20), needs(101 << 20), false},
		{needs(100 << 20), needs(103 << 20), true},
		{needs(100 << 20), nil, true},
	} {
		if got := scheduler.NeedsDiffer(c.reported, c.now); got != c.want {
			t.Errorf("from %v to %v: got %t, want %t", c.reported, c.now, got, c.want)
		}
	}
}
