package reshard

import (
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// InitialShard returns the descriptor with which shard i of a group is created. Every node derives the same one. The
// copies of shards rotate over the nodes, so that all nodes get the same number. Without a limit on the strides, each
// pair of nodes shares some shards.
func InitialShard(rec *metapb.KeyspaceRecord, i int) *metapb.RangeDescriptor {
	g := rec.ShardGroup
	n := len(g.Nodes)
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
	stride := 1
	if g.Strides > 0 {
		stride <<= i / n % int(g.Strides)
	} else if n > 1 {
		stride += i / n % (n - 1)
	}
	taken := make(map[uint64]bool, len(d.Replicas))
	at := i % n
	for _, r := range d.Replicas {
		for taken[g.Nodes[at]] {
			at = (at + 1) % n
		}
		r.NodeId = g.Nodes[at]
		taken[r.NodeId] = true
		at = (at + stride) % n
	}
	for w := range int(g.Witnesses) {
		d.Replicas = append(d.Replicas, &metapb.Replica{
			ReplicaId: d.NextReplicaId,
			NodeId:    g.WitnessNodes[(i+w)%len(g.WitnessNodes)],
			Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
			Kind:      desc.Witness,
		})
		d.NextReplicaId++
	}
	return d
}
