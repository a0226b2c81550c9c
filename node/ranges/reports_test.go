package ranges

import (
	"maps"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/raftgroup"
)

// subscriber requests the reports for an index, as its scheduler does.
type subscriber struct {
	index    base.KeyspaceID
	version  uint64
	inc      uint64
	known    map[uint64]*kvpb.RangeReport
	faulty   map[uint64]bool // the copies that have conditions
	received int             // reports on ranges, in all responses
}

func (a *subscriber) update(r *Reports) {
	for more := true; more; {
		out := r.Report(&kvpb.ReportRequest{After: a.version, Incarnation: a.inc, KeyspaceId: uint64(a.index)})
		if a.version == 0 && !out.All {
			panic("the response to a first request is not complete")
		}
		if out.All {
			a.known, a.faulty = map[uint64]*kvpb.RangeReport{}, map[uint64]bool{}
		}
		for _, x := range out.Ranges {
			a.known[x.Descriptor_.RangeId] = x
			delete(a.faulty, x.Descriptor_.RangeId)
			a.received++
		}
		for _, id := range out.Ended {
			delete(a.known, id)
			delete(a.faulty, id)
		}
		for _, c := range out.Copies {
			a.faulty[c.RangeId] = true
		}
		a.version, a.inc, more = out.Version, out.Incarnation, out.More
	}
}

func newReports() *Reports {
	return NewReports(7, func(id base.RangeID) (*metapb.RangeDescriptor, int64, bool) {
		return nil, int64(id) << 20, true
	})
}

func stateChange(id base.RangeID, ks base.KeyspaceID, generation uint64, role raftgroup.Role) raftgroup.StateChange {
	return raftgroup.StateChange{
		Range:      id,
		Role:       role,
		Descriptor: &metapb.RangeDescriptor{RangeId: uint64(id), KeyspaceId: uint64(ks), Generation: generation},
	}
}

// After each update, a subscriber knows all ranges of its index that the node leads, with their newest generations, and
// with sizes and rates that differ by less than a reportable change.
func TestReportsAreComplete(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		r := newReports()
		subscribers := []*subscriber{{index: base.KeyspaceMeta}, {index: base.KeyspaceRoot}}
		type truth struct {
			generation uint64
			rate       float64
			bytes      int64
		}
		led := map[base.RangeID]truth{}
		keyspace := func(id base.RangeID) base.KeyspaceID {
			if id%4 == 0 {
				return base.KeyspaceMeta
			}
			return base.FirstFreeID + base.KeyspaceID(id%3)
		}
		for range rapid.IntRange(1, 200).Draw(t, "steps") {
			id := base.RangeID(rapid.IntRange(1, 12).Draw(t, "range"))
			is, ok := led[id]
			switch rapid.IntRange(0, 7).Draw(t, "event") {
			case 0, 1:
				is = truth{is.generation + 1, is.rate, int64(id) << 20}
				r.OnReplicaChanged(stateChange(id, keyspace(id), is.generation, raftgroup.Leader))
				led[id] = is
			case 2:
				r.OnReplicaChanged(stateChange(id, keyspace(id), is.generation, raftgroup.Follower))
				delete(led, id)
			case 3:
				bytes := rapid.Int64Range(0, 1<<30).Draw(t, "bytes")
				r.SetSize(id, bytes)
				is.bytes = bytes
				if ok {
					led[id] = is
				}
			case 4:
				rates := map[base.RangeID]float64{}
				for id, is := range led {
					is.rate = rapid.SampledFrom([]float64{0, 0.5, 10, 11, 50, 1000}).Draw(t, "rate")
					if is.rate > 0 {
						rates[id] = is.rate
					}
					led[id] = is
				}
				r.SetRates(rates)
			case 5:
				subscribers[rapid.IntRange(0, 1).Draw(t, "subscriber")].update(r)
			case 6:
				subscribers[0].inc = 6 // its reports come from an earlier process
			case 7:
				subscribers[1].version = 0 // it has dropped its reports, because the node did not answer
			}
		}
		for _, a := range subscribers {
			a.update(r)
			var want []uint64
			for id := range led {
				if indexOf(keyspace(id)) == a.index {
					want = append(want, uint64(id))
				}
			}
			slices.Sort(want)
			if have := slices.Sorted(maps.Keys(a.known)); !slices.Equal(have, want) {
				t.Fatalf("subscriber for %s: got ranges %v, want %v", a.index, have, want)
			}
			for id, x := range a.known {
				is := led[base.RangeID(id)]
				if x.Descriptor_.Generation != is.generation ||
					changedSignificantly(x.RequestsPerSecond, is.rate, 2*reportRate) ||
					changedSignificantly(float64(x.Bytes), float64(is.bytes), 2*scheduler.ReserveSmallBytes) {
					t.Fatalf("report on r%d: got %v, want %+v", id, x, is)
				}
			}
			before := a.received
			a.update(r)
			if a.received != before {
				t.Fatalf("update without changes: got %d reports, want 0", a.received-before)
			}
		}
	})
}

// A subscriber that missed more ended ranges than the node remembers gets all reports again, once.
func TestReportsInPages(t *testing.T) {
	r := newReports()
	const n = 3*reportPage + 7
	for id := base.RangeID(1); id <= n; id++ {
		r.OnReplicaChanged(stateChange(id, base.FirstFreeID, 1, raftgroup.Leader))
	}
	a := &subscriber{index: base.KeyspaceMeta}
	a.update(r)
	if len(a.known) != n || a.received != n {
		t.Fatalf("first update: got %d reports on %d ranges, want %d on as many", a.received, len(a.known), n)
	}
	for id := base.RangeID(n + 1); id <= n+maxEndedRanges+1; id++ {
		r.OnReplicaChanged(stateChange(id, base.FirstFreeID, 1, raftgroup.Leader))
		r.OnReplicaChanged(stateChange(id, base.FirstFreeID, 1, raftgroup.Follower))
	}
	a.received = 0
	a.update(r)
	if len(a.known) != n || a.received != n {
		t.Fatalf("update after many ranges ended: got %d reports on %d ranges, want %d on as many",
			a.received, len(a.known), n)
	}
	if len(r.log) > 2*n+2*reportPage || len(r.ended) > maxEndedRanges {
		t.Fatalf("got %d log entries and %d ended ranges, want at most %d and %d",
			len(r.log), len(r.ended), 2*n+2*reportPage, maxEndedRanges)
	}
}

// A subscriber learns the conditions of every copy, whichever role the copy has, and however much the journal has
// forgotten in the meantime.
func TestSubscriberLearnsConditions(t *testing.T) {
	down := []*metapb.Condition{{Kind: "failed", Effect: metapb.Effect_EFFECT_DOWN}}
	rapid.Check(t, func(t *rapid.T) {
		r, want := newReports(), map[uint64]bool{}
		a := &subscriber{index: base.KeyspaceMeta}
		draw := func(t *rapid.T) base.RangeID { return base.RangeID(rapid.IntRange(1, 5).Draw(t, "range")) }
		t.Repeat(map[string]func(*rapid.T){
			"fail": func(t *rapid.T) {
				id := draw(t)
				r.SetConditions(id, down)
				want[uint64(id)] = true
			},
			"recover": func(t *rapid.T) {
				id := draw(t)
				r.SetConditions(id, nil)
				delete(want, uint64(id))
			},
			"lead": func(t *rapid.T) {
				r.OnReplicaChanged(stateChange(draw(t), base.FirstFreeID, 1, raftgroup.Leader))
			},
			"follow": func(t *rapid.T) {
				r.OnReplicaChanged(stateChange(draw(t), base.FirstFreeID, 1, raftgroup.Follower))
			},
			"restart subscriber": func(*rapid.T) { a.version = 0 },
			"update": func(t *rapid.T) {
				a.update(r)
				if !maps.Equal(a.faulty, want) {
					t.Fatalf("got conditions for %v, want them for %v", a.faulty, want)
				}
			},
		})
	})
}

func TestConditionsOutlastEndedRanges(t *testing.T) {
	r := newReports()
	a := &subscriber{index: base.KeyspaceMeta}
	a.update(r)
	r.SetConditions(1, []*metapb.Condition{{Effect: metapb.Effect_EFFECT_UNFIT}})
	for id := base.RangeID(2); id <= maxEndedRanges+2; id++ {
		r.SetConditions(id, nil)
	}
	a.update(r)
	if len(a.faulty) != 1 || !a.faulty[1] || len(r.ended) > 2 {
		t.Errorf("got conditions for %v and %d ended ranges, want only r1 for both", a.faulty, len(r.ended))
	}
}

// Small changes of size and rate are not reported. A lagging replica is.
func TestReportableChanges(t *testing.T) {
	r := newReports()
	a := &subscriber{index: base.KeyspaceMeta}
	r.OnReplicaChanged(stateChange(7, base.FirstFreeID, 1, raftgroup.Leader))
	r.SetSize(7, 100<<20)
	r.SetRates(map[base.RangeID]float64{7: 100})
	a.update(r)
	for change, f := range map[string]func(){
		"a little larger": func() { r.SetSize(7, 109<<20) },
		"a little busier": func() { r.SetRates(map[base.RangeID]float64{7: 109}) },
		"woken": func() {
			r.OnReplicaChanged(raftgroup.StateChange{Range: 7, Role: raftgroup.Leader, Woken: true})
		},
		"unchanged": func() {
			r.OnReplicaChanged(stateChange(7, base.FirstFreeID, 1, raftgroup.Leader))
			r.SetReplicaStates(7, ReplicaStates{})
		},
	} {
		a.received = 0
		f()
		a.update(r)
		if a.received != 0 {
			t.Errorf("%s: got %d reports, want 0", change, a.received)
		}
	}
	r.SetReplicaStates(7, ReplicaStates{Behind: []base.NodeID{3}, Busy: "a merge"})
	a.update(r)
	want := &kvpb.RangeReport{
		Descriptor_: &metapb.RangeDescriptor{RangeId: 7, KeyspaceId: uint64(base.FirstFreeID), Generation: 1},
		Bytes:       100 << 20, RequestsPerSecond: 100, Behind: []uint64{3}, Busy: "a merge",
	}
	if !proto.Equal(a.known[7], want) {
		t.Errorf("got report %v, want %v", a.known[7], want)
	}
}

// The scheduler takes a shard of 0 bytes for one of unknown size, so even a tiny first size matters.
func TestFirstSizeOfShardIsReported(t *testing.T) {
	r := newReports()
	a := &subscriber{index: base.KeyspaceMeta}
	r.OnReplicaChanged(stateChange(7, base.KeyspaceID(base.FirstFreeID).AsManaged(), 1, raftgroup.Leader))
	for _, bytes := range []int64{0, 10} {
		r.SetSize(7, bytes)
		a.update(r)
		if got := a.known[7].GetBytes(); got != uint64(bytes) {
			t.Errorf("got a report of %d bytes, want %d", got, bytes)
		}
	}
}

// The subscriber can tell a node that leads no range from one that it has not heard from.
func TestReportWithoutRanges(t *testing.T) {
	r := newReports()
	first := r.Report(&kvpb.ReportRequest{KeyspaceId: uint64(base.KeyspaceMeta)})
	if !first.All || first.Version == 0 {
		t.Errorf("first response: got %v, want a complete one with a version", first)
	}
	r.OnReplicaChanged(stateChange(7, base.FirstFreeID, 1, raftgroup.Leader))
	then := r.Report(&kvpb.ReportRequest{
		After:       first.Version,
		Incarnation: first.Incarnation,
		KeyspaceId:  uint64(base.KeyspaceMeta),
	})
	if then.All || len(then.Ranges) != 1 {
		t.Errorf("response after a range gained its leader: got %v, want one report", then)
	}
}

func BenchmarkReportWithoutChanges(b *testing.B) {
	r := newReports()
	for id := base.RangeID(1); id <= 50_000; id++ {
		r.OnReplicaChanged(stateChange(id, base.FirstFreeID, 1, raftgroup.Leader))
	}
	a := &subscriber{index: base.KeyspaceMeta}
	a.update(r)
	for b.Loop() {
		a.update(r)
	}
}
