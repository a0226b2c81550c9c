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
	if rec.Rediscovery != nil && rec.State == metapb.KeyspaceState_KEYSPACE_STATE_CREATING {
		return rediscoveredShard(d, rec.Rediscovery, i)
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

// InitialShards returns the number of shards with which a group is created.
func InitialShards(rec *metapb.KeyspaceRecord) int {
	if rec.Rediscovery != nil && rec.State == metapb.KeyspaceState_KEYSPACE_STATE_CREATING {
		return len(rec.Rediscovery.Shards)
	}
	return int(rec.ShardGroup.GetShards())
}

// rediscoveredShard completes d, which has the settings of the group, from the plan of a rediscovery. As after a
// recovery, the generation and the IDs of the replicas exceed those that the lost cluster has used.
func rediscoveredShard(d *metapb.RangeDescriptor, plan *metapb.Rediscovery, i int) *metapb.RangeDescriptor {
	s := plan.Shards[i]
	if desc.Partitioned(d) {
		d.Shard.Id, d.Start, d.End, d.Sticky = s.Id, s.Start, s.End, s.Sticky
	} else if i > 0 {
		d.Start = desc.ShardKey(s.Id)
	}
	if !desc.Partitioned(d) && i+1 < len(plan.Shards) {
		d.End = desc.ShardKey(s.Id + 1)
	}
	d.Recovery = s.Recovery
	d.Shard.Upstream = s.Upstream
	d.Shard.MinCopies = 0 // the surviving copies may be fewer, and the leader applies the policy later
	if s.Upstream == "" {
		d.Shard.Rediscovery = &metapb.ShardRediscovery{History: s.History}
	}
	if s.Lineage != 0 && desc.ModeOf(d) != desc.ModeSelfElecting {
		// Later copies get the lineage too, and all epochs of this descriptor belong to it.
		d.Shard.Lineage = &metapb.ShardLineage{Id: s.Lineage}
	}
	if d.Shard.Dataless { // the tokens also exceed those of an earlier restore of the same snapshot
		d.Shard.EpochBase = leadership.EpochBase(plan.UnixMicros)
	}
	d.Generation = s.Recovery*desc.RecoveryStep + 1
	d.Replicas, d.NextReplicaId = nil, s.Recovery*desc.RecoveryStep+1
	for _, node := range s.Nodes {
		r := &metapb.Replica{ReplicaId: d.NextReplicaId, NodeId: node, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}
		d.Replicas = append(d.Replicas, r)
		d.NextReplicaId++
	}
	if desc.ModeOf(d) == desc.ModeSelfElecting {
		adoptMembers(d, s)
	}
	return d
}

// adoptMembers makes the replicas of d stand for the members that a rediscovery has found. Without any, the shard
// starts a cluster that the members on absent machines cannot take for theirs.
func adoptMembers(d *metapb.RangeDescriptor, s *metapb.RestoredShard) {
	if len(s.Members) == 0 {
		d.Shard.Raft = &metapb.ShardRaft{Cluster: desc.GroupID(d) + d.NextReplicaId}
		return
	}
	d.Shard.Raft = &metapb.ShardRaft{Cluster: s.Lineage, Adopted: true}
	for i, member := range s.Members {
		d.Replicas[i].MemberId = member
	}
}
