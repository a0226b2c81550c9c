package store

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/raftgroup"
)

// Between the entries of a bulk deletion there is as much time for other writes as the entries take.
func TestBulkDeletePauses(t *testing.T) {
	const keys = 30
	n := newSplitNode(t, func(engine.Writer) {})
	for i := range keys {
		must(t, n.propose(leftRange, &kvpb.Command{
			Body: &kvpb.Command_Put{Put: body(t, &pb.PutRequest{Key: fmt.Appendf(nil, "k%02d", i)})},
		}))
	}
	n.store.cfg.DeleteBytes = 1 // one key for each entry
	one := n.deletionTime("a", "b", 1)
	if all := n.deletionTime("k", "l", keys); all < keys*one*3/2 {
		t.Errorf("deleted %d keys in %s, and one in %s; want twice the time for each key", keys, all, one)
	}
}

// deletionTime deletes the want keys in [start, end), and returns how long it takes.
func (n *splitNode) deletionTime(start, end string, want int64) time.Duration {
	n.t.Helper()
	cmd := &kvpb.Command{DeleteBytes: 1, Body: &kvpb.Command_DeleteRange{
		DeleteRange: body(n.t, &pb.DeleteRangeRequest{Key: []byte(start), RangeEnd: []byte(end)}),
	}}
	var resp proto.Message
	began := n.now
	n.store.Enqueue(raftgroup.Proposal{Range: leftRange, Data: body(n.t, cmd)},
		base.Never, func(m proto.Message, err error) {
			must(n.t, err)
			resp = m
		})
	for resp == nil {
		if n.now.Sub(began) > time.Minute {
			n.t.Fatal("the deletion takes more than a minute")
		}
		n.now = n.now.Add(time.Millisecond)
		_, err := n.stepped.Pass(nil)
		must(n.t, err)
		for _, y := range n.stepped.TakeSyncs() {
			must(n.t, n.stepped.CompleteSync(y))
		}
		n.stepped.Apply()
		n.stepped.Expire()
	}
	if got := resp.(*pb.DeleteRangeResponse).Deleted; got != want {
		n.t.Errorf("deleted %d keys, want %d", got, want)
	}
	return n.now.Sub(began)
}

// The deletion continues at the end of each pause, not at the next check of all deadlines, which would take 50 s for
// 100 entries.
func TestBulkDeleteContinuesAfterPause(t *testing.T) {
	s := startSingleNode(t, bootstrappedEngine(t), 1)
	defer s.Stop()
	for i := range 101 {
		put(t, s, fmt.Sprintf("k%03d", i), "v")
	}
	s.cfg.DeleteBytes = 1
	began := time.Now()
	resp, err := command(t, s, &kvpb.Command{DeleteBytes: 1, Body: &kvpb.Command_DeleteRange{
		DeleteRange: body(t, &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}),
	}})
	must(t, err)
	if got := resp.(*pb.DeleteRangeResponse).Deleted; got != 101 {
		t.Errorf("got %d deleted keys, want 101", got)
	}
	t.Logf("took %s", time.Since(began))
}
