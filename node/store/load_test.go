package store

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/load"
	"github.com/cairndb/cairn/raftgroup"
)

// sendLoad sends puts and as many reads to a range within one LoadInterval, for keys that begin with the given letters.
// It returns the hot ranges.
func (n *splitNode) sendLoad(id base.RangeID, puts int, threshold float64, letters string) []HotRange {
	n.t.Helper()
	until := n.now.Add(LoadInterval)
	answered := 0
	for i := range puts {
		key := fmt.Appendf(nil, "%c%02d", letters[i%len(letters)], i)
		cmd := &kvpb.Command{Body: &kvpb.Command_Put{Put: body(n.t, &pb.PutRequest{Key: key, Value: []byte("v")})}}
		n.store.Enqueue(raftgroup.Proposal{Range: id, Data: body(n.t, cmd)},
			base.Never, func(_ proto.Message, err error) {
				must(n.t, err)
				answered++
			})
		if i%10 == 9 {
			n.turn()
		}
		if served, err := n.store.ReadLeased(id, &pb.RangeRequest{Key: key}, &pb.RangeResponse{}, nil); !served ||
			err != nil {
			n.t.Fatalf("read: got served %t, error %v; want true", served, err)
		}
	}
	n.turn()
	if answered != puts || n.now > until {
		n.t.Fatalf("got %d of %d responses, %s after the interval", answered, puts, n.now.Sub(until))
	}
	n.now = until
	return n.store.MeasureLoads(hotAbove(threshold))
}

// A range above the threshold is reported as hot once per window, with a split key that spreads its puts and reads.
// After the split, it is measured anew.
func TestHotRangeIsReportedWithSplitKey(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	for range 20 {
		if hot := n.sendLoad(leftRange, 50, 200, "abxy"); hot != nil {
			t.Fatalf("half of the threshold: got hot ranges %v, want none", hot)
		}
	}
	if r := n.store.Rate(leftRange); r < 85 || r > 101 {
		t.Fatalf("rate after 20 s with 100 requests/s: got %.1f", r)
	}
	var hot []HotRange
	seconds := 0
	for ; hot == nil; seconds++ {
		hot = n.sendLoad(leftRange, 100, 150, "abxy")
	}
	if len(hot) != 1 || !hot[0].Helps || string(hot[0].Best.Key) <= "b" ||
		string(hot[0].Best.Key) > "y" || hot[0].Windows != 1 {
		t.Fatalf("above the threshold: got %+v, want one range with a split key in (b, y]", hot)
	}
	if least := int((load.LoadWindow) / time.Second); seconds < least {
		t.Fatalf("range is hot after %d s, want at least %d", seconds, least)
	}
	cmd, err := apply.Split(hot[0].Descriptor, hot[0].Best.Key, rightRange)
	must(t, err)
	must(t, n.propose(leftRange, cmd))
	n.now = n.now.Add(LoadInterval)
	n.store.MeasureLoads(hotAbove(150))
	if r := n.store.Rate(leftRange); r != 0 {
		t.Fatalf("rate after the split: got %.1f requests/s, want 0", r)
	}
	quiet := int((load.LoadSettle + load.LoadWindow) / LoadInterval)
	for i := range 2 * quiet {
		hot = n.sendLoad(leftRange, 100, 50, "ab")
		if hot != nil && i < quiet-1 {
			t.Fatalf("range is hot %d s after its split, want at least %d", i+1, quiet)
		}
		if hot != nil {
			return
		}
	}
	t.Fatalf("range is not hot within %d s after its split", 2*quiet)
}

func TestNoSplitHelpsOneHotKey(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	found := 0
	for range 30 {
		for _, h := range n.sendLoad(leftRange, 1, 0, "a") {
			t.Fatalf("without a threshold: got hot range %v, want none", h)
		}
	}
	for range 20 {
		until := n.now.Add(LoadInterval)
		for range 200 {
			if served, err := n.store.ReadLeased(leftRange, &pb.RangeRequest{Key: []byte("a")},
				&pb.RangeResponse{}, nil); !served || err != nil {
				t.Fatalf("read: got served %t, error %v; want true", served, err)
			}
		}
		n.turn()
		n.now = until
		for _, h := range n.store.MeasureLoads(hotAbove(100)) {
			found++
			if h.Helps || h.Windows != found {
				t.Fatalf("window %d: got %+v, want a split not to help", found, h)
			}
		}
	}
	if found < 2 {
		t.Fatalf("got %d windows in 20 s, want at least 2", found)
	}
}

// The range of a single keyspace cannot split, so it is never reported as hot. Its rate is still measured.
func TestSingleKeyspaceIsNeverHot(t *testing.T) {
	n := newSplitNode(t, func(b engine.Writer) { must(t, WriteReplica(b, FirstDescriptors(1)[3], 1)) })
	for range 15 {
		if hot := n.sendLoad(base.RangeDefault, 100, 1, "abxy"); hot != nil {
			t.Fatalf("got hot ranges %+v, want none", hot)
		}
	}
	if r := n.store.Rate(base.RangeDefault); r < 100 {
		t.Fatalf("rate: got %.1f requests/s, want at least 100", r)
	}
}

// The statistics of an idle range are dropped, by MeasureLoads or when it hibernates.
func TestIdleRangesHaveNoLoadStats(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	n.sendLoad(leftRange, 50, 0, "a")
	r := n.store.replica(leftRange)
	if n.store.Rate(leftRange) == 0 || r.load.Load() == nil {
		t.Fatal("range in use: got no rate")
	}
	for range 200 {
		n.now = n.now.Add(LoadInterval)
		n.store.MeasureLoads(hotAbove(1))
	}
	if r.load.Load() != nil || len(n.store.loads.byRange) != 0 || n.store.Rate(leftRange) != 0 {
		t.Fatalf("after minutes without requests: got statistics of %d ranges, want none", len(n.store.loads.byRange))
	}
	must(t, n.propose(leftRange, &kvpb.Command{
		Body: &kvpb.Command_Put{Put: body(t, &pb.PutRequest{Key: []byte("a"), Value: []byte("v")})},
	}))
	if r.load.Load() == nil {
		t.Fatal("range in use again: got no statistics")
	}
	for i := 0; r.view.Load() != nil; i++ {
		n.now = n.now.Add(time.Second)
		n.turn()
		if i > 100 {
			t.Fatal("the replica does not hibernate within 100 s")
		}
	}
	if r.load.Load() != nil {
		t.Fatal("the hibernated replica has statistics")
	}
	n.store.MeasureLoads(hotAbove(1))
	if len(n.store.loads.byRange) != 0 {
		t.Fatal("the store has statistics of a hibernated replica")
	}
	// A read does not wake a hibernated replica.
	must(t, n.store.Read(leftRange, &pb.RangeRequest{Key: []byte("a")}, &pb.RangeResponse{}))
	for range 200 {
		n.now = n.now.Add(LoadInterval)
		n.store.MeasureLoads(hotAbove(1))
	}
	if len(n.store.loads.byRange) != 0 {
		t.Fatal("after one read of a hibernated replica: the store keeps its statistics")
	}
}

func TestBusyShardKeepsItsRateWhenItsRangeHibernates(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	n.sendLoad(leftRange, 50, 0, "a")
	r, want := n.store.replica(leftRange), n.store.Rate(leftRange)
	view := *r.view.Load()
	view.Descriptor = proto.CloneOf(view.Descriptor)
	view.Descriptor.Shard = &metapb.ShardSettings{}
	r.view.Store(&view)
	n.store.hibernate(leftRange)
	if got := n.store.Rate(leftRange); got != want || got == 0 {
		t.Errorf("got %.1f requests/s, want %.1f as before", got, want)
	}
}

// hotAbove gives all ranges the same threshold.
func hotAbove(threshold float64) func(*metapb.RangeDescriptor) float64 {
	return func(*metapb.RangeDescriptor) float64 { return threshold }
}
