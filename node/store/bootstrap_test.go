package store

import (
	"slices"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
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

func TestFollowerCampaignsWhenItIsCreatedAgain(t *testing.T) {
	const id = 901
	n, d := newSplitNode(t, func(engine.Writer) {}), FirstDescriptor(id, 900, 1)
	leads := func() bool {
		n.turn()
		st, _ := n.store.State(id)
		return st.Role == raftgroup.Leader
	}
	must(t, n.store.CreateFollowers(d))
	if leads() {
		t.Fatal("the follower has campaigned at once")
	}
	must(t, n.store.CreateReplicas(d))
	if !leads() {
		t.Error("the replica still waits for its election timeout")
	}
}

// A group with 100,000 shards is created in hundreds of batches, so a batch must not read the state of all replicas.
func TestCreationReadsNoUnrelatedReplica(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	n.hibernate(t, leftRange)
	eng := &snapshotCounter{Engine: n.store.eng}
	n.store.eng = eng
	if got := n.store.snapshots.reserveSpans([]*metapb.RangeDescriptor{FirstDescriptor(901, 900, 1)}); len(got) != 1 {
		t.Errorf("got %d reserved spans, want 1", len(got))
	}
	if eng.snapshots > 0 {
		t.Errorf("got %d reads of hibernated replicas, want 0", eng.snapshots)
	}
}

type snapshotCounter struct {
	engine.Engine
	snapshots int
}

func (c *snapshotCounter) NewSnapshot() engine.Snapshot {
	c.snapshots++
	return c.Engine.NewSnapshot()
}

func TestHullsContainAllRanges(t *testing.T) {
	span := func(keyspace uint64, start, end string) *metapb.RangeDescriptor {
		return &metapb.RangeDescriptor{KeyspaceId: keyspace, Start: []byte(start), End: []byte(end)}
	}
	got := hullsOf([]*metapb.RangeDescriptor{
		span(1, "m", "p"), span(2, "x", ""), span(1, "c", "d"), span(2, "a", "b"), span(1, "s", "t"),
		span(3, "k", "l"), span(3, "l", ""),
	})
	want := []*metapb.RangeDescriptor{span(1, "c", "t"), span(2, "a", ""), span(3, "k", "")}
	if !slices.EqualFunc(got, want, desc.SameSpan) {
		t.Errorf("got %v, want %v", got, want)
	}
}
