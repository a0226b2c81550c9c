package operations

import (
	"fmt"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// clusterWithShard returns a cluster with one shard, which has an in-sync set and is led by n1. Each word describes the
// replica on the next node.
func clusterWithShard(replicas string, minCopies int) *cluster {
	c := &cluster{}
	r := rangeState{leader: 1, minCopies: minCopies, RangeDescriptor: &metapb.RangeDescriptor{
		RangeId:     100,
		KeyspaceId:  uint64(base.KeyspaceID(base.FirstFreeID).AsManaged()),
		Shard:       &metapb.ShardSettings{Group: "pg", Acks: metapb.ShardAcks_SHARD_ACKS_IN_SYNC},
		ShardLeader: &metapb.ShardLeader{NodeId: 1, ReplicaId: 1},
	}}
	for i, word := range strings.Fields(replicas) {
		id := uint64(i + 1)
		p := &metapb.Replica{ReplicaId: id, NodeId: id, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}
		switch word {
		case "witness":
			p.Kind = desc.Witness
		case "observer":
			p.Kind, p.Role = desc.Observer, metapb.ReplicaRole_REPLICA_ROLE_LEARNER
		case "out":
		default:
			p.Sync, p.NeverLeads = desc.InSync, word == "never-leads"
		}
		switch word {
		case "unfit":
			r.unfit = append(r.unfit, base.NodeID(id))
		case "behind", "observer":
			r.behind = append(r.behind, base.NodeID(id))
		}
		r.Replicas = append(r.Replicas, p)
		c.nodes = append(c.nodes, &metapb.NodeRecord{NodeId: id, State: metapb.NodeState_NODE_STATE_ACTIVE})
	}
	c.ranges = []rangeState{r}
	return c
}

func TestStopRespectsRoles(t *testing.T) {
	for _, c := range []struct {
		replicas  string
		minCopies int
		stop      []uint64
		want      string // a part of the objection; empty if there is none
		settings  bool   // a change of settings gets the objection too
	}{
		{replicas: "copy copy witness observer", stop: []uint64{1, 4}},
		{replicas: "copy copy witness", stop: []uint64{2, 3}, want: "1 of 3 voters", settings: true},
		{replicas: "copy out witness", stop: []uint64{1}, want: "last copy that is in sync", settings: true},
		{replicas: "copy out witness", stop: []uint64{2}},
		{replicas: "copy behind witness", stop: []uint64{3}, want: "1 of 3 voters"},
		{replicas: "copy behind behind observer", stop: []uint64{4}},
		{replicas: "copy never-leads witness", stop: []uint64{1}, want: "could take over"},
		{replicas: "copy unfit witness", stop: []uint64{1}, want: "could take over"},
		{replicas: "copy unfit unfit copy witness", stop: []uint64{1}},
		{replicas: "copy copy witness", minCopies: 2, stop: []uint64{2}, want: "min_copies=2"},
		{replicas: "copy copy witness", minCopies: 2, stop: []uint64{3}},
		{replicas: "copy copy copy copy witness", minCopies: 2, stop: []uint64{1, 2}},
		{replicas: "copy copy out out witness", minCopies: 2, stop: []uint64{2}, want: "min_copies=2", settings: true},
	} {
		t.Run(fmt.Sprint(c.replicas, c.stop), func(t *testing.T) {
			s := rolloutSurvey{cluster: clusterWithShard(c.replicas, c.minCopies)}
			got := s.Unsafe(c.stop, true /* stop */)
			if (got == "") != (c.want == "") || !strings.Contains(got, c.want) {
				t.Errorf("restart: got objection %q, want %q", got, c.want)
			}
			if got := s.Unsafe(c.stop, false /* stop */); (got != "") != c.settings {
				t.Errorf("new settings: got objection %q, want one: %t", got, c.settings)
			}
		})
	}
}
