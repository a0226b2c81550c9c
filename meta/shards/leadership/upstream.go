package leadership

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Following a foreign primary
//
// While a shard has an upstream, it has no leader, and all its copies follow that primary. The promotion records the
// position of the most advanced copy. Perhaps no other copy has that data, so no majority vouches for it. Instead, no
// copy below that position may lead, in the first election or in a later one.
//
// Copies move only while the foreign primary runs (node/shards/upstream.go). Once it has stopped, one copy may be alone
// with its last writes. A removal that was decided earlier may still commit, so the promotion names its copy, and is
// refused if that copy is gone.

// upstreamTerm is below the term of any elected leader, so the first Fence ends the replication from the upstream.
const upstreamTerm = 1

// FollowsUpstream reports whether a shard follows a foreign primary.
func FollowsUpstream(d *metapb.RangeDescriptor) bool { return d.GetShard().GetUpstream() != "" }

// CurrentEpoch returns the epoch at which the copies of a shard lead or follow, or 0 if there is none yet.
func CurrentEpoch(d *metapb.RangeDescriptor) uint64 {
	if FollowsUpstream(d) {
		return Epoch(d, upstreamTerm)
	}
	return d.GetShardLeader().GetEpoch()
}

// CheckPromotion returns the most advanced copy of a shard that follows a foreign primary. It returns *base.Refused if
// the promotion could give two primaries, or could lose writes without the operator's consent.
func CheckPromotion(st *clusterpb.ShardStatus, acceptLoss bool) (best *clusterpb.CopyStatus, _ error) {
	upstream := st.Descriptor_.Shard.Upstream
	refuse := func(reason, instead string) error {
		return &base.Refused{For: base.RefusedState, Reason: fmt.Sprintf(reason, upstream), Instead: instead}
	}
	stop, repeat := "shut it down, and make sure that it does not start again", "start it and shut it down again"
	if slices.ContainsFunc(st.Copies, func(c *clusterpb.CopyStatus) bool { return c.Guarantees.GetVolatile() }) {
		// A server that lives in memory leaves no record of a shutdown, and may restart without its data.
		stop = "keep it running, and make it a replica of no server (for Valkey: REPLICAOF 127.0.0.1 0)"
		repeat = "if it is a replica of no server, try again"
	}
	for _, c := range st.Copies {
		if c.UpstreamRunning {
			return nil, refuse("the primary at %s still answers, and Cairn cannot fence it", stop)
		}
		r := desc.ReplicaOn(st.Descriptor_, base.NodeID(c.NodeId))
		if r == nil || !isVoter(r) || !c.Whole || c.Waiting != "" {
			continue
		}
		// A copy at the same position may have seen the primary run again after its shutdown record.
		order := PositionOf(c.Position).Compare(PositionOf(best.GetPosition()))
		if order > 0 || order == 0 && best != nil && !c.UpstreamShutDown {
			best = c
		}
	}
	switch {
	case best == nil:
		return nil, refuse("no reachable copy has completed its clone of %s", "see cairn shard show")
	case !best.UpstreamShutDown && !acceptLoss:
		return nil, refuse("the copies do not end with an orderly shutdown of %s, so they may lack its last writes",
			repeat+"; if it is lost, make sure that it stays down, and add --accept-data-loss")
	}
	for _, c := range st.Copies { // an observer cannot lead, but it proves that the primary has written more
		if PositionOf(c.Position).Compare(PositionOf(best.Position)) > 0 && !acceptLoss {
			return nil, refuse("a copy that cannot lead has later writes of %s than the voting copies",
				"start that primary, let the copies catch up, and shut it down again; or add --accept-data-loss")
		}
	}
	return best, nil
}

func (c *Copy) followUpstream(f Facts) Step {
	epoch := CurrentEpoch(f.Descriptor)
	if c.followedEpoch >= epoch || desc.Replica(f.Descriptor, f.Replica).GetKind() == desc.Witness {
		return Step{}
	}
	return Step{Action: Follow, Epoch: epoch}
}

// succeedUpstream chooses the first leader after a promotion. The shard itself has acknowledged no write yet, so
// one copy that has reached the position of the promotion is enough.
func (c *Copy) succeedUpstream(f Facts) Step {
	var best base.ReplicaID
	var missing []base.ReplicaID
	for _, r := range f.Descriptor.Replicas {
		id := base.ReplicaID(r.ReplicaId)
		h, answered := c.answers[id]
		switch order := h.Position.Compare(c.answers[best].Position); {
		case !desc.CanLead(f.Descriptor, r):
		case !answered:
			missing = append(missing, id)
		case isComplete(f.Descriptor, h) && (order > 0 || order == 0 && best != 0 && id == f.Replica):
			best = id
		}
	}
	const wait = "no copy that answers has the data with which the shard was promoted"
	switch {
	case best == f.Replica:
		return c.openEpoch(f, c.answers[best])
	case best != 0:
		return Step{Action: Transfer, Epoch: c.epoch, To: best, Reason: "its copy holds more"}
	case len(missing) == 0:
		return Step{Reason: wait}
	}
	return Step{Action: Fence, Epoch: c.epoch, Replicas: missing, Reason: wait}
}

// isComplete reports whether a copy is whole, and has all that the shard has taken over from a foreign primary, a
// restore or an upgrade. A copy below the floor is not complete.
func isComplete(d *metapb.RangeDescriptor, h Held) bool {
	lossIsAccepted := d.Shard.GetAcceptLoss() || h.admitted
	return h.Whole && !h.belowFloor &&
		(lossIsAccepted || h.Position.Compare(PositionOf(d.Shard.GetPromotedAt())) >= 0)
}
