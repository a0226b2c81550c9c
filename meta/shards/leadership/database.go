package leadership

import (
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Election by the database
//
// A database with its own consensus protocol needs neither fencing nor a lease from Cairn. The descriptor records the
// leader that the database reports, and the range's Raft leadership is transferred to the same node. So one node can
// change both the range's replicas and the database's members.

// Elected is the leader of a shard according to the local copy. It is zero if the copy knows no leader.
type Elected struct {
	Replica base.ReplicaID
	Term    uint64
}

// OnMember records that the local copy has received the members of a descriptor generation. If the database elects its
// leaders, this call completes a Follow step.
func (c *Copy) OnMember(generation uint64) { c.memberGeneration = max(c.memberGeneration, generation) }

// nextIfDatabaseElects returns the next step if the database elects its leaders. The elected replica proposes to record
// itself as the shard's leader even if it does not lead the range, because the storage of the range's leader may be
// down.
func (c *Copy) nextIfDatabaseElects(f Facts, last *metapb.ShardLeader) Step {
	elected, leader := desc.Replica(f.Descriptor, f.Elected.Replica), base.ReplicaID(last.GetReplicaId())
	leaderIsRemote := f.Leads && leader != f.Replica && desc.Replica(f.Descriptor, leader) != nil
	switch {
	case elected != nil && f.Elected.Term > last.GetEpoch() && (f.Leads || f.Elected.Replica == f.Replica):
		return Step{
			Action: Propose,
			Epoch:  c.epoch,
			Leader: &metapb.ShardLeader{Epoch: f.Elected.Term, ReplicaId: elected.ReplicaId, NodeId: elected.NodeId},
		}
	case c.memberGeneration < f.Descriptor.Generation && (!leaderIsRemote || slices.Contains(f.Down, leader)):
		return Step{Action: Follow, Epoch: last.GetEpoch(), Leader: last}
	case leaderIsRemote:
		return c.transfer(f, leader, "the database has elected that copy")
	case !c.isElected(f):
		return Step{}
	case c.confirmedGeneration < f.Descriptor.Generation:
		return Step{Action: Confirm, Epoch: c.epoch}
	case f.Successor != f.Replica && pinnedLeader(f.Descriptor) == 0 && desc.Replica(f.Descriptor, f.Successor) != nil:
		return Step{Action: Yield, Epoch: c.epoch, To: f.Successor}
	}
	return Step{}
}

// isElected reports whether the local replica leads the range, and the database has elected its copy.
func (c *Copy) isElected(f Facts) bool {
	return f.Leads && c.epoch == Epoch(f.Descriptor, f.Term) &&
		f.Elected == Elected{f.Replica, f.Descriptor.GetShardLeader().GetEpoch()}
}
