package change_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
)

func TestOutgoingCopyStaysUntilAMajorityHasCaughtUp(t *testing.T) {
	d := &metapb.RangeDescriptor{Replicas: []*metapb.Replica{
		{ReplicaId: 1, NodeId: 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}, {ReplicaId: 2, NodeId: 2, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER},
		{ReplicaId: 3, NodeId: 3, Role: metapb.ReplicaRole_REPLICA_ROLE_OUTGOING}, {ReplicaId: 4, NodeId: 4, Role: metapb.ReplicaRole_REPLICA_ROLE_INCOMING},
	}}
	for want, lagging := range map[bool][]base.ReplicaID{true: {2, 3}, false: {2, 4}} {
		if step, _ := change.LeaveJoint(d, change.Observed{Leader: 1, Lagging: lagging}); (step.Propose != nil) != want {
			t.Errorf("lagging %v: got %q, want a proposal: %t", lagging, step.Reason, want)
		}
	}
}
