package store

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/watchhub"
)

// startOnPebble starts the store of a cluster of one node, on Pebble.
func startOnPebble(t *testing.T) *Store {
	t.Helper()
	eng, err := engine.OpenPebble(engine.PebbleConfig{Dir: t.TempDir()})
	must(t, err)
	t.Cleanup(func() { must(t, eng.Close()) })
	id := &metapb.StoreIdentity{ClusterId: 7, NodeId: 1, StoreUuid: make([]byte, 16), Format: FormatVersion}
	must(t, Bootstrap(eng, id, &metapb.NodeRecord{NodeId: 1}))
	s := startSingleNode(t, eng, 1)
	t.Cleanup(s.Stop)
	return s
}

// Reads and changes at retained revisions are complete, while compactions hide and remove older ones. Each revision is
// a put of one of ten keys, so that a missing version is noticed.
func TestRetainedRevisionsStayCompleteDuringCompaction(t *testing.T) {
	const writes, keys = 600, 10
	s := startOnPebble(t)
	key := func(rev int64) string { return fmt.Sprint("key", rev%keys) }
	var written, mark, reads, pulls atomic.Int64
	const first = 50 // before the first read
	for rev := int64(2); rev < first; rev++ {
		put(t, s, key(rev), fmt.Sprint(rev))
	}
	written.Store(first - 1)
	var wg sync.WaitGroup
	wg.Go(func() {
		for rev := int64(first); rev < writes+2; rev++ {
			put(t, s, key(rev), fmt.Sprint(rev))
			written.Store(rev)
			if rev%25 == 0 {
				to := rev - 20
				raw, err := proto.Marshal(&pb.CompactionRequest{Revision: to})
				must(t, err)
				mark.Store(to) // before the compaction
				if _, err := command(t, s, &kvpb.Command{Body: &kvpb.Command_Compaction{Compaction: raw}}); err != nil {
					t.Error(err)
				}
			}
		}
	})
	read := func(at int64) {
		out := &pb.RangeResponse{}
		err := s.Read(base.RangeDefault,
			&pb.RangeRequest{Key: []byte("key"), RangeEnd: []byte("kez"), Revision: at}, out)
		if errors.Is(err, rpctypes.ErrGRPCCompacted) && mark.Load() > at {
			return
		}
		must(t, err)
		for _, kv := range out.Kvs {
			if rev := kv.ModRevision; rev > at || rev <= at-keys || string(kv.Key) != key(rev) ||
				string(kv.Value) != fmt.Sprint(rev) {
				t.Errorf("read at revision %d: got %v", at, kv)
			}
		}
		if len(out.Kvs) != int(min(keys, at-1)) {
			t.Errorf("read at revision %d: got %d keys, want %d", at, len(out.Kvs), min(keys, at-1))
		}
		reads.Add(1)
	}
	pull := func(from int64, prev bool) {
		resp, err := s.Changes(base.RangeDefault, &kvpb.ChangesRequest{
			KeyspaceId: uint64(base.KeyspaceDefault),
			From:       from,
			MostBytes:  20_000,
			PrevKv:     prev,
		})
		must(t, err)
		page, err := watchhub.DecodePage(resp)
		must(t, err)
		if resp.Compacted > from && mark.Load() > from && len(page.Events) == 0 {
			return
		}
		for i, ev := range page.Events {
			if rev := int64(ev.Revision); rev != from+int64(i) || string(ev.Key) != key(rev) {
				t.Errorf("changes from revision %d on: event %d: got key %q at revision %d, want %q at %d",
					from, i, ev.Key, rev, key(from+int64(i)), from+int64(i))
			}
			if prev && int64(ev.Revision) > max(resp.Compacted, keys+1) != (ev.WithPrev != nil) {
				t.Errorf("previous version of %q at revision %d, compacted at %d: got %x",
					ev.Key, ev.Revision, resp.Compacted, ev.WithPrev)
			}
		}
		if resp.Next != from+int64(len(page.Events)) || resp.Next < min(from+10, resp.Revision+1) {
			t.Errorf("changes from revision %d on: got %d events up to %d, want one for each revision, and at least 10",
				from, len(page.Events), resp.Next)
		}
		pulls.Add(1)
	}
	for i := range 2 {
		wg.Go(func() {
			r := base.NewRand(uint64(i))
			for written.Load() < writes+1 && !t.Failed() {
				at := written.Load() - r.Int63n(30)
				if i == 0 {
					read(at)
				} else {
					pull(at, true)
				}
			}
		})
	}
	wg.Wait()
	t.Logf("%d reads and %d pages at retained revisions", reads.Load(), pulls.Load())
	if reads.Load() < 100 || pulls.Load() < 100 {
		t.Error("want at least 100 of each")
	}
}

// AwaitChanges ends when the range reaches the revision, when its replica is removed, at the deadline, and when the
// store stops.
func TestAwaitChanges(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	revision := int64(n.store.View(leftRange).Counters.Revision)
	errPending := errors.New("pending")
	await := func(id base.RangeID, from, known int64, deadline base.Instant) (result *error) {
		result = new(errPending)
		req := &kvpb.ChangesRequest{From: from, Known: known}
		if v := n.store.View(id); v != nil { // a request for a part of the span would end at once
			req.KeyspaceId, req.Start, req.End = v.Descriptor.KeyspaceId, v.Descriptor.Start, v.Descriptor.End
		}
		n.store.AwaitChanges(id, req, deadline, func(_ proto.Message, err error) { *result = err })
		return result
	}
	expect := func(name string, result *error, pending bool) {
		t.Helper()
		if (*result == errPending) != pending {
			t.Errorf("%s: got result %v, want pending %t", name, *result, pending)
		}
	}
	expect("present revision", await(leftRange, revision, 0, base.Never), false)
	expect("higher revision than the requester knows", await(leftRange, revision+100, revision-1, base.Never), false)
	expect("range without a local replica", await(rightRange, 1, 0, base.Never), false)
	next, far := await(leftRange, revision+1, revision, base.Never), await(leftRange, 1<<60, 0, n.now.Add(time.Second))
	expect("next revision", next, true)
	expect("distant revision", far, true)
	must(t, n.propose(leftRange, putCommand(t, "b")))
	expect("next revision, after a write", next, false)
	expect("distant revision, after a write", far, true)
	n.now = n.now.Add(2 * time.Second)
	n.stepped.Expire()
	if !errors.Is(*far, errDeadline) {
		t.Errorf("after the deadline: got result %v, want %v", *far, errDeadline)
	}
	n.split()
	right := await(rightRange, 1<<60, 0, base.Never)
	n.merge()
	expect("after the replica was removed", right, false)
	last := await(leftRange, 1<<60, 0, base.Never)
	n.store.waiters.stop()
	if !errors.Is(*last, base.ErrStopped) {
		t.Errorf("after the store stopped: got result %v, want %v", *last, base.ErrStopped)
	}
	if n.store.polls.count.Load() != 0 || len(n.store.polls.byRange) != 0 {
		t.Errorf("after the store stopped: got %d pending requests, want 0", n.store.polls.count.Load())
	}
}

// hibernate advances the clock until a replica hibernates.
func (n *splitNode) hibernate(t *testing.T, id base.RangeID) {
	r := n.store.replica(id)
	for limit := n.now.Add(2 * HibernateAfter); r.view.Load() != nil; n.turn() { // the leader quiesces first
		if n.now > limit {
			t.Fatalf("replica does not hibernate within %s without activity", 2*HibernateAfter)
		}
		n.now = n.now.Add(time.Second)
	}
}

// A subscription to a hibernated replica reports its position without waking it. Later writes are reported as usual.
func TestSubscribeToHibernatedReplica(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	r := n.store.replica(leftRange)
	n.hibernate(t, leftRange)
	n.events.subscribe(leftRange, true)
	n.turn()
	if n.events.ranges[leftRange] == nil {
		t.Error("position of the hibernated replica: got no report")
	}
	if r.view.Load() != nil || r.machine != nil {
		t.Error("the subscription woke the replica")
	}
	must(t, n.propose(leftRange, putCommand(t, "b")))
	if n.events.events != 1 {
		t.Errorf("after one write: got %d events, want 1", n.events.events)
	}
}

func TestSubscribeControlsEvents(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	n.events.subscribe(leftRange, false)
	n.turn()
	must(t, n.propose(leftRange, putCommand(t, "b")))
	n.store.Subscribe(watchhub.Subscription{Range: leftRange})
	n.turn()
	must(t, n.propose(leftRange, putCommand(t, "c")))
	if n.events.events != 1 {
		t.Errorf("after the end of the subscription: got %d events, want 1", n.events.events)
	}
	delete(n.events.ranges, leftRange)
	n.events.subscribe(leftRange, true)
	n.turn()
	must(t, n.propose(leftRange, putCommand(t, "c")))
	if n.events.events != 2 || n.events.last.Events[0].WithPrev == nil {
		t.Errorf(
			"after a new subscription: got %d events, the last being %+v; want 2, the last with the previous version",
			n.events.events, n.events.last.Events)
	}
	n.store.RemoveReplica(leftRange)
	n.turn()
	if !slices.Equal(n.events.removed, []base.RangeID{leftRange}) {
		t.Errorf("removed replicas: got %v, want %v", n.events.removed, leftRange)
	}
}
