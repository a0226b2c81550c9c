package node

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
)

// The seed 1799518142 of TestOwnersReturnWithoutDisks found a node that was ready while a range had only two voters.
func TestRangeWithoutSpareVoterNeedsVoteOfSuccessor(t *testing.T) {
	const (
		voter     = metapb.ReplicaRole_REPLICA_ROLE_VOTER
		learner   = metapb.ReplicaRole_REPLICA_ROLE_LEARNER
		successor = 9
		keyspace  = 100
	)
	type roles = map[uint64]metapb.ReplicaRole // by node
	for _, tc := range []struct {
		name     string
		roles    roles
		replicas uint32 // of the policy; 0 is the default
		want     bool
	}{
		{"the lost vote was dropped", roles{1: voter, 2: voter}, 0, true},
		{"the successor is a learner", roles{1: voter, 2: voter, successor: learner}, 0, true},
		{"the successor votes", roles{1: voter, 2: voter, successor: voter}, 0, false},
		{"another node has the vote", roles{1: voter, 2: voter, 3: voter}, 0, false},
		{"the cluster has only two nodes", roles{1: voter, successor: voter}, 0, false},
		{"the policy asks for two voters", roles{1: voter, 2: voter}, 2, false},
	} {
		d := &metapb.RangeDescriptor{KeyspaceId: keyspace}
		for node, role := range tc.roles {
			d.Replicas = append(d.Replicas, &metapb.Replica{ReplicaId: node, NodeId: node, Role: role})
		}
		policies := []*metapb.PolicyRecord{
			{KeyspaceId: keyspace, Placement: &metapb.PlacementPolicy{Replicas: tc.replicas}},
		}
		if got := needsVoteOf(d, successor, policies); got != tc.want {
			t.Errorf("%s: got %t, want %t", tc.name, got, tc.want)
		}
	}
}
