package store

import (
	"cmp"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// This file has the functions that only assertions use.

// checkCalledOnce wraps done with the assertion that it is called at most once.
func checkCalledOnce(done Done) Done {
	var calls atomic.Int32
	return func(m proto.Message, err error) {
		n := calls.Add(1)
		assert.Debug(n == 1, "a proposal has two outcomes")
		done(m, err)
	}
}

// changesRanges reports whether a result has a split or a merge.
func changesRanges(r apply.Result) bool { return len(r.Splits)+len(r.Merges) > 0 }

// follows reports whether c may come after the previous state of the range's replica, which is zero if there is none.
func follows(c *raftgroup.StateChange, previous raftgroup.StateChange) bool {
	if previous.Replica == 0 {
		return true
	}
	isOlder := c.Term < previous.Term || c.Descriptor.GetGeneration() < previous.Descriptor.GetGeneration()
	return c.Replica == previous.Replica && (c.Destroyed || !isOlder)
}

// leaseTerm returns the term of the lease that readers see, or 0 if they see none.
func (r *replica) leaseTerm() uint64 {
	if view := r.lease.Load(); view != nil {
		return view.Term
	}
	return 0
}

// appliedIndex returns the applied index of a local replica, or 0 if there is none.
func (s *Store) appliedIndex(id base.RangeID) uint64 {
	if v := s.View(id); v != nil {
		return v.AppliedIndex
	}
	return 0
}

// usesSegment reports whether any log has entries in the segments up to n.
func (ts *Tails) usesSegment(n uint64) bool {
	for _, t := range ts.byRange {
		if t.records[0].ref.At.Segment() <= n {
			return true
		}
	}
	return false
}

// overlapsStaged reports whether a staged snapshot of another range has keys of st. The caller holds sn.mu.
func (sn *snapshots) overlapsStaged(st *staged) bool {
	for _, other := range sn.staged {
		if other.id != st.id && desc.Overlap(other.desc, st.desc) {
			return true
		}
	}
	return false
}

func compareParkedAt(a, b parkedWaiter) int { return cmp.Compare(a.parkedAt, b.parkedAt) }
