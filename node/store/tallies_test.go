package store

import (
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
)

// Counts leave a bounded number of tallies. Only the same replica with the same descriptor finds them.
func TestTalliesAreCached(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	for i := range 2 * talliesPerSpan {
		put := &pb.PutRequest{Key: fmt.Append(nil, "k", i), Value: make([]byte, tallyMarkBytes)}
		must(t, n.propose(leftRange, &kvpb.Command{Body: &kvpb.Command_Put{Put: body(t, put)}}))
		out := &pb.RangeResponse{}
		count := &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), CountOnly: true}
		must(t, n.store.Read(leftRange, count, out))
		if out.Count != int64(i+1) {
			t.Fatalf("got a count of %d, want %d", out.Count, i+1)
		}
	}
	cache := &n.store.tallies
	if len(cache.entries) != talliesPerSpan {
		t.Fatalf("got %d tallies, want %d", len(cache.entries), talliesPerSpan)
	}
	end, view := []byte(cache.entries[0].End), n.store.View(leftRange)
	changed := *view
	changed.Descriptor = onBoth(view.Descriptor)
	changed.Descriptor.Generation++
	for name, test := range map[string]struct {
		read readTallies
		want int
	}{
		"the same replica":   {readTallies{n.store, n.store.replica(leftRange), view}, talliesPerSpan},
		"another replica":    {readTallies{n.store, &replica{}, view}, 0},
		"another descriptor": {readTallies{n.store, n.store.replica(leftRange), &changed}, 0},
	} {
		if got := len(test.read.Find(end)); got != test.want {
			t.Errorf("%s: got %d tallies, want %d", name, got, test.want)
		}
	}
	n.now = n.now.Add(tallyTime + time.Second)
	n.stepped.Expire()
	if len(cache.entries) != 0 {
		t.Errorf("after %s: got %d tallies, want none", tallyTime, len(cache.entries))
	}
}

// A compaction may remove versions that a concurrent count needs, so the cache must refuse the tally of that count.
func TestTallyOfReadDuringCompactionIsDropped(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	must(t, n.propose(leftRange, putCommand(t, "k")))
	read := readTallies{n.store, n.store.replica(leftRange), n.store.View(leftRange)}
	compaction := &pb.CompactionRequest{Revision: int64(read.view.Counters.Revision)}
	must(t, n.propose(leftRange, &kvpb.Command{Body: &kvpb.Command_Compaction{Compaction: body(t, compaction)}}))
	read.Add(&eval.Tally{End: "end"})
	if got := len(n.store.tallies.entries); got != 0 {
		t.Errorf("got %d tallies, want none", got)
	}
}
