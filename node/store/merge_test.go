package store

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/engine/enginetest"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// execute proposes a command and returns its response.
func (n *splitNode) execute(id base.RangeID, cmd *kvpb.Command) proto.Message {
	n.t.Helper()
	var m proto.Message
	err := errors.New("no response")
	n.store.Enqueue(raftgroup.Proposal{Range: id, Data: body(n.t, cmd)}, base.Never, func(got proto.Message, e error) {
		m, err = got, e
	})
	n.turn()
	must(n.t, err)
	return m
}

// splitAndFreeze splits the range, and freezes the right part for a merge.
func (n *splitNode) splitAndFreeze() *kvpb.FrozenRange {
	n.t.Helper()
	n.split()
	left, right := n.store.View(leftRange).Descriptor, n.store.View(rightRange).Descriptor
	cmd := change.BeginMerge(left, right).Next().Propose.Command
	return n.execute(rightRange, cmd).(*kvpb.FreezeResponse).Right
}

// merge merges the two ranges.
func (n *splitNode) merge() {
	n.t.Helper()
	left, right := n.store.View(leftRange).Descriptor, n.store.View(rightRange).Descriptor
	frozen := n.execute(rightRange, change.BeginMerge(left, right).Next().Propose.Command).(*kvpb.FreezeResponse).Right
	n.execute(leftRange, n.mergeCommand(frozen))
}

func (n *splitNode) mergeCommand(right *kvpb.FrozenRange) *kvpb.Command {
	return &kvpb.Command{
		Body: &kvpb.Command_Merge{
			Merge: &kvpb.Merge{ExpectedGeneration: n.store.View(leftRange).Descriptor.Generation, Right: right},
		},
	}
}

func putCommand(t *testing.T, key string) *kvpb.Command {
	return &kvpb.Command{Body: &kvpb.Command_Put{Put: body(t, &pb.PutRequest{Key: []byte(key)})}}
}

// leftoverKeys lists the keys that an engine has of a range, without the tombstone and the data.
func leftoverKeys(t *testing.T, r engine.Reader, id base.RangeID) (out []string) {
	t.Helper()
	spans := []keys.Span{keys.RangeLocalSpan(id), keys.UnreplicatedSpan(id)}
	for _, s := range spans {
		it, err := r.NewIter(engine.IterOptions{Lower: s.Start, Upper: s.End})
		must(t, err)
		for ok := it.First(); ok; ok = it.Next() {
			if string(it.Key()) != string(keys.RaftTombstone(id)) {
				out = append(out, keys.Pretty(it.Key()))
			}
		}
		must(t, it.Close())
	}
	if _, err := r.Get(keys.RaftReplicaID(id)); err == nil {
		out = append(out, "replica id")
	}
	return out
}

// expectMerged checks that the left replica has all keys, and that only a tombstone remains of the right one.
func (n *splitNode) expectMerged(want ...string) {
	n.t.Helper()
	if all, ok := n.holds(leftRange); !ok || !slices.Equal(all, want) {
		n.t.Errorf("merged range: got keys %v, want %v", all, want)
	}
	if _, ok := n.store.State(rightRange); ok || n.store.View(rightRange) != nil || n.store.isSubsumed(rightRange) ||
		!slices.Equal(n.store.Ranges(), []base.RangeID{leftRange}) {
		n.t.Errorf("after the merge: got ranges %v, want %s only", n.store.Ranges(), leftRange)
	}
	if rest := leftoverKeys(n.t, n.eng, rightRange); len(rest) > 0 {
		n.t.Errorf("right range after the merge: got the keys %v, want none", rest)
	}
	if dead, err := readUint(n.eng, keys.RaftTombstone(rightRange)); err != nil ||
		base.ReplicaID(dead) != MergedTombstone {
		n.t.Errorf("tombstone of the right range: got %d, error %v; want %d", dead, err, MergedTombstone)
	}
}

// The merge removes the right replica. The left one has its keys, and a higher revision than both.
func TestMerge(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	right := n.splitAndFreeze()
	var throttled *base.Throttled
	if err := n.propose(rightRange, putCommand(t, "y")); !errors.As(err, &throttled) {
		t.Errorf("write to a frozen range: got error %v, want Throttled", err)
	}
	read := &pb.RangeRequest{Key: []byte("x")}
	if err := n.store.Read(rightRange, read, &pb.RangeResponse{}); !errors.As(err, &throttled) {
		t.Errorf("read of a frozen range: got error %v, want Throttled", err)
	}
	read.Serializable = true
	must(t, n.store.Read(rightRange, read, &pb.RangeResponse{}))
	n.execute(leftRange, n.mergeCommand(right))
	n.expectMerged("a", "x")
	must(t, n.propose(leftRange, putCommand(t, "y")))
	if now := n.store.View(leftRange).Counters.Revision; int64(now) <= right.Revision {
		t.Errorf("revision after the merge: got %d, want more than %d", now, right.Revision)
	}
	for _, ask := range []func(Done){
		func(d Done) {
			n.store.Enqueue(raftgroup.Proposal{Range: rightRange, Data: body(t, putCommand(t, "z"))}, base.Never, d)
		},
		func(d Done) { n.store.ReadIndex(rightRange, base.Never, d) },
		func(d Done) { n.store.AwaitGeneration(rightRange, 1, base.Never, d) },
	} {
		answered, err := false, error(nil)
		ask(func(_ proto.Message, e error) { answered, err = true, e })
		n.turn()
		if !answered || err == nil {
			t.Errorf("request to the right range after the merge: got a response %t, error %v; want an error",
				answered, err)
		}
	}
	n.expectMerged("a", "x", "y")
	// Another split at the same key creates a range with another id.
	must(t, n.propose(leftRange, &kvpb.Command{
		Body: &kvpb.Command_Subsumed{
			Subsumed: &kvpb.Subsumed{ExpectedGeneration: n.store.View(leftRange).Descriptor.Generation},
		},
	}))
	cmd, err := apply.Split(n.store.View(leftRange).Descriptor, []byte("m"), 32)
	must(t, err)
	must(t, n.propose(leftRange, cmd))
	if found, ok := n.holds(32); !ok || !slices.Equal(found, []string{"x", "y"}) {
		t.Errorf("right part of the next split: got keys %v, want [x y]", found)
	}
}

// A merge is proposed only after all nodes have confirmed that they have the complete right range. If this node does
// not, its data is corrupt.
func TestMergeWithoutCompleteRightRangeStopsStore(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	right := n.splitAndFreeze()
	right.AppliedIndex += 5
	var fatal error
	n.store.cfg.OnFatal = func(err error) { fatal = err }
	n.store.Enqueue(raftgroup.Proposal{Range: leftRange, Data: body(t, n.mergeCommand(right))},
		base.Never, func(proto.Message, error) {})
	n.turn()
	var c *base.Corruption
	if !errors.As(fatal, &c) {
		t.Fatalf("got fatal error %v, want Corruption", fatal)
	}
	if rest := leftoverKeys(t, n.eng, rightRange); len(rest) == 0 {
		t.Error("the right range was removed")
	}
}

func TestMergeEndsRequestsToRightRange(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	right := n.splitAndFreeze()
	n.store.Enqueue(raftgroup.Proposal{Range: leftRange, Data: body(t, n.mergeCommand(right))},
		base.Never, func(proto.Message, error) {})
	var answers []error
	done := func(_ proto.Message, err error) { answers = append(answers, err) }
	for n.store.View(rightRange) != nil { // until it is applied
		n.now = n.now.Add(time.Millisecond)
		_, err := n.stepped.Pass(nil)
		must(t, err)
		for _, y := range n.stepped.TakeSyncs() {
			must(t, n.stepped.CompleteSync(y))
		}
		n.stepped.Apply()
	}
	n.store.Enqueue(raftgroup.Proposal{Range: rightRange, Data: body(t, putCommand(t, "z"))}, base.Never, done)
	n.store.ReadIndex(rightRange, base.Never, done)
	n.turn()
	if len(answers) != 2 || answers[0] == nil || answers[1] == nil {
		t.Errorf("requests during the merge: got results %v, want two errors", answers)
	}
	n.expectMerged("a", "x")
}

// restart starts a node on an engine after a crash.
func restart(t *testing.T, eng engine.Engine) *splitNode {
	t.Helper()
	n := &splitNode{t: t, eng: eng, now: 1}
	var err error
	n.store, err = New(Config{
		Engine:      eng,
		Node:        1,
		Incarnation: 2,
		Loops:       2,
		Clock:       func() base.Instant { return n.now },
		OnFatal:     func(err error) { t.Errorf("store stopped: %v", err) },
	})
	must(t, err)
	n.stepped, err = n.store.StartStepped(simTransport{})
	must(t, err)
	return n
}

// expectAtomicMerge restarts a node after a crash, and checks that it has either the two ranges from before the merge
// or the merged one.
func expectAtomicMerge(t *testing.T, eng engine.Engine) (merged bool) {
	t.Helper()
	n := restart(t, eng)
	defer n.stepped.Stop()
	n.turn()
	left, right := n.store.View(leftRange), n.store.View(rightRange)
	if left == nil || (len(left.Descriptor.End) == 0) != (right == nil) {
		t.Fatalf("after a crash: got ranges %v, want either both or the merged one", n.store.Ranges())
	}
	if right == nil {
		n.expectMerged("a", "x")
		return true
	}
	found, _ := n.holds(leftRange)
	if !desc.IsFrozen(right.Descriptor) || !slices.Equal(found, []string{"a"}) {
		t.Errorf("before the merge: got %s, and the left keys %v; want a frozen range, and [a]",
			desc.Format(right.Descriptor), found)
	}
	out := &pb.RangeResponse{}
	must(t, n.store.Read(rightRange, &pb.RangeRequest{Key: []byte("x"), Serializable: true}, out))
	if len(out.Kvs) != 1 {
		t.Error("before the merge: the right range lacks its key")
	}
	return false
}

// The node can restart after a crash at any point of the merge, including one before the loop learns that the right
// replica is gone.
func TestMergeIsAtomic(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	right := n.splitAndFreeze()
	mem := n.eng.(*engine.Mem)
	mem.SyncTo(mem.Unsynced())
	n.store.Enqueue(raftgroup.Proposal{Range: leftRange, Data: body(t, n.mergeCommand(right))},
		base.Never, func(proto.Message, error) {})
	outcomes := map[bool]int{}
	halfway := 0
	image := func() {
		for keep := range mem.Unsynced() + 1 {
			img := mem.Crash(keep)
			if _, err := img.Get(keys.RangeDescriptor(rightRange)); err != nil &&
				len(leftoverKeys(t, img, rightRange)) > 0 {
				halfway++
			}
			outcomes[expectAtomicMerge(t, img)]++
		}
	}
	for range 20 {
		n.now = n.now.Add(time.Millisecond)
		_, err := n.stepped.Pass(nil)
		must(t, err)
		image()
		for _, y := range n.stepped.TakeSyncs() {
			must(t, n.stepped.CompleteSync(y))
			image()
		}
		n.stepped.Apply()
		image()
	}
	n.expectMerged("a", "x")
	if outcomes[true] == 0 || outcomes[false] == 0 || halfway == 0 {
		t.Errorf(
			"crash images: got %v by whether they are merged, %d with remains of the right replica; want some of each",
			outcomes, halfway)
	}
}

// The node crashes before each write to a Pebble store.
func TestMergeIsAtomicOnPebble(t *testing.T) {
	disk := enginetest.NewDisk(1)
	eng, err := disk.Open()
	must(t, err)
	b := eng.NewBatch()
	left, right := mergePair()
	for _, d := range []*metapb.RangeDescriptor{left, right} {
		must(t, WriteReplica(b, d, 1))
	}
	must(t, commitSync(b))
	n := restart(t, eng)
	n.turn()
	var images []*enginetest.Disk
	disk.BeforeWrite(func() { images = append(images, disk.Crash(0), disk.Crash(100)) })
	n.execute(leftRange, n.mergeCommand(&kvpb.FrozenRange{
		Descriptor_:  right,
		AppliedIndex: apply.InitialIndex,
		Revision:     1,
		Compacted:    -1,
	}))
	must(t, eng.Flush())
	disk.BeforeWrite(nil)
	images = append(images, disk.Crash(0))
	n.stepped.Stop()
	must(t, eng.Close())
	outcomes := map[bool]int{}
	for _, d := range images {
		e, err := d.Open()
		must(t, err)
		n := restart(t, e)
		n.turn()
		r := n.store.View(rightRange)
		outcomes[r == nil]++
		if l := n.store.View(leftRange); (len(l.Descriptor.End) == 0) != (r == nil) {
			t.Errorf("after a crash: got ranges %v, want either both or the merged one", n.store.Ranges())
		}
		if rest := leftoverKeys(t, e, rightRange); r == nil && len(rest) > 0 {
			t.Errorf("right range after the merge: got the keys %v, want none", rest)
		}
		n.stepped.Stop()
		must(t, e.Close())
	}
	if outcomes[true] == 0 || outcomes[false] == 0 {
		t.Errorf("crash images: got %v by whether they are merged, want some of both", outcomes)
	}
}

// mergePair returns two adjacent ranges on n1. The right one is frozen for a merge.
func mergePair() (left, right *metapb.RangeDescriptor) {
	left, right = desctest.First(leftRange, splitSpace), desctest.First(rightRange, splitSpace)
	left.End, left.Generation, right.Start, right.Generation = []byte("m"), 5, []byte("m"), 7
	right.Frozen = &metapb.Frozen{IntoRangeId: left.RangeId, IntoGeneration: left.Generation}
	return left, right
}

// A node confirms a generation only after a sync that started when it was applied.
func TestConfirmedGenerationIsDurable(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	right := n.splitAndFreeze()
	confirm := func(generation uint64) (answered *bool, err *error) {
		answered, err = new(bool), new(error)
		n.store.AwaitGeneration(rightRange, base.Generation(generation), base.Never, func(_ proto.Message, e error) {
			*answered, *err = true, e
		})
		return answered, err
	}
	answered, err := confirm(right.Descriptor_.Generation + 1)
	n.turn()
	var nl *base.NotLeader
	if !*answered || !errors.As(*err, &nl) {
		t.Errorf("future generation: got a response %t, error %v; want NotLeader", *answered, *err)
	}
	b := n.eng.NewBatch() // a write that is not synced
	must(t, b.Set(keys.RaftCompacted(99), appendUint64(nil, 1)))
	must(t, b.CommitNoSync())
	must(t, b.Close())
	answered, err = confirm(right.Descriptor_.Generation)
	var syncs []*Sync
	for range 10 {
		n.now = n.now.Add(time.Millisecond)
		_, perr := n.stepped.Pass(nil)
		must(t, perr)
		syncs = append(syncs, n.stepped.TakeSyncs()...)
		n.stepped.Apply()
		if *answered {
			t.Fatal("generation was confirmed before it was durable")
		}
	}
	for _, y := range syncs {
		must(t, n.stepped.CompleteSync(y))
	}
	n.turn()
	if !*answered || *err != nil {
		t.Fatalf("durable generation: got a response %t, error %v; want success", *answered, *err)
	}
	if _, err := n.eng.(*engine.Mem).GetSynced(keys.RaftCompacted(99)); err != nil {
		t.Error("an earlier write is not durable")
	}
}

// Versions that a compaction of the right range has hidden are removed after the merge, even if the left range was
// compacted further.
func TestMergedRangeIsCompacted(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	must(t, n.propose(leftRange, putCommand(t, "x"))) // a second version of x
	compact := func(id base.RangeID) {
		cmd := &kvpb.Command{
			Body: &kvpb.Command_Compaction{
				Compaction: body(t, &pb.CompactionRequest{Revision: int64(n.store.View(id).Counters.Revision)}),
			},
		}
		must(t, n.propose(id, cmd))
	}
	n.split()
	must(t, n.propose(leftRange, putCommand(t, "b")))
	compact(leftRange)
	n.stepped.Compact()
	right := n.execute(rightRange,
		change.BeginMerge(n.store.View(leftRange).Descriptor, n.store.View(rightRange).Descriptor).Next().
			Propose.Command).(*kvpb.FreezeResponse).Right
	n.execute(leftRange, n.mergeCommand(right))
	n.stepped.Compact()
	it, err := n.eng.NewIter(engine.IterOptions{
		Lower: keys.DataSpan(splitSpace, []byte("m"), nil).Start,
		Upper: keys.DataSpan(splitSpace, nil, nil).End,
	})
	must(t, err)
	defer it.Close()
	versions := 0
	for ok := it.First(); ok; ok = it.Next() {
		versions++
	}
	if versions != 1 {
		t.Errorf("right part after the compaction: got %d versions, want 1", versions)
	}
}

// laggingNode is a node that has missed a merge: it has both ranges, each with one other voter. ahead is the other
// node.
type laggingNode struct {
	*splitNode
	ahead *splitNode
}

func onBoth(d *metapb.RangeDescriptor) *metapb.RangeDescriptor {
	d = desc.Clone(d)
	d.Replicas = append(d.Replicas, &metapb.Replica{
		ReplicaId: 2,
		NodeId:    2,
		Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
	})
	d.NextReplicaId = 3
	return d
}

func newLaggingNode(t *testing.T, left, right *metapb.RangeDescriptor) *laggingNode {
	t.Helper()
	b := &laggingNode{splitNode: &splitNode{t: t, eng: engine.NewMem(), now: 1}, ahead: newAhead(t)}
	w := b.eng.NewBatch()
	for _, d := range []*metapb.RangeDescriptor{left, right} {
		must(t, WriteReplica(w, d, 1))
	}
	must(t, w.Set(keys.Data(nil, splitSpace, []byte("old"), 1), []byte("old")))
	must(t, w.CommitNoSync())
	must(t, w.Close())
	b.begin(1)
	b.turn()
	return b
}

// newAhead is an empty store on node 2.
func newAhead(t *testing.T) *splitNode {
	n := &splitNode{t: t, eng: engine.NewMem(), now: 1}
	n.begin(2)
	return n
}

func (n *splitNode) begin(node base.NodeID) {
	n.t.Helper()
	var err error
	n.store, err = New(Config{
		Engine:      n.eng,
		Node:        node,
		Incarnation: 1,
		Loops:       2,
		Clock:       func() base.Instant { return n.now },
		OnFatal:     func(err error) { n.t.Errorf("store stopped: %v", err) },
	})
	must(n.t, err)
	n.stepped, err = n.store.StartStepped(nullTransport{})
	must(n.t, err)
	n.t.Cleanup(n.stepped.Stop)
}

// offer sends a snapshot of a range from the other node, at a higher index than this node's.
func (b *laggingNode) offer(d *metapb.RangeDescriptor) (*SnapshotPackage, error) {
	b.t.Helper()
	w := b.ahead.eng.NewBatch()
	must(b.t, WriteReplica(w, d, 2))
	must(b.t, w.Set(keys.RangeApplied(base.RangeID(d.RangeId)), appendUint64(appendUint64(nil, 50), 9)))
	must(b.t, w.CommitNoSync())
	must(b.t, w.Close())
	must(b.t, b.ahead.store.load(base.RangeID(d.RangeId)))
	p, err := b.ahead.stepped.Pack(raftgroup.Message{
		Range: base.RangeID(d.RangeId), FromNode: 2, ToNode: 1, FromReplica: 2, ToReplica: 1,
		Raft: &raftpb.Message{
			Type: raftpb.MsgSnap.Enum(), From: new(uint64(2)), To: new(uint64(1)), Term: new(uint64(9)),
			Snapshot: &raftpb.Snapshot{
				Metadata: &raftpb.SnapshotMetadata{
					Index:     new(uint64(50)),
					Term:      new(uint64(9)),
					ConfState: raftgroup.ConfState(d),
				},
			},
		},
	})
	must(b.t, err)
	return p, b.stepped.Deliver(p, p.Bytes(), 1<<20)
}

// A snapshot from after a merge also replaces the right replica, which this node still has. The merged range may have
// been split again since.
func TestSnapshotAfterMergeReplacesRightReplica(t *testing.T) {
	for name, end := range map[string]string{"whole": "", "split again": "p"} {
		t.Run(name, func(t *testing.T) {
			left, right := mergePair()
			b := newLaggingNode(t, onBoth(left), onBoth(right))
			now := onBoth(left)
			now.End, now.Generation = []byte(end), 9
			_, err := b.offer(now)
			must(t, err)
			b.turn()
			if v := b.store.View(leftRange); !desc.Equal(v.Descriptor, now) || v.AppliedIndex != 50 {
				t.Fatalf("after the snapshot: got %s at index %d, want %s at 50",
					desc.Format(v.Descriptor), v.AppliedIndex, desc.Format(now))
			}
			b.expectMerged()
			it, err := b.eng.NewIter(engine.IterOptions{
				Lower: keys.DataSpan(splitSpace, nil, nil).Start,
				Upper: keys.DataSpan(splitSpace, nil, nil).End,
			})
			must(t, err)
			defer it.Close()
			if it.First() {
				t.Errorf("after the snapshot: got the old key %s, want none", keys.Pretty(it.Key()))
			}
			n := restart(t, b.eng.(*engine.Mem).Crash(1<<30))
			defer n.stepped.Stop()
			n.turn()
			if !slices.Equal(n.store.Ranges(), []base.RangeID{leftRange}) {
				t.Errorf("after a restart: got ranges %v, want %s", n.store.Ranges(), leftRange)
			}
		})
	}
}

// Only a replica that is frozen for this merge may be replaced.
func TestSnapshotOverOtherReplicaIsRefused(t *testing.T) {
	for name, spoil := range map[string]func(left, right, now *metapb.RangeDescriptor){
		"not frozen":           func(_, right, _ *metapb.RangeDescriptor) { right.Frozen = nil },
		"frozen for another":   func(_, right, _ *metapb.RangeDescriptor) { right.Frozen.IntoRangeId = 77 },
		"a part of its span":   func(_, right, now *metapb.RangeDescriptor) { now.Start = []byte("o") },
		"older than the split": func(left, _, now *metapb.RangeDescriptor) { now.Generation = left.Generation - 1 },
	} {
		t.Run(name, func(t *testing.T) {
			left, right := mergePair()
			now := onBoth(left)
			now.End, now.Generation = nil, 9
			spoil(left, right, now)
			b := newLaggingNode(t, onBoth(left), onBoth(right))
			if _, err := b.offer(now); err == nil || !strings.Contains(err.Error(), "r31") {
				t.Fatalf("got error %v, want one that names r31", err)
			}
			b.turn()
			if v := b.store.View(rightRange); v == nil || !desc.Equal(v.Descriptor, onBoth(right)) ||
				b.store.View(leftRange).AppliedIndex != apply.InitialIndex {
				t.Errorf("after the refusal: got ranges %v, want both unchanged", b.store.Ranges())
			}
		})
	}
}

// A snapshot of the right range arrives after the merge was applied, or while it is applied and the loop is about to
// install the snapshot.
func TestDelayedSnapshotOfRightRangeIsDropped(t *testing.T) {
	for name, early := range map[string]bool{"after the merge": false, "during the merge": true} {
		t.Run(name, func(t *testing.T) {
			n := newSplitNode(t, func(engine.Writer) {})
			right := n.splitAndFreeze()
			b := &laggingNode{splitNode: n, ahead: newAhead(t)}
			n.store.Enqueue(raftgroup.Proposal{Range: leftRange, Data: body(t, n.mergeCommand(right))},
				base.Never, func(proto.Message, error) {})
			for !n.stepped.HasApplyWork() {
				n.now = n.now.Add(time.Millisecond)
				_, err := n.stepped.Pass(nil)
				must(t, err)
				for _, y := range n.stepped.TakeSyncs() {
					must(t, n.stepped.CompleteSync(y))
				}
			}
			taken := 0
			if early {
				_, err := b.offer(onBoth(right.Descriptor_))
				must(t, err)
				_, err = n.stepped.Pass(func(eff *raftgroup.Effects) {
					for i := range eff.Appends {
						if eff.Appends[i].Snapshot != nil {
							taken++
							n.store.worker(leftRange).applier.applyQueued()
						}
					}
				})
				must(t, err)
				if taken != 1 {
					t.Fatalf("got %d snapshots to install, want 1", taken)
				}
			}
			n.turn()
			n.expectMerged("a", "x")
			if !early {
				_, _ = b.offer(onBoth(right.Descriptor_)) // refused, or received and dropped
				n.turn()
			}
			if st := n.store.SnapshotStats(); st.Installed != 0 || len(n.store.snapshots.staged) > 0 {
				t.Errorf("got %+v with %d staged snapshots, want none installed or staged",
					st, len(n.store.snapshots.staged))
			}
			n.expectMerged("a", "x")
		})
	}
}

// nullTransport is a transport that reaches no node.
type nullTransport struct{ simTransport }

func (nullTransport) Send(base.NodeID, transport.Class, []byte) error {
	return transport.ErrUnreachable
}
