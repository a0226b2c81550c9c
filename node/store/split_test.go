package store

import (
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/raftgroup"
)

const (
	leftRange  = base.RangeID(30)
	rightRange = base.RangeID(31)
	splitSpace = base.KeyspaceID(30)
)

// splitNode is a stepped store that has the only replica of a range of a sharded keyspace.
type splitNode struct {
	t       *testing.T
	eng     engine.Engine
	store   *Store
	stepped *Stepped
	now     base.Instant

	events *eventChecker
}

func newSplitNode(t *testing.T, prepare func(engine.Writer)) *splitNode {
	return newSplitNodeOn(t, func(e engine.Engine) engine.Engine { return e }, prepare)
}

// newSplitNodeOn wraps the engine of the store.
func newSplitNodeOn(t *testing.T, through func(engine.Engine) engine.Engine, prepare func(engine.Writer)) *splitNode {
	n := &splitNode{t: t, eng: engine.NewMem(), now: 1}
	b := n.eng.NewBatch()
	must(t, WriteReplica(b, desctest.First(leftRange, splitSpace), 1))
	prepare(b)
	must(t, b.CommitNoSync())
	var err error
	n.store, err = New(Config{
		Engine:      through(n.eng),
		Node:        1,
		Incarnation: 1,
		Loops:       2,
		Clock:       func() base.Instant { return n.now },
	})
	must(t, err)
	n.events = checkEvents(t, n.store)
	n.stepped, err = n.store.StartStepped(simTransport{})
	must(t, err)
	t.Cleanup(n.stepped.Stop)
	n.turn()
	n.propose(leftRange, &kvpb.Command{
		Body: &kvpb.Command_Put{Put: body(t, &pb.PutRequest{Key: []byte("a"), Value: []byte("1")})},
	})
	n.propose(leftRange, &kvpb.Command{
		Body: &kvpb.Command_Put{Put: body(t, &pb.PutRequest{Key: []byte("x"), Value: []byte("2")})},
	})
	return n
}

func body(t *testing.T, m proto.Message) []byte {
	raw, err := proto.Marshal(m)
	must(t, err)
	return raw
}

// turn runs the store for 50 ms.
func (n *splitNode) turn() {
	for range 50 {
		n.now = n.now.Add(time.Millisecond)
		_, err := n.stepped.Pass(nil)
		must(n.t, err)
		for _, y := range n.stepped.TakeSyncs() {
			must(n.t, n.stepped.CompleteSync(y))
		}
		n.stepped.Apply()
	}
}

func (n *splitNode) propose(id base.RangeID, cmd *kvpb.Command) (err error) {
	n.t.Helper()
	answered := false
	n.store.Enqueue(raftgroup.Proposal{Range: id, Data: body(n.t, cmd)}, base.Never, func(_ proto.Message, e error) {
		answered, err = true, e
	})
	n.turn()
	if !answered {
		n.t.Fatal("proposal without a response")
	}
	return err
}

func (n *splitNode) split() {
	n.t.Helper()
	cmd, err := apply.Split(n.store.View(leftRange).Descriptor, []byte("m"), rightRange)
	must(n.t, err)
	must(n.t, n.propose(leftRange, cmd))
}

// holds returns the keys of a range, or false if there is no replica.
func (n *splitNode) holds(id base.RangeID) (found []string, ok bool) {
	v := n.store.View(id)
	if v == nil {
		return nil, false
	}
	req := &pb.RangeRequest{Key: []byte("\x00"), RangeEnd: []byte("\x00")}
	if len(v.Descriptor.Start) > 0 {
		req.Key = v.Descriptor.Start
	}
	if len(v.Descriptor.End) > 0 {
		req.RangeEnd = v.Descriptor.End
	}
	out := &pb.RangeResponse{}
	must(n.t, n.store.Read(id, req, out))
	for _, kv := range out.Kvs {
		found = append(found, string(kv.Key))
	}
	return found, true
}

// Both parts serve their keys at once, and revisions continue to grow.
func TestSplit(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	before := n.store.View(leftRange).Counters.Revision
	n.split()
	left, _ := n.holds(leftRange)
	right, ok := n.holds(rightRange)
	if !ok || len(left) != 1 || left[0] != "a" || len(right) != 1 || right[0] != "x" {
		t.Fatalf("keys: got %v and %v, want [a] and [x]", left, right)
	}
	if st, _ := n.store.State(rightRange); st.Role != raftgroup.Leader || st.Term <= apply.InitialTerm {
		t.Errorf("right part: got %+v, want a leader in a new term", st)
	}
	must(t, n.propose(rightRange, &kvpb.Command{
		Body: &kvpb.Command_Put{Put: body(t, &pb.PutRequest{Key: []byte("y")})},
	}))
	if now := n.store.View(rightRange).Counters.Revision; now <= before {
		t.Errorf("revision of the right part after a write: got %d, want more than %d", now, before)
	}
	if err := n.propose(leftRange, &kvpb.Command{
		Body: &kvpb.Command_Put{Put: body(t, &pb.PutRequest{Key: []byte("y")})},
	}); err == nil {
		t.Error("write to the left part with a key of the right one: got no error")
	}
	// The right part has no HardState yet when the store restarts.
	again, err := New(Config{
		Engine:      n.eng,
		Node:        1,
		Incarnation: 2,
		Loops:       2,
		Clock:       func() base.Instant { return n.now },
	})
	must(t, err)
	h, err := again.StartStepped(simTransport{})
	must(t, err)
	defer h.Stop()
	if ids := again.Ranges(); len(ids) != 2 {
		t.Errorf("ranges after a restart: got %v, want 2", ids)
	}
}

// Before the split is applied here, the store may have voted with the right part's replica, or may have removed it. The
// split keeps that state.
func TestSplitKeepsStateOfRightReplica(t *testing.T) {
	vote := &raftpb.HardState{Term: new(uint64(9)), Vote: new(uint64(2)), Commit: new(uint64(0))}
	for _, c := range []struct {
		name    string
		prepare func(engine.Writer)
		alive   bool
		term    uint64
	}{
		{"no state", func(engine.Writer) {}, true, 5},
		{"vote", func(b engine.Writer) {
			must(t, b.Set(keys.RaftReplicaID(rightRange), appendUint64(nil, 1)))
			must(t, b.Set(keys.RaftHardState(rightRange), body(t, vote)))
		}, true, 9},
		{"tombstone of earlier replicas",
			func(b engine.Writer) { must(t, b.Set(keys.RaftTombstone(rightRange), appendUint64(nil, 1))) }, true, 5},
		{"tombstone", func(b engine.Writer) { must(t, b.Set(keys.RaftTombstone(rightRange), appendUint64(nil, 2))) },
			false, 0},
		{"newer replica",
			func(b engine.Writer) { must(t, b.Set(keys.RaftReplicaID(rightRange), appendUint64(nil, 3))) },
			false, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			n := newSplitNode(t, c.prepare)
			n.store.cfg.OnFatal = func(err error) { t.Error(err) }
			right := raftgroup.StoredReplica{}
			stored := n.eng
			cmd, err := apply.Split(n.store.View(leftRange).Descriptor, []byte("m"), rightRange)
			must(t, err)
			must(t, n.propose(leftRange, cmd))
			found, ok := n.holds(rightRange)
			if ok != c.alive || ok && len(found) != 1 {
				t.Fatalf("right replica: got %t with the keys %v, want %t", ok, found, c.alive)
			}
			if left, _ := n.holds(leftRange); len(left) != 1 {
				t.Errorf("left part: got keys %v, want 1", left)
			}
			if !c.alive {
				for _, s := range apply.Spans(&metapb.RangeDescriptor{
					RangeId:    uint64(rightRange),
					KeyspaceId: uint64(splitSpace),
					Start:      []byte("m"),
				}) {
					it, err := stored.NewIter(engine.IterOptions{Lower: s.Start, Upper: s.End})
					must(t, err)
					if it.First() {
						t.Errorf("removed right replica: got the key %s, want none", keys.Pretty(it.Key()))
					}
					must(t, it.Close())
				}
				return
			}
			rightLog := &logStore{eng: n.eng, tails: n.store.worker(rightRange).tails}
			if right, err = rightLog.Load(rightRange); err != nil ||
				right.HardState.GetTerm() < c.term || right.Applied < 10 {
				t.Errorf("right replica: got %+v, error %v; want at least term %d", right, err, c.term)
			}
		})
	}
}

// The loop destroys the left replica before it learns of the split. The data of the right part remains.
func TestDestroyAfterSplitKeepsRightPart(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	n.split()
	b := n.eng.NewBatch()
	a := &appender{eng: n.eng, hardStates: map[base.RangeID]termVote{}}
	_, err := a.write(b, []raftgroup.Append{{Range: leftRange, Destroy: 2}})
	must(t, err)
	must(t, b.CommitNoSync())
	if right, ok := n.holds(rightRange); !ok || len(right) != 1 {
		t.Errorf("right part: got keys %v, want 1", right)
	}
}

// A snapshot from after a split replaces the data of the whole old span, because nothing else would delete it.
func TestSnapshotAfterSplitReplacesOldSpan(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	narrow := desctest.First(leftRange, splitSpace)
	narrow.End = []byte("m")
	span, err := n.store.exciseSpan(narrow, nil)
	must(t, err)
	if want := keys.DataSpan(splitSpace, nil, nil); string(span.Start) != string(want.Start) ||
		string(span.End) != string(want.End) {
		t.Errorf("got span [%x, %x), want [%x, %x)", span.Start, span.End, want.Start, want.End)
	}
}

// A snapshot is refused if its span overlaps another incoming snapshot, or a replica of another range.
func TestOverlappingSnapshotIsRefused(t *testing.T) {
	c, _ := newHealthyCluster(t, mem)
	n := c.others(c.leader(base.RangeDefault))[0]
	offer := goodOffer(t, n)
	sn := n.store.snapshots
	st, err := sn.stage(offer)
	must(t, err)
	other := proto.CloneOf(offer)
	other.RangeId, other.Token = 99, []byte("another")
	other.Range.RangeId = 99
	if _, err := sn.stage(other); err == nil {
		t.Error("snapshot that overlaps another one: got no error")
	}
	sn.release(st)
	if _, err := sn.stage(other); err == nil {
		t.Error("snapshot that overlaps the replica of another range: got no error")
	}
}
