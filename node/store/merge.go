package store

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// This file carries out merges on this node (docs/design/ranges.md). The batch that applies a merge also
// contains the tombstone of the right range's replica. A merge copies no data: before it was proposed, this node
// confirmed that it has all keys of the right range on disk.

// MergedTombstone is the tombstone of a range that no longer exists. It prevents any new replica of the range.
const MergedTombstone = raftgroup.MergedTombstone

var errUnconfirmed = errors.New("a merge subsumes a range whose local replica is incomplete")

// subsume adds a tombstone to b for the right-hand range of each merge in results. The caller holds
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

// subsumeOne checks that the right range's replica is complete, and writes its tombstone. It reads the replica's state
// from the engine, because the published view may lag behind.
func (s *Store) subsumeOne(b engine.Batch, left base.RangeID, right *kvpb.FrozenRange) error {
	id := base.RangeID(right.Descriptor_.RangeId)
	assert.Debug(desc.IsFrozen(right.Descriptor_), "a merge subsumes a range that still accepts writes")
	stored, err := apply.ReadView(s.eng, id)
	var moved *base.RangeMoved
	switch {
	case errors.As(err, &moved):
		tombstone, err := readUint(s.eng, keys.RaftTombstone(id))
		if err != nil || base.ReplicaID(tombstone) == MergedTombstone {
			return err // the keyspace is being dropped, and the left replica will be removed too
		}
		return &base.Corruption{Where: id.String(), Cause: fmt.Errorf("%w: no replica", errUnconfirmed)}
	case err != nil:
		return err
	case stored.AppliedIndex < right.AppliedIndex || !desc.Equal(stored.Descriptor, right.Descriptor_):
		return &base.Corruption{
			Where: id.String(),
			Cause: fmt.Errorf("%w: index %d of %d, %s",
				errUnconfirmed, stored.AppliedIndex, right.AppliedIndex, desc.Format(stored.Descriptor)),
		}
	}
	// The right range may still hold versions below the revision up to which the left range has been compacted. Reset
	// the compactor's progress, so that it removes them.
	if err := b.Delete(keys.RaftCompacted(left)); err != nil {
		return err
	}
	return b.Set(keys.RaftTombstone(id), appendUint64(nil, uint64(MergedTombstone)))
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

// destroyAllSubsumed tells the loops to destroy the replicas of the merged ranges.
func (s *Store) destroyAllSubsumed(merges []*kvpb.FrozenRange) {
	for _, right := range merges {
		s.destroySubsumed(right.Descriptor_)
	}
}

func (s *Store) destroySubsumed(d *metapb.RangeDescriptor) {
	id := base.RangeID(d.RangeId)
	s.sendAdmin(id, raftgroup.Admin{
		Range:    id,
		Subsumed: &raftgroup.Subsumed{Descriptor: d, Tombstone: MergedTombstone},
	})
}

// AwaitGeneration calls done when the local replica has applied everything committed so far, and that state is durable.
// It fails if the replica's descriptor is then still older than the given generation.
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
		// This callback runs on a worker, which must not block, and the commit may have to wait for other commits.
		s.exec.run(func() { s.syncWrite(pendingSync{onDurable: func() { done(&emptypb.Empty{}, nil) }}) })
	})
}

// syncWrite makes a small synced write. Once it is durable, so is everything written to the engine before.
// An error stops the store.
func (s *Store) syncWrite(p pendingSync) {
	var err error
	p.began = s.Now()
	p.wait, err = s.commitNoOpWrite()
	if err != nil {
		s.fatal(err)
		return
	}
	s.workers[0].syncer.put(p)
}

// commitNoOpWrite commits a write that changes nothing. The caller must call wait, which returns when it is durable.
func (s *Store) commitNoOpWrite() (wait func() error, err error) {
	b := s.eng.NewBatch()
	if err = b.Set(keys.StoreIncarnation(), appendUint64(nil, uint64(s.cfg.Incarnation))); err == nil {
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

// subsumedReplicas returns the local replicas that a snapshot of the range d makes obsolete. Their ranges were merged
// into d while this node lagged behind, so the snapshot contains their data. It fails if any other replica overlaps d.
func (s *Store) subsumedReplicas(d *metapb.RangeDescriptor) ([]*metapb.RangeDescriptor, error) {
	out := s.overlapping(d)
	for _, other := range out {
		if f := other.GetFrozen(); f == nil || f.IntoRangeId != d.RangeId ||
			desc.MergeOutcome(other, d) != desc.Merged {
			return nil, &refusedError{fmt.Sprintf("r%d still holds keys of the range on this node", other.RangeId)}
		}
	}
	return out, nil
}
