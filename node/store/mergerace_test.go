package store

import (
	"bytes"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/raftgroup"
)

// hookedEngine calls hook once, when key is read. The two ranges of a merge usually belong to different loops, whose
// appliers run concurrently with the compactor.
type hookedEngine struct {
	engine.Engine
	key  []byte
	hook func()
}

func (h *hookedEngine) Get(key []byte) ([]byte, error) {
	if h.hook != nil && bytes.Equal(key, h.key) {
		f := h.hook
		h.hook = nil
		f()
	}
	return h.Engine.Get(key)
}

// The right applier reloads a hibernated replica to apply an entry. Meanwhile, the left applier applies the merge, and
// the replica is gone. The store must not mistake that for corruption and stop.
func TestMergeWhileRightReplicaWakes(t *testing.T) {
	h := &hookedEngine{key: keys.RangeDescriptor(rightRange)}
	n := newSplitNodeOn(t, func(e engine.Engine) engine.Engine { h.Engine = e; return h }, func(engine.Writer) {})
	n.store.cfg.OnFatal = func(err error) { t.Errorf("store stopped: %v", err) }
	right := n.splitAndFreeze()
	n.store.Enqueue(raftgroup.Proposal{Range: leftRange, Data: body(t, n.mergeCommand(right))},
		base.Never, func(proto.Message, error) {})
	var answer error
	put := raftgroup.Proposal{Range: rightRange, Data: body(t, putCommand(t, "z"))}
	n.store.Enqueue(put, base.Never, func(_ proto.Message, err error) { answer = err })
	lefts, rights := n.store.worker(leftRange).applier, n.store.worker(rightRange).applier
	for len(lefts.queue) == 0 || len(rights.queue) == 0 {
		n.now = n.now.Add(time.Millisecond)
		_, err := n.stepped.Pass(nil)
		must(t, err)
		for _, y := range n.stepped.TakeSyncs() {
			must(t, n.stepped.CompleteSync(y))
		}
	}
	n.store.hibernate(rightRange)
	h.hook = lefts.applyQueued
	rights.applyQueued()
	if h.hook != nil {
		t.Fatal("the right replica was not reloaded")
	}
	n.turn()
	n.expectMerged("a", "x")
	if _, moved := answer.(*base.RangeMoved); !moved {
		t.Errorf("the write that the merge has overtaken: got error %v, want RangeMoved", answer)
	}
}

// removeHook calls hook once, when staged files are removed.
type removeHook struct {
	engine.Engine
	hook func()
}

func (h *removeHook) RemoveAll(path string) error {
	if f := h.hook; f != nil {
		h.hook = nil
		f()
	}
	return h.Engine.RemoveAll(path)
}

// The left applier applies the merge right after a snapshot of the right range was ingested. The store must not mistake
// the missing replica for corruption.
func TestMergeRightAfterSnapshotOfRightRange(t *testing.T) {
	h := &removeHook{}
	n := newSplitNodeOn(t, func(e engine.Engine) engine.Engine { h.Engine = e; return h }, func(engine.Writer) {})
	n.store.cfg.OnFatal = func(err error) { t.Errorf("store stopped: %v", err) }
	right := n.splitAndFreeze()
	lefts := n.commitOnly(leftRange, n.mergeCommand(right))
	_, err := (&laggingNode{splitNode: n, ahead: newAhead(t)}).offer(right.Descriptor_)
	must(t, err)
	h.hook = lefts.applyQueued
	_, err = n.stepped.Pass(nil)
	must(t, err)
	if st := n.store.SnapshotStats(); st.Installed != 1 || n.store.Has(rightRange) {
		t.Fatalf("got %+v, ranges %v; want the snapshot installed and its range merged", st, n.store.Ranges())
	}
	n.turn()
	n.expectMerged("a") // the snapshot is empty
}
