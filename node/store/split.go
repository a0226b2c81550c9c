package store

import (
	"errors"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// This file carries out splits on this node (docs/design/ranges.md). The batch that applies a split also
// initializes the Raft state of the right range's replica. The replica starts when the batch is visible.

var errInitializedTwice = errors.New("a split created the range, but its replica already has a log")

// initSplitReplicas writes the Raft state of all ranges created in a pass to its batch, and returns those that have a
// replica here. The caller holds s.lifecycleMu until the batch is visible and publishSplitReplicas has returned.
func (s *Store) initSplitReplicas(
	b engine.Batch, results []apply.Result,
) (created []*metapb.RangeDescriptor, err error) {
	for i := range results {
		for _, right := range results[i].Splits {
			alive, err := s.initSplitReplica(b, right)
			if err != nil {
				return nil, err
			}
			if alive {
				created = append(created, right)
			}
		}
	}
	return created, nil
}

// initSplitReplica writes the replica ID and the empty log of the right range's replica. It keeps an existing
// HardState, because the replica may have voted before the split arrived here. If the replica has already been removed
// from this node, initSplitReplica deletes its data in the same batch.
func (s *Store) initSplitReplica(b engine.Batch, right *metapb.RangeDescriptor) (alive bool, err error) {
	id := base.RangeID(right.RangeId)
	tombstone, err := readUint(s.eng, keys.RaftTombstone(id))
	if err != nil {
		return false, err
	}
	stored, err := readUint(s.eng, keys.RaftReplicaID(id))
	if err != nil {
		return false, err
	}
	local := desc.ReplicaOn(right, s.node)
	if local == nil || local.ReplicaId < tombstone || local.ReplicaId < stored {
		for _, span := range apply.Spans(right) {
			if err := b.DeleteRange(span.Start, span.End); err != nil {
				return false, err
			}
		}
		return false, nil
	}
	if log, err := readTruncated(s.eng, id); err != nil {
		return false, err
	} else if log.Index != 0 {
		return false, &base.Corruption{Where: id.String(), Cause: errInitializedTwice}
	}
	a := appender{hardStates: map[base.RangeID]termVote{}}
	first := raftgroup.Append{
		Range: id, ReplicaID: base.ReplicaID(local.ReplicaId),
		Truncate: &raftgroup.TruncatedState{Index: apply.InitialIndex, Term: apply.InitialTerm},
	}
	_, err = a.writeOne(b, &first)
	return err == nil, err
}

// publishSplitReplicas publishes the ranges that were created in a pass, after its batch is visible.
func (s *Store) publishSplitReplicas(created []*metapb.RangeDescriptor) error {
	for _, d := range created {
		if err := s.load(base.RangeID(d.RangeId)); err != nil {
			return err
		}
	}
	return nil
}

// startSplitReplicas tells the loops to start the replicas that a split has created. If this node leads the original
// range, the new replicas campaign at once.
func (s *Store) startSplitReplicas(from base.RangeID, created []*metapb.RangeDescriptor) {
	st, ok := s.State(from)
	for _, d := range created {
		id := base.RangeID(d.RangeId)
		campaign := ok && st.Role == raftgroup.Leader
		s.sendAdmin(id, raftgroup.Admin{Range: id, Initialized: true, Split: true, Campaign: campaign})
	}
}

// replicaAfterSplit waits for a split or merge that is being committed, and returns the replica, or nil if there is
// none.
func (s *Store) replicaAfterSplit(id base.RangeID) *replica {
	s.lifecycleMu.Lock()
	defer s.lifecycleMu.Unlock()
	return s.replica(id)
}

// exciseSpan returns the span of keys that installing a snapshot of d clears on this node. It is the union of the spans
// of d, of the subsumed replicas, and of the range's current replica, which is wider than d if this node missed a
// split.
func (s *Store) exciseSpan(d *metapb.RangeDescriptor, subsumedReplicas []*metapb.RangeDescriptor) (engine.Span, error) {
	start, end := d.Start, d.End
	current, err := apply.LoadDescriptor(s.eng, base.RangeID(d.RangeId))
	if err != nil {
		return engine.Span{}, err
	}
	if current != nil {
		subsumedReplicas = append(subsumedReplicas[:len(subsumedReplicas):len(subsumedReplicas)], current)
	}
	for _, r := range subsumedReplicas {
		if string(r.Start) < string(start) {
			start = r.Start
		}
		if len(end) > 0 && desc.EndAfter(r.End, end) {
			end = r.End
		}
	}
	return keys.DataSpan(base.KeyspaceID(d.KeyspaceId), start, end), nil
}
