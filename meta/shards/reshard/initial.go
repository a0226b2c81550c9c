package reshard

import (
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// InitialShard returns the descriptor with which shard i of a group is created. Every node derives the same one.
func InitialShard(rec *metapb.KeyspaceRecord, i int) *metapb.RangeDescriptor {
	g := rec.ShardGroup
	d := proto.CloneOf(rec.First)
	d.RangeId += uint64(i)
	d.Shard = &metapb.ShardSettings{
		Group:     rec.Name,
		Acks:      g.Acks,
		Election:  g.Election,
		MinCopies: rec.First.Shard.GetMinCopies(),
		GroupId:   rec.First.Shard.GetGroupId(),
		Upstream:  g.Upstream,
		Dataless:  g.Dataless,
	}
	if desc.PartitionedGroup(g) {
		d.Shard.Partition, d.Shard.Id = g.Partition, uint32(i)
		d.Sticky = i > 0 // the operator has asked for this many shards
	}
	if desc.GroupMode(g) == desc.ModeDataless {
		d.Shard.GroupShards, d.Shard.EpochBase = g.Shards, leadership.EpochBase(rec.CreatedUnixMicros)
	}
	if i > 0 {
		d.Start = desc.InitialStart(g, uint32(i))
	}
	if i+1 < int(g.Shards) {
		d.End = desc.InitialStart(g, uint32(i+1))
	}
	var nodes []uint64
	if len(g.FirstSets) > 0 {
		nodes = g.FirstSets[i%len(g.FirstSets)].Nodes
	} else {
		nodes = rotatedNodes(g, len(d.Replicas), i)
	}
	for j, r := range d.Replicas {
		r.NodeId = nodes[j]
	}
	for _, witness := range nodes[len(d.Replicas):] {
		d.Replicas = append(d.Replicas, &metapb.Replica{
			ReplicaId: d.NextReplicaId,
			NodeId:    witness,
			Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
			Kind:      desc.Witness,
		})
		d.NextReplicaId++
	}
	return d
}
