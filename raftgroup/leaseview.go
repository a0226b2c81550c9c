package raftgroup

import (
	"fmt"
	"slices"
	"time"

	"go.etcd.io/raft/v3/quorum"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup/support"
)

// Supports provides the store-level support for this node: the newest token of a supporting node, and the time on this
// node's clock until which the support certainly lasts. A Loop calls it during steps; readers call it between steps.
type Supports interface {
	Support(base.NodeID) (support.Token, base.Instant)
	// RequestsSupport reports whether this node requests support for new leaders. A stalled disk prevents that.
	RequestsSupport() bool
	// OnlyForLoans reports whether this node, despite a stalled disk, still requests support for the leases that it has
	// lent. Its other leaders must act as if the support had ended.
	OnlyForLoans() bool
	// RoundTrip returns the recent average round trip to a node, or 0 if it is unknown.
	RoundTrip(base.NodeID) time.Duration
	// FailoverAfter returns how long the ranges of a keyspace wait for a silent leader. It may change at any time.
	FailoverAfter(base.KeyspaceID) time.Duration
	// LentUntil returns the time until which a storage agent may act on a lease of the range.
	LentUntil(base.RangeID) base.Instant
	// EndLease revokes the lease of a range at once, so that no loan of the lease is extended.
	EndLease(base.RangeID)
	// Detached reports whether this node's storage agent for a shard group is unreachable.
	Detached(group string) bool
}

// LeaseView is a leader's lease as readers see it: the configuration and the followers' promises. Until the time
// returned by Until, no other replica of the range can be elected, and the leader's applied state contains every
// acknowledged write. A LeaseView is immutable.
type LeaseView struct {
	Replica        base.ReplicaID
	Term           uint64
	voters         quorum.JointConfig
	fortifications map[uint64]Fortification // by replica, without the leader
}

// Fortification is a replica's promise to fortify the leader while its node's support under Token lasts.
type Fortification struct {
	Node  base.NodeID
	Token support.Token
}

// Until returns the end of the lease on this node's clock: the latest time until which a quorum withholds its votes. In
// a joint configuration, both halves need a quorum. It returns Never if the leader is a quorum on its own.
func (v *LeaseView) Until(s Supports) base.Instant {
	return base.Instant(v.voters.CommittedIndex(supportTimes{v, s}))
}

// Basis identifies the promises on which the lease rests. Leases of one node with the same basis always have the same
// Until.
func (v *LeaseView) Basis() string {
	var halves [2][]string
	for i, voters := range v.voters {
		for _, id := range voters.Slice() {
			halves[i] = append(halves[i], fmt.Sprint(id == uint64(v.Replica), v.fortifications[id]))
		}
		slices.Sort(halves[i])
	}
	return fmt.Sprint(halves)
}

// supportTimes passes each replica's support expiration to quorum.CommittedIndex, which returns the latest time that a
// quorum reaches.
type supportTimes struct {
	view     *LeaseView
	supports Supports
}

// AckedIndex implements quorum.AckedIndexer.
func (t supportTimes) AckedIndex(id uint64) (quorum.Index, bool) {
	if id == uint64(t.view.Replica) {
		return quorum.Index(base.Never), true
	}
	f, ok := t.view.fortifications[id]
	if !ok {
		return 0, false
	}
	token, until := t.supports.Support(f.Node)
	if token != f.Token || until < 0 {
		return 0, false
	}
	return quorum.Index(until), true
}

// leaseView returns the lease of a leader under its applied configuration.
func (g *group) leaseView() *LeaseView {
	cs := ConfState(g.log.desc)
	v := &LeaseView{
		Replica:        g.replica,
		Term:           g.term,
		fortifications: make(map[uint64]Fortification, len(g.lease.fortifications)),
	}
	for i, ids := range [][]uint64{cs.Voters, cs.VotersOutgoing} {
		if len(ids) == 0 {
			continue
		}
		v.voters[i] = make(quorum.MajorityConfig, len(ids))
		for _, id := range ids {
			v.voters[i][id] = struct{}{}
		}
	}
	for id, f := range g.lease.fortifications {
		v.fortifications[uint64(id)] = f
	}
	return v
}
