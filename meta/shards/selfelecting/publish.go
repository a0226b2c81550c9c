package selfelecting

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// This file makes the range follow the elections of the database.

// Serves reports whether the local member leads the database's cluster, the descriptor says so, and its replica leads
// the range.
func (f *Facts) Serves() bool { return f.Leads && f.IsPublishedLeader() }

// IsPublishedLeader is like Serves, but any replica may lead the range.
func (f *Facts) IsPublishedLeader() bool {
	l := f.Descriptor.ShardLeader
	return f.hasOwnMember() && !f.Local.Lost && f.Local.Leader == f.Local.Member &&
		l.GetReplicaId() == uint64(f.Replica) && l.GetEpoch() == leadership.Epoch(f.Descriptor, f.Local.Term)
}

// hasHadLeader reports whether a leader of the shard's present cluster has been published.
func hasHadLeader(d *metapb.RangeDescriptor) bool {
	return d.ShardLeader != nil && leadership.Recoveries(d.ShardLeader.Epoch) == d.Recovery
}

// publish returns the step that records a new leader, or a new endpoint of the leader. The elected member does that
// itself, because the storage of the range's leader may be down. The range's leader does it too, because the node of
// the elected member may be down.
func publish(f Facts) Step {
	if !f.inCluster() {
		return Step{}
	}
	elected := desc.ReplicaOfMember(f.Descriptor, f.Local.Leader)
	if elected == nil {
		return Step{}
	}
	last := f.Descriptor.ShardLeader
	next := &metapb.ShardLeader{
		Epoch:     leadership.Epoch(f.Descriptor, f.Local.Term),
		ReplicaId: elected.ReplicaId,
		NodeId:    elected.NodeId,
		Endpoint:  f.peer(elected).Endpoint,
	}
	isElected := elected.ReplicaId == uint64(f.Replica)
	isNew := next.Epoch > last.GetEpoch() && (f.Leads || isElected)
	hasMoved := f.IsPublishedLeader() && next.Endpoint != last.Endpoint
	if next.Endpoint == "" || !isNew && !hasMoved {
		return Step{}
	}
	return Step{Action: Publish, Leader: next}
}

// followLeader returns the step that moves the leadership of the range to the node of the database's leader.
func followLeader(f Facts) Step {
	d := f.Descriptor
	id := base.ReplicaID(d.ShardLeader.GetReplicaId())
	leader := desc.Replica(d, id)
	if !f.Leads || !hasHadLeader(d) || leader == nil || id == f.Replica || slices.Contains(f.Down, id) {
		return Step{}
	}
	if leader.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
		return promoteSurvivor(f, leader)
	}
	return Step{Action: MoveRange, To: id, Reason: "the database has elected that copy"}
}

// whyLeaderless tells an operator why the leader of the range does not serve.
func whyLeaderless(f Facts) string {
	d, recover := f.Descriptor, "cairn shard recover "+desc.ShardName(f.Descriptor)
	switch {
	case !f.hasOwnMember() || f.Local.Leader == 0:
		return "the database has no leader; if most of its members have lost their data, see " + recover
	case leadership.Epoch(d, f.Local.Term) < d.ShardLeader.GetEpoch():
		return fmt.Sprintf("the member is in term %d, although the shard has had a later leader; "+
			"if the data of most members was restored from a backup, see %s", f.Local.Term, recover)
	}
	if r := desc.ReplicaOfMember(d, f.Local.Leader); r != nil {
		return fmt.Sprintf("the database has elected the copy on %s, whose Cairn node does not answer",
			base.NodeID(r.NodeId))
	}
	return fmt.Sprintf("the database has elected member %d, which is being removed", f.Local.Leader)
}
