package router

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

func TestRangeLacksSpaceIfItsQuorumNeedsShortNode(t *testing.T) {
	// One letter for each replica: a voter that is healthy, short or down, or a learner.
	for replicas, want := range map[string]bool{
		"h": false, "s": true, "hs": true, "hhs": false, "hss": true, "hsd": true, "hdd": false,
		"hhhss": false, "hhssd": true, "hssll": true,
	} {
		d := &metapb.RangeDescriptor{KeyspaceId: uint64(base.KeyspaceDefault)}
		for i, letter := range replicas {
			role := metapb.ReplicaRole_REPLICA_ROLE_VOTER
			if letter == 'l' {
				role = metapb.ReplicaRole_REPLICA_ROLE_LEARNER
			}
			d.Replicas = append(d.Replicas, &metapb.Replica{NodeId: uint64(i), Role: role})
		}
		stateOf := func(n base.NodeID) (short, down bool) { return replicas[n] == 's', replicas[n] == 'd' }
		if got := lacksSpace(d, stateOf); got != want {
			t.Errorf("%s: got %t, want %t", replicas, got, want)
		}
		d.KeyspaceId = uint64(base.KeyspaceSys)
		if lacksSpace(d, stateOf) {
			t.Errorf("%s: sys refuses writes", replicas)
		}
	}
}
