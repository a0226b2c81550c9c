package raftgroup

import (
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/api/metapb"
)

// ConfState returns the Raft configuration of a descriptor, which alone determines the voters. In a joint
// configuration, voters belong to both halves, incoming replicas only to the new half, and outgoing ones only to the
// old half.
func ConfState(d *metapb.RangeDescriptor) *raftpb.ConfState {
	cs := &raftpb.ConfState{AutoLeave: new(false)}
	joint := false
	for _, r := range d.GetReplicas() {
		switch r.Role {
		case metapb.ReplicaRole_REPLICA_ROLE_VOTER:
			cs.Voters = append(cs.Voters, r.ReplicaId)
			cs.VotersOutgoing = append(cs.VotersOutgoing, r.ReplicaId)
		case metapb.ReplicaRole_REPLICA_ROLE_INCOMING:
			cs.Voters = append(cs.Voters, r.ReplicaId)
			joint = true
		case metapb.ReplicaRole_REPLICA_ROLE_OUTGOING:
			cs.VotersOutgoing = append(cs.VotersOutgoing, r.ReplicaId)
			joint = true
		case metapb.ReplicaRole_REPLICA_ROLE_LEARNER:
			cs.Learners = append(cs.Learners, r.ReplicaId)
		}
	}
	if !joint {
		cs.VotersOutgoing = nil
	}
	return cs
}

// sameConf reports whether two configurations have the same members, in any order.
func sameConf(a, b *raftpb.ConfState) bool {
	return sameIDs(a.GetVoters(), b.GetVoters()) && sameIDs(a.GetVotersOutgoing(), b.GetVotersOutgoing()) &&
		sameIDs(append(slices.Clone(a.GetLearners()), a.GetLearnersNext()...), b.GetLearners())
}

func sameIDs(a, b []uint64) bool {
	a, b = slices.Clone(a), slices.Clone(b)
	slices.Sort(a)
	slices.Sort(b)
	return slices.Equal(a, b)
}
