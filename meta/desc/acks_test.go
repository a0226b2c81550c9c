package desc_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

func TestConversionNeedsAllVoters(t *testing.T) {
	shard := func(acks metapb.ShardAcks, states ...metapb.SyncState) *metapb.RangeDescriptor {
		d := &metapb.RangeDescriptor{ShardLeader: &metapb.ShardLeader{ReplicaId: 1}, NextReplicaId: 4}
		d.Shard = &metapb.ShardSettings{Acks: acks}
		for i, state := range states {
			id, voter := uint64(i+1), metapb.ReplicaRole_REPLICA_ROLE_VOTER
			d.Replicas = append(d.Replicas, &metapb.Replica{ReplicaId: id, NodeId: id, Role: voter, Sync: state})
		}
		return d
	}
	const out, joining, inSync = desc.Out, desc.Joining, desc.InSync
	var (
		majority   = shard(metapb.ShardAcks_SHARD_ACKS_MAJORITY, out, out, out)
		converting = shard(metapb.ShardAcks_SHARD_ACKS_MAJORITY, joining, joining, joining)
		partial    = shard(metapb.ShardAcks_SHARD_ACKS_MAJORITY, joining, joining, out)
		full       = shard(metapb.ShardAcks_SHARD_ACKS_IN_SYNC, inSync, inSync, inSync)
		alone      = shard(metapb.ShardAcks_SHARD_ACKS_IN_SYNC, inSync, joining, joining)
		async      = shard(metapb.ShardAcks_SHARD_ACKS_ASYNC, out, out, out)
	)
	for _, c := range []struct {
		name     string
		from, to *metapb.RangeDescriptor
		legal    bool
	}{
		{"start", majority, converting, true},
		{"complete", converting, full, true},
		{"undo", converting, majority, true},
		{"return", full, majority, true},
		{"start without a voter", majority, partial, false},
		{"skip the first step", majority, alone, false},
		{"return while copies may lack writes", alone, majority, false},
		{"start from asynchronous", async, converting, false},
	} {
		next, err := desc.ChangeCopies(c.from, desc.Clone(c.to).Shard, c.to.Replicas...)
		if (err == nil) != c.legal || c.legal && next.Shard.Converted != (c.to == full) {
			t.Errorf("%s: got %v and the error %v, want legal=%t", c.name, next, err, c.legal)
		}
	}
	if next := desc.WithShardLeader(converting, &metapb.ShardLeader{Epoch: 2}); desc.ConvertingAcks(next) {
		t.Error("a new epoch has kept the conversion, so its Lead would wait for all copies")
	}
	if _, err := desc.AddLearnerOfKind(converting, 4, desc.Copy); err == nil {
		t.Error("the replicas have changed during a conversion")
	}
}
