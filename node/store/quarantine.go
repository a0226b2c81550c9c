package store

import (
	"errors"
	"slices"
	"sync/atomic"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
)

var errQuarantined = errors.New("this replica differs from the majority, and must not be copied")

// Quarantine holds the spans of keys in which this store differs from a majority of the replicas
// (docs/design/storage.md). A replica that overlaps one serves no clients, backups or snapshots, and passes its
// leadership on. It still votes and stores the log, so the range keeps its quorum. Quarantine is safe for concurrent
// use.
type Quarantine struct {
	store *Store
	spans atomic.Pointer[[]*metapb.RangeDescriptor] // nil if there are none
}

// Quarantine returns the store's quarantine.
func (s *Store) Quarantine() *Quarantine { return &s.quarantine }

// Set replaces the spans by those of the given ranges.
func (q *Quarantine) Set(spans []*metapb.RangeDescriptor) {
	before := q.ranges()
	if len(spans) == 0 {
		q.spans.Store(nil)
	} else {
		q.spans.Store(&spans)
	}
	for _, id := range append(before, q.ranges()...) {
		q.store.onReplicaReplaced(id) // for watches, a replica in quarantine does not exist
	}
}

// Has reports whether the local replica of a range is in quarantine.
func (q *Quarantine) Has(id base.RangeID) bool {
	spans := q.spans.Load()
	if spans == nil {
		return false
	}
	r := q.store.replica(id)
	return r != nil && slices.ContainsFunc(*spans, r.bounds.Load().overlaps)
}

// Overlapping returns the descriptors of the local replicas that have keys in the span of d.
func (q *Quarantine) Overlapping(d *metapb.RangeDescriptor) []*metapb.RangeDescriptor {
	return q.store.overlapping(&metapb.RangeDescriptor{KeyspaceId: d.KeyspaceId, Start: d.Start, End: d.End})
}

// check returns an error that sends a reader to another node, if the local replica is in quarantine.
func (q *Quarantine) check(id base.RangeID) error {
	if !q.Has(id) {
		return nil
	}
	if st, _ := q.store.State(id); st.Role != raftgroup.Leader {
		return &base.NotLeader{Range: id, HintNode: st.LeaderNode, HintReplica: st.Leader}
	}
	return &base.NotLeader{Range: id}
}

// yieldLeadership starts a transfer for each replica in quarantine that leads its range.
func (q *Quarantine) yieldLeadership() {
	for _, id := range q.ranges() {
		if st, _ := q.store.State(id); st.Role != raftgroup.Leader {
			continue
		}
		q.store.worker(id).mailbox.call(func(l *raftgroup.Loop) {
			if to := successorsOf(l, []base.RangeID{id})[id]; to != 0 {
				q.store.Transfer(id, to)
			}
		})
	}
}

func (q *Quarantine) ranges() (ids []base.RangeID) {
	if spans := q.spans.Load(); spans != nil {
		for _, span := range *spans {
			for _, d := range q.Overlapping(span) {
				ids = append(ids, base.RangeID(d.RangeId))
			}
		}
	}
	return ids
}
