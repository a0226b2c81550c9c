package store

import (
	"context"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
)

// LocalReplicas returns the state of this node's replica of a range, or of all its replicas if rangeID is 0.
func (s *Store) LocalReplicas(ctx context.Context, rangeID base.RangeID) ([]*clusterpb.ReplicaStatus, error) {
	var out []*clusterpb.ReplicaStatus
	ids := []base.RangeID{rangeID}
	if rangeID == 0 {
		ids = s.Ranges()
	}
	for _, id := range ids {
		st, ok, err := s.Status(ctx, id)
		if err != nil {
			return nil, err
		}
		if !ok {
			continue
		}
		r := &clusterpb.ReplicaStatus{
			Descriptor_:   st.Descriptor,
			ReplicaId:     uint64(st.Replica),
			Term:          st.Term,
			Leader:        st.Role == raftgroup.Leader,
			LeaderReplica: uint64(st.Leader),
			Applied:       st.Applied,
			Commit:        st.Commit,
			FirstIndex:    st.First,
			LastIndex:     st.Last,
			Rate:          s.Rate(id),
		}
		if v := s.View(id); v != nil {
			r.Revision = int64(v.Counters.Revision)
		}
		for _, p := range st.Progress {
			r.Progress = append(r.Progress, &clusterpb.Progress{
				ReplicaId: uint64(p.Replica),
				Match:     p.Match,
				State:     p.State,
				Recent:    p.Recent,
			})
		}
		if st.Role == raftgroup.Leader {
			r.Lease = leaderLease(&st)
		}
		out = append(out, r)
	}
	return out, nil
}

func leaderLease(st *raftgroup.Status) *clusterpb.Lease {
	l := &clusterpb.Lease{LeftMicros: st.LeaseLeft.Microseconds(), Resting: st.Quiescent}
	if st.LeasePermanent {
		l.LeftMicros = -1 // the lease of a sole voter never expires
	}
	for _, n := range st.Supporters {
		l.Supporters = append(l.Supporters, uint64(n))
	}
	return l
}

// SupportEntries returns the support promises between this node and those that share ranges with it. It leaves
// out a new peer that has not asked for support yet, which would look like a broken link.
func (s *Store) SupportEntries() (out []*clusterpb.SupportEntry) {
	for _, x := range s.Supports() {
		if x.New && !x.Promised {
			continue
		}
		out = append(out, &clusterpb.SupportEntry{
			Node:             uint64(x.Node),
			LeftMicros:       x.Left.Microseconds(),
			Promised:         x.Promised,
			TokenIncarnation: uint64(x.Token.Incarnation),
			TokenEpoch:       x.Token.Epoch,
			RoundTripMicros:  x.Trip.Microseconds(),
		})
	}
	return out
}

// DiskUsage returns the size of the store on disk, and an estimate of how much of it is live data, in bytes.
func (s *Store) DiskUsage() (total, live int64) {
	m := s.eng.Metrics()
	return int64(m.DiskBytes), int64(m.LiveBytes)
}

// CacheBytes returns the memory of the cache of latest versions, and an estimate for the cache of Raft entries.
func (s *Store) CacheBytes() (versions, entries int64) { return s.versions.Bytes(), s.cache.bytes() }
