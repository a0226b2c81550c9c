package desctest

import (
	"strings"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// InSyncShard returns a shard with an in-sync set. replicas describes the replicas 1, 2, … on the nodes n1, n2, … in
// the words of desc.Format, such as "in-sync learner,joining witness". Replica 1 leads at the given epoch, unless that
// is 0. InSyncShard panics on an unknown word.
func InSyncShard(replicas string, epoch uint64) *metapb.RangeDescriptor {
	d := First(100, base.KeyspaceID(100).AsManaged())
	d.Replicas, d.Shard = nil, &metapb.ShardSettings{Acks: metapb.ShardAcks_SHARD_ACKS_IN_SYNC}
	for words := range strings.FieldsSeq(replicas) {
		id := uint64(len(d.Replicas) + 1)
		r := &metapb.Replica{ReplicaId: id, NodeId: id, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}
		for word := range strings.SplitSeq(words, ",") {
			setTrait(r, word)
		}
		d.Replicas, d.NextReplicaId = append(d.Replicas, r), id+1
	}
	if epoch > 0 {
		d.ShardLeader = &metapb.ShardLeader{Epoch: epoch, ReplicaId: 1, NodeId: 1}
	}
	return d
}

func setTrait(r *metapb.Replica, word string) {
	switch word {
	case "out":
	case "joining":
		r.Sync = desc.Joining
	case "in-sync":
		r.Sync = desc.InSync
	case "witness":
		r.Kind = desc.Witness
	case "observer":
		r.Kind, r.Role = desc.Observer, metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	case "learner", "incoming", "outgoing":
		r.Role = metapb.ReplicaRole(metapb.ReplicaRole_value["REPLICA_ROLE_"+strings.ToUpper(word)])
	default:
		panic("unknown trait of a replica: " + word)
	}
}
