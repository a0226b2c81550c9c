package change_test

import (
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/raftgroup"
)

func TestOutgoingCopyStaysUntilAMajorityHasCaughtUp(t *testing.T) {
	d := &metapb.RangeDescriptor{Replicas: []*metapb.Replica{
		{ReplicaId: 1, NodeId: 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER},
		{ReplicaId: 2, NodeId: 2, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER},
		{ReplicaId: 3, NodeId: 3, Role: metapb.ReplicaRole_REPLICA_ROLE_OUTGOING},
		{ReplicaId: 4, NodeId: 4, Role: metapb.ReplicaRole_REPLICA_ROLE_INCOMING},
	}}
	for want, lagging := range map[bool][]base.ReplicaID{true: {2, 3}, false: {2, 4}} {
		if step, _ := change.LeaveJoint(d,
			change.Observed{Leader: 1, Lagging: lagging}); (step.Propose != nil) != want {
			t.Errorf("lagging %v: got %q, want a proposal: %t", lagging, step.Reason, want)
		}
	}
}

func TestCopyWithObstacleVotesButDoesNotTakeOver(t *testing.T) {
	d := &metapb.RangeDescriptor{NextReplicaId: 4}
	o := change.Observed{Leader: 1, Obstacles: map[base.ReplicaID]string{2: "a typo"}}
	for id := uint64(1); id <= 3; id++ {
		d.Replicas = append(d.Replicas,
			&metapb.Replica{ReplicaId: id, NodeId: id, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER})
		o.Progress = append(o.Progress,
			raftgroup.Progress{Replica: base.ReplicaID(id), State: "replicate", Recent: true})
	}
	goal := change.Goal{Voters: []base.NodeID{1, 2, 3}, Leader: 2}
	if step, _ := change.Next(d, o, goal); !strings.Contains(step.Reason, "a typo") {
		t.Errorf("n2 should lead: got %+v, want to wait for the obstacle", step)
	}
	if step, _ := change.Next(d, o, change.VotersOn(2, 3)); step.Transfer != 3 {
		t.Errorf("the leader is removed: got %+v, want a transfer to 3", step)
	}
	if step, _ := change.Next(d, o, change.VotersOn(1, 2)); step.Propose == nil {
		t.Errorf("n3 is removed: got %+v, want a proposal", step)
	}
}
