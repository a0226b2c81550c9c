package store

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
)

// batchHook calls a function whenever the store begins a batch.
type batchHook struct {
	engine.Engine
	call func()
}

func (h batchHook) NewBatch() engine.Batch {
	h.call()
	return h.Engine.NewBatch()
}

// On a node with a stalled disk, a range may be created only after it has split on the other nodes.
func TestLateCreationDoesNotOverlapRightHalf(t *testing.T) {
	const keyspace, firstID, rightID = 900, 901, 902
	first, right := FirstDescriptor(firstID, keyspace, 1), FirstDescriptor(rightID, keyspace, 1)
	right.Start, right.Generation = []byte("m"), 2
	stage := func(s *Store, ds ...*metapb.RangeDescriptor) error {
		_, err := s.snapshots.stage(&kvpb.SnapshotOffer{Token: []byte("t"), RangeId: rightID, Range: ds[0]})
		return err
	}
	for name, occupy := range map[string]func(*Store, ...*metapb.RangeDescriptor) error{
		"staged snapshot": stage, "replica": (*Store).CreateFollowers,
	} {
		s := newSplitNode(t, func(engine.Writer) {}).store
		must(t, occupy(s, right))
		must(t, s.CreateFollowers(first))
		if s.Has(firstID) {
			t.Errorf("the range was created over a %s of its right half", name)
		}
	}

	s := newSplitNode(t, func(engine.Writer) {}).store
	s.eng = batchHook{s.eng, func() {
		if stage(s, right) == nil {
			t.Error("a snapshot of the right half was accepted during the creation")
		}
	}}
	must(t, s.CreateFollowers(first))
	if !s.Has(firstID) {
		t.Error("the range was not created")
	}
}
