package selfelecting

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// A recovery names one survivor in the descriptor (desc.Recover, desc.RecoverMembers). Its storage continues alone, as
// a new cluster. The other copies keep their data until the survivor leads. They then set it aside, and join as new
// members.

// CheckRecovery returns a *base.Refused unless a shard whose range has kept its quorum may be recovered. mayElect
// reports that most voters still have their members, so that the shard may merely be in an election.
func CheckRecovery(st *clusterpb.ShardStatus) (mayElect bool, _ error) {
	d, name := st.Descriptor_, desc.ShardName(st.Descriptor_)
	refuse := func(reason, instead string) error {
		return &base.Refused{For: base.RefusedState, Reason: reason, Instead: instead}
	}
	intact := map[base.NodeID]bool{}
	for _, c := range st.Copies {
		node := base.NodeID(c.NodeId)
		isCurrent := c.Raft.GetCluster() == desc.RaftCluster(d)
		switch {
		case c.Raft == nil:
			return false, refuse(fmt.Sprintf("the database on %s has not reported what it holds of %s", node, name),
				"start that database; to do without its copy, stop its node")
		case isCurrent && provesLeader(st, c) && leadership.Epoch(d, c.Raft.Term) >= d.ShardLeader.GetEpoch():
			return false, refuse(name+" has a leader, so it needs no recovery", "see cairn shard show "+name)
		}
		intact[node] = isCurrent && c.Whole && c.Raft.Member == desc.MemberID(desc.ReplicaOn(d, node))
	}
	switch {
	case d.Shard.Paused:
		return false, refuse(name+" is paused", "run cairn shard resume "+name)
	case !slices.ContainsFunc(st.Copies, (*clusterpb.CopyStatus).GetWhole) && len(st.Copies) < len(d.Replicas):
		return false, refuse("no copy of "+name+" that answers has any data", "start the nodes of the other copies")
	}
	return desc.HasQuorum(d, func(n base.NodeID) bool { return intact[n] }), nil
}

// provesLeader reports whether the status of a copy shows that its cluster has a leader. A member that does not vote
// never campaigns, so some libraries let it name a dead leader forever. Such a member may even have a voting replica.
// So the word of a follower counts only if the leader's node has not answered.
func provesLeader(st *clusterpb.ShardStatus, c *clusterpb.CopyStatus) bool {
	if c.Raft.Leader == 0 || c.Raft.Leader == c.Raft.Member {
		return c.Raft.Leader != 0
	}
	node := desc.ReplicaOfMember(st.Descriptor_, c.Raft.Leader).GetNodeId()
	hasAnswered := slices.ContainsFunc(st.Copies, func(x *clusterpb.CopyStatus) bool { return x.NodeId == node })
	own := desc.ReplicaOn(st.Descriptor_, base.NodeID(c.NodeId))
	return !hasAnswered && own != nil && desc.Acknowledges(st.Descriptor_, own)
}

// promoteSurvivor returns the next step that makes a learner or an observer a voter of the range, because a recovery
// has chosen its copy. The scheduler restores the roles that the policy demands once that replica leads.
func promoteSurvivor(f Facts, r *metapb.Replica) Step {
	d, id := f.Descriptor, base.ReplicaID(r.ReplicaId)
	reason := fmt.Sprintf("the shard was recovered from the copy on %s", base.NodeID(r.NodeId))
	var next *metapb.RangeDescriptor
	var err error
	switch {
	case isLeaving(desc.Replica(d, f.Replica)): // a leader cannot remove its own replica
		for _, other := range d.Replicas {
			if shouldVote(other) && !f.isDown(other) {
				return Step{Action: MoveRange, To: base.ReplicaID(other.ReplicaId), Reason: reason}
			}
		}
		return Step{}
	case desc.Joint(d):
		next, err = desc.LeaveJoint(d)
	case r.Kind == desc.Observer:
		next, err = desc.MakeCopy(d, id)
	default:
		next, err = desc.Promote(d, id)
	}
	if err != nil {
		return Step{}
	}
	return Step{Action: ChangeRange, Descriptor: next, Reason: reason}
}
