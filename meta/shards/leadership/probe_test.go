package leadership_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// Replica 1 leads, 2 is a standby, and 3 is a witness.
func TestProbeBlamesLeaderOnlyIfQuorumReachesSuccessor(t *testing.T) {
	const voter = metapb.ReplicaRole_REPLICA_ROLE_VOTER
	type answers map[base.NodeID][]base.ReplicaID
	type descriptor = metapb.RangeDescriptor
	unanimous := answers{2: {2}, 3: {2}}
	for _, tc := range []struct {
		name          string
		answers       answers
		change        func(*descriptor)
		neverReached  bool
		cutOff, final bool
	}{
		{name: "no answer yet"},
		{name: "one node misses the leader so far", answers: answers{2: {2}}},
		{name: "two nodes miss the leader", answers: unanimous, cutOff: true, final: true},
		{name: "the witness reaches the leader", answers: answers{3: {1}}, final: true},
		{name: "the witness reaches no copy", answers: answers{2: {2}, 3: nil}, final: true},
		{name: "stale standby", change: func(d *descriptor) { d.Replicas[1].Sync = desc.Out }, final: true},
		{name: "banned standby", change: func(d *descriptor) { d.Replicas[1].NeverLeads = true }, final: true},
		{name: "paused", answers: unanimous, change: func(d *descriptor) { d.Shard.Paused = true }, final: true},
		{
			name:    "a failover could lose writes",
			answers: unanimous,
			change:  func(d *descriptor) { d.Shard.Acks = metapb.ShardAcks_SHARD_ACKS_ASYNC },
			final:   true,
		},
		{
			name:         "asynchronous, and never reached",
			answers:      unanimous,
			change:       func(d *descriptor) { d.Shard.Acks = metapb.ShardAcks_SHARD_ACKS_ASYNC },
			neverReached: true,
			cutOff:       true,
			final:        true,
		},
	} {
		d := &descriptor{
			Shard:       &metapb.ShardSettings{Acks: metapb.ShardAcks_SHARD_ACKS_IN_SYNC},
			ShardLeader: &metapb.ShardLeader{Epoch: 5, ReplicaId: 1, NodeId: 1},
			Replicas: []*metapb.Replica{
				{ReplicaId: 1, NodeId: 1, Role: voter, Sync: desc.InSync},
				{ReplicaId: 2, NodeId: 2, Role: voter, Sync: desc.InSync},
				{ReplicaId: 3, NodeId: 3, Role: voter, Kind: desc.Witness},
			},
		}
		if tc.change != nil {
			tc.change(d)
		}
		probe := leadership.NewProbe(d, 1, tc.neverReached)
		for node, reached := range tc.answers {
			probe.OnAnswer(node, reached)
		}
		if cutOff, final := probe.Result(); cutOff != tc.cutOff || final != tc.final {
			t.Errorf("%s: got cut off: %t, final: %t; want %t and %t", tc.name, cutOff, final, tc.cutOff, tc.final)
		}
	}
}
