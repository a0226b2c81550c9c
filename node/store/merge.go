package store

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// This file carries out merges on this node (docs/explanation/life-of-a-split.md). The batch that applies a merge also
// contains the tombstone of the right range's replica. All of the right range's keys are here: before the merge was
// proposed, this node confirmed that it has them on disk (Confirm).

const MergedTombstone = raftgroup.MergedTombstone

var errUnconfirmed = errors.New("a merge subsumes a range whose local replica is incomplete")

// subsume ends the replicas of the ranges that were merged in a pass, in the batch of that pass. The caller holds
// s.lifecycleMu until the batch is visible and hideAllSubsumed has returned.
func (s *Store) subsume(b engine.Batch, results []apply.Result) error {
	for i := range results {
		for _, right := range results[i].Merges {
			if err := s.subsumeOne(b, results[i].Applied.Range, right); err != nil {
				return err
			}
		}
	}
	return nil
}

// subsumeOne checks the engine's state, because the published one may lag behind it.
func (s *Store) subsumeOne(b engine.Batch, left base.RangeID, right *kvpb.FrozenRange) error {
	id := base.RangeID(right.Descriptor_.RangeId)
	held, err := apply.ReadView(s.eng, id)
	var none *base.RangeMoved
	switch {
	case errors.As(err, &none):
		if dead, err := readUint(s.eng, keys.RaftTombstone(id)); err != nil || base.ReplicaID(dead) == MergedTombstone {
			return err // its keyspace was dropped here just now, and this replica will follow
		}
		return &base.Corruption{Where: id.String(), Cause: fmt.Errorf("%w: no replica", errUnconfirmed)}
	case err != nil:
		return err
	case held.AppliedIndex < right.AppliedIndex || !desc.Equal(held.Descriptor, right.Descriptor_):
		return &base.Corruption{
			Where: id.String(),
			Cause: fmt.Errorf("%w: index %d of %d, %s",
				errUnconfirmed, held.AppliedIndex, right.AppliedIndex, desc.Format(held.Descriptor)),
		}
	}
	// The right range may have contributed versions below a compaction mark that the left one had already reached, so
	// compact again.
	if err := b.Delete(keys.RaftCompacted(left)); err != nil {
		return err
	}
	return b.Set(keys.RaftTombstone(id), uintBytes(nil, uint64(MergedTombstone)))
}

// hideAllSubsumed stops publishing the replicas that were merged in a pass. Call it before the new spans of the left
// ranges are published.
func (s *Store) hideAllSubsumed(results []apply.Result) {
	for i := range results {
		for _, right := range results[i].Merges {
			s.hideSubsumed(base.RangeID(right.Descriptor_.RangeId))
		}
	}
}

func (s *Store) hideSubsumed(id base.RangeID) {
	s.mu.Lock()
	if s.replicas[id] != nil {
		delete(s.replicas, id)
		s.subsumed[id] = struct{}{}
	}
	s.mu.Unlock()
	s.onReplicaReplaced(id)
}

// isSubsumed reports whether a range was merged here and its loop has not yet destroyed the replica.
func (s *Store) isSubsumed(id base.RangeID) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, ok := s.subsumed[id]
	return ok
}

// endAllSubsumed makes the loops of merged ranges end their replicas.
func (s *Store) endAllSubsumed(merges []*kvpb.FrozenRange) {
	for _, right := range merges {
		s.endSubsumed(right.Descriptor_)
	}
}

func (s *Store) endSubsumed(d *metapb.RangeDescriptor) {
	id := base.RangeID(d.RangeId)
	s.admin(id, raftgroup.Admin{Range: id, Subsumed: &raftgroup.Subsumed{Descriptor: d, Tombstone: MergedTombstone}})
}

// AwaitGeneration calls done when the local replica has applied everything committed so far, has a descriptor of at
// least the given generation, and all of it is durable.
func (s *Store) AwaitGeneration(id base.RangeID, generation base.Generation, deadline base.Instant, done Done) {
	s.ReadIndex(id, deadline, func(_ proto.Message, err error) {
		if err != nil {
			done(nil, err)
			return
		}
		v := s.View(id)
		if v == nil || desc.Generation(v.Descriptor) < generation {
			done(nil, &base.NotLeader{Range: id}) // the leader does not have the expected descriptor yet: retry
			return
		}
		// The commit may wait for others, and a worker must not.
		s.exec.run(func() { s.syncWrite(pendingSync{onDurable: func() { done(&emptypb.Empty{}, nil) }}) })
	})
}

// syncWrite makes a small synced write. Once it is durable, so is everything written to the engine before.
// An error stops the store.
func (s *Store) syncWrite(p pendingSync) {
	var err error
	p.began = s.Now()
	if p.wait, err = s.rewriteIncarnation(); err != nil {
		s.fatal(err)
		return
	}
	s.workers[0].syncer.put(p)
}

// rewriteIncarnation commits a write that changes nothing. The caller must call wait, which returns when it is durable.
func (s *Store) rewriteIncarnation() (wait func() error, err error) {
	b := s.eng.NewBatch()
	if err = b.Set(keys.StoreIncarnation(), uintBytes(nil, uint64(s.cfg.Incarnation))); err == nil {
		wait, err = b.CommitSync()
	}
	if err != nil {
		b.Close()
	}
	return wait, err
}

// LeftNeighbor returns the local descriptor of the range into which a frozen range will be merged, or nil.
func (s *Store) LeftNeighbor(right *metapb.RangeDescriptor) *metapb.RangeDescriptor {
	if v := s.View(base.RangeID(right.GetFrozen().GetIntoRangeId())); v != nil {
		return v.Descriptor
	}
	return nil
}

// subsumedReplicas returns the local replicas that a snapshot of d makes obsolete: this node missed the merges of their
// ranges into d's, and the snapshot contains their data. It fails if any other replica holds keys of d.
func (s *Store) subsumedReplicas(d *metapb.RangeDescriptor) (out []*metapb.RangeDescriptor, err error) {
	for id, v := range s.Views() {
		if id == base.RangeID(d.RangeId) || !desc.Overlap(v.Descriptor, d) {
			continue
		}
		if f := v.Descriptor.GetFrozen(); f == nil || f.IntoRangeId != d.RangeId ||
			desc.MergeOutcome(v.Descriptor, d) != desc.Merged {
			return nil, &refusedError{fmt.Sprintf("%s still holds keys of the range on this node", id)}
		}
		out = append(out, v.Descriptor)
	}
	return out, nil
}
