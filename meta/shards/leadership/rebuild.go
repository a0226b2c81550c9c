package leadership

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// CheckRebuild returns *base.Refused unless a node can set its copy of a shard aside, and copy the leader again. Safety
// does not depend on this check, because such a copy counts as lost until it has caught up. The check keeps the shard
// available, and keeps an intact copy in use while the leader is damaged.
func CheckRebuild(st *clusterpb.ShardStatus, node base.NodeID) error {
	d, own := st.Descriptor_, desc.ReplicaOn(st.Descriptor_, node)
	name := desc.ShardName(d)
	refuse := func(reason, instead string) error {
		return &base.Refused{For: base.RefusedState, Reason: reason, Instead: instead}
	}
	i := slices.IndexFunc(st.Copies, (*clusterpb.CopyStatus).GetServes)
	switch {
	case own == nil || own.Kind == desc.Witness || desc.ModeOf(d) == desc.ModeDataless:
		return refuse(fmt.Sprintf("%s has no data on %s", name, node), "list its copies with cairn shard show "+name)
	case d.Shard.Paused:
		return refuse(name+" is paused", "run cairn shard resume "+name)
	case i < 0:
		return refuse(name+" has no leader from which to copy, and this copy may be needed to elect one",
			"see cairn shard show "+name)
	case base.NodeID(st.Copies[i].NodeId) == node:
		return refuse(fmt.Sprintf("%s leads %s", node, name), "run cairn shard transfer "+name+" first")
	case st.Copies[i].Damage != "" && isCaughtUp(st.Copies[i], own) && !isDamaged(st, node):
		return refuse(fmt.Sprintf("the leader's data is damaged, and the copy on %s may be the only intact one", node),
			"run cairn shard transfer "+name+", and rebuild the former leader")
	case isCaughtUp(st.Copies[i], own) && !servesWithout(d, st.Copies[i], own):
		return refuse(fmt.Sprintf("writes to %s would wait until %s has copied all data", name, node),
			"wait until the other copies have caught up, or move this one with cairn shard move")
	}
	return nil
}

// servesWithout reports whether enough copies have caught up with a leader to acknowledge writes without one of them.
func servesWithout(d *metapb.RangeDescriptor, leader *clusterpb.CopyStatus, absent *metapb.Replica) bool {
	acknowledges := func(node base.NodeID) bool {
		r := desc.ReplicaOn(d, node)
		return r != absent && desc.Acknowledges(d, r) && (r.NodeId == leader.NodeId || isCaughtUp(leader, r))
	}
	if !desc.HasInSyncSet(d) {
		return desc.HasQuorum(d, acknowledges)
	}
	others := uint32(0)
	for _, r := range d.Replicas {
		if r.Kind == desc.Copy && acknowledges(base.NodeID(r.NodeId)) {
			others++
		}
	}
	return others >= d.Shard.MinCopies || !desc.Acknowledges(d, absent)
}

func isDamaged(st *clusterpb.ShardStatus, node base.NodeID) bool {
	return slices.ContainsFunc(st.Copies, func(c *clusterpb.CopyStatus) bool {
		return base.NodeID(c.NodeId) == node && c.Damage != ""
	})
}

func isCaughtUp(leader *clusterpb.CopyStatus, r *metapb.Replica) bool {
	return slices.ContainsFunc(leader.Followers, func(f *clusterpb.FollowerStatus) bool {
		return f.ReplicaId == r.ReplicaId && f.CaughtUp
	})
}
