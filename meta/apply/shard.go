package apply

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// setShardLeader opens or closes an epoch of a shard. Each epoch has one leader, and a closed epoch is never reopened.
// The leader is recorded in the descriptor, so the index and all replicas learn of a new leader in the same way as of
// any other descriptor change.
func (p *pass) setShardLeader(c *kvpb.SetShardLeader) (cmdResult, error) {
	next, current := c.GetLeader(), p.desc.ShardLeader
	switch {
	case !base.KeyspaceID(p.desc.KeyspaceId).Managed():
		return refused(fmt.Errorf("%s does not stand for a shard", p.id))
	case desc.IsStopped(p.desc):
		return refused(fmt.Errorf("%s: %s", p.id, desc.ShardStopped))
	case next.GetEpoch() == 0 || next.Epoch < current.GetEpoch():
		return refused(fmt.Errorf("%s: epoch %d is over: the present one is %d",
			p.id, next.GetEpoch(), current.GetEpoch()))
	case next.Epoch == current.GetEpoch() && (current.Closed || next.ReplicaId != current.ReplicaId):
		return refused(fmt.Errorf("%s: epoch %d is closed, or has a different leader", p.id, next.Epoch))
	case desc.ModeOf(p.desc) == desc.ModeSelfElecting && proto.Equal(next, current): // two replicas may propose it
		return refused(fmt.Errorf("%s: epoch %d is published already", p.id, next.Epoch))
	case desc.Partitioned(p.desc) && c.ExpectedGeneration != p.desc.Generation: // it may be meant for a former shard
		return refused(p.staleError())
	case next.Epoch > current.GetEpoch() && desc.HasInSyncSet(p.desc):
		return p.openEpoch(c)
	}
	p.desc = desc.WithShardLeader(p.desc, next)
	return cmdResult{response: &kvpb.SetShardLeaderResponse{Descriptor_: p.desc}}, nil
}

// openEpoch opens an epoch of a shard with an in-sync set.
func (p *pass) openEpoch(c *kvpb.SetShardLeader) (cmdResult, error) {
	switch leader := desc.Replica(p.desc, base.ReplicaID(c.Leader.ReplicaId)); {
	case c.ExpectedGeneration != p.desc.Generation:
		return refused(p.staleError())
	case leader.GetSync() != desc.InSync && !leadership.ChoosesByPosition(p.desc):
		return refused(fmt.Errorf("%s: replica %d is not in sync", p.id, c.Leader.ReplicaId))
	}
	next, err := desc.OpenEpoch(p.desc, c.Leader, c.Out)
	if err != nil {
		return refused(fmt.Errorf("%s: %w", p.id, err))
	}
	p.desc = next
	return cmdResult{response: &kvpb.SetShardLeaderResponse{Descriptor_: p.desc}}, nil
}

// changeCopies changes which copies must acknowledge a write. The leader's reasons, such as a completed Confirm, hold
// only for the generation that it has seen.
func (p *pass) changeCopies(c *kvpb.ChangeCopies) (cmdResult, error) {
	switch {
	case p.desc.Shard == nil:
		return refused(fmt.Errorf("%s does not stand for a shard", p.id))
	case c.GetExpectedGeneration() != p.desc.Generation:
		return refused(p.staleError())
	case !p.proposedInOpenEpoch() || c.Epoch != p.desc.ShardLeader.GetEpoch():
		return refused(fmt.Errorf("%s: epoch %d is not open", p.id, c.Epoch))
	}
	settings := proto.CloneOf(p.desc.Shard)
	if c.MinCopies != nil {
		settings.MinCopies = *c.MinCopies
	}
	if c.Acks != nil {
		settings.Acks = *c.Acks
	}
	next, err := desc.ChangeCopies(p.desc, settings, c.Replicas...)
	if err != nil {
		return refused(fmt.Errorf("%s: %w", p.id, err))
	}
	p.desc = next
	return cmdResult{response: &kvpb.ChangeShardResponse{Descriptor_: p.desc}}, nil
}

// checkChangeOfSet returns an error unless the shard's leader proposed a change of the replicas, and remains one of
// them. Any other Raft leader cannot know which in-sync copies still have their data, and might remove the last one.
func (p *pass) checkChangeOfSet(c *kvpb.ChangeReplicas) error {
	next := c.GetDescriptor_()
	switch leader := p.desc.ShardLeader; {
	case !desc.HasInSyncSet(p.desc) || leader == nil:
	case p.desc.Shard.Forked && len(next.Replicas) == len(p.desc.Replicas) && !desc.Joint(next):
		// A recovery promotes the copy that holds most, and removes no replica.
	case c.PromotesInSync && promotesInSync(p.desc, next):
		// The step removes no replica, and leaves the in-sync set as it is.
	case !p.proposedInOpenEpoch():
		return fmt.Errorf("%s: the replicas cannot change while the shard has no leader", p.id)
	case desc.Replica(next, base.ReplicaID(leader.ReplicaId)) == nil:
		return fmt.Errorf("%s: the shard's leader cannot remove itself", p.id)
	}
	return nil
}

// promotesInSync reports whether a legal step makes a learner that is in sync a voter, without removing another voter.
func promotesInSync(from, to *metapb.RangeDescriptor) bool {
	return !desc.Joint(to) && slices.ContainsFunc(to.Replicas, func(r *metapb.Replica) bool {
		return desc.CanLead(to, r) && !desc.CanLead(from, desc.Replica(from, base.ReplicaID(r.ReplicaId)))
	})
}

// checkCut returns an error unless the current command may end the shard. The leader of a later term may already be
// taking the shard over, and its next command would open an epoch of the wrong shard.
func (p *pass) checkCut() error {
	switch {
	case !desc.Partitioned(p.desc):
		return errManaged
	case !p.proposedInOpenEpoch():
		return fmt.Errorf("the leader of %s has changed", desc.ShardName(p.desc))
	}
	return nil
}

// proposedInOpenEpoch reports whether the current command is from the term of the shard's leader. A term begins with an
// empty entry, so the previous entry has the same term as the command.
func (p *pass) proposedInOpenEpoch() bool {
	l := p.desc.ShardLeader
	return l.GetEpoch() == leadership.Epoch(p.desc, p.applied.term) && !l.GetClosed()
}

func (p *pass) changeShard(c *kvpb.ChangeShard) (cmdResult, error) {
	if p.desc.Shard == nil {
		return refused(fmt.Errorf("%s does not stand for a shard", p.id))
	}
	if c.Shard != nil && *c.Shard != desc.ShardNumber(p.desc) { // the sender sees the successor in the response
		return cmdResult{response: &kvpb.ChangeShardResponse{Descriptor_: p.desc}}, nil
	}
	if c.RenewMember != 0 || c.Recover != nil {
		return p.changeMembers(c)
	}
	if c.Replacement != nil {
		p.markReplacement(c.Replacement)
	}
	if f := c.Floor; f != nil && f.Epoch == p.desc.ShardLeader.GetEpoch() && p.proposedInOpenEpoch() {
		p.desc = desc.RaiseFloor(p.desc, f.Position, f.ReachedUnixMicros)
	}
	next := proto.CloneOf(p.desc.Shard)
	if c.SettleEpoch == p.desc.ShardLeader.GetEpoch() && p.proposedInOpenEpoch() {
		next.Unsettled = false
	}
	if c.Paused != nil {
		next.Paused = *c.Paused
	}
	if c.PromotedAt != nil && next.Upstream != "" {
		// A move may have removed the only copy at that position since the operator's check.
		if c.PromotedReplica != 0 && !desc.IsVotingCopy(p.desc, c.PromotedReplica) {
			return refused(fmt.Errorf("%s: replica %d has been removed meanwhile: repeat the promotion",
				p.id, c.PromotedReplica))
		}
		next.Upstream, next.PromotedAt = "", c.PromotedAt
	}
	// Data loss can be accepted only while the current epoch has no leader. Otherwise the setting would apply to some
	// future failover. A fork cannot be taken back, because the storages may have seen its epoch.
	if c.AcceptLoss != nil && !next.Forked {
		next.AcceptLoss = *c.AcceptLoss && desc.ModeOf(p.desc) != desc.ModeSelfElecting && next.Upstream == "" &&
			!desc.IsStopped(p.desc) && p.desc.ShardLeader.GetEpoch() < leadership.Epoch(p.desc, p.applied.term)
	}
	if !proto.Equal(next, p.desc.Shard) {
		p.desc = desc.WithShardSettings(p.desc, next)
	}
	hasHistory := p.desc.ShardLeader != nil || next.PromotedAt != nil
	if c.Fork && next.AcceptLoss && !next.Forked && hasHistory {
		p.desc = desc.Fork(p.desc)
	}
	return cmdResult{response: &kvpb.ChangeShardResponse{Descriptor_: p.desc}}, nil
}

// changeMembers renews or recovers the members of a database that elects its own leaders.
func (p *pass) changeMembers(c *kvpb.ChangeShard) (cmdResult, error) {
	switch r := c.Recover; {
	case desc.ModeOf(p.desc) != desc.ModeSelfElecting:
		return refused(fmt.Errorf("%s: the database does not elect its own leaders", p.id))
	case r == nil:
		p.desc = desc.RenewMember(p.desc, c.RenewMember)
	case r.Recovery == p.desc.Recovery && r.Epoch == p.desc.ShardLeader.GetEpoch():
		next, err := desc.RecoverMembers(p.desc, base.ReplicaID(r.Survivor))
		if err != nil {
			return refused(fmt.Errorf("%s: %w", p.id, err))
		}
		if r.Empty {
			desc.AllowEmptySurvivor(next)
		}
		p.desc = next
	}
	return cmdResult{response: &kvpb.ChangeShardResponse{Descriptor_: p.desc}}, nil
}

// markReplacement advances the replacement of a shard's data, if the conditions of the command hold. The proposer sees
// the result in the descriptor.
func (p *pass) markReplacement(c *kvpb.MarkReplacement) {
	sourceLeads := p.proposedInOpenEpoch() && p.desc.ShardLeader.GetReplicaId() == c.Source
	switch {
	case !desc.Advances(p.desc, c.Mark):
	case c.Mark.State == desc.Stopped && c.Source != 0 && !sourceLeads:
	case c.Mark.State != desc.Switched:
		p.desc = desc.WithMark(p.desc, c.Mark)
	case desc.IsVotingCopy(p.desc, c.Source):
		lineage := &metapb.ShardLineage{
			Id:         c.Mark.Id,
			FirstEpoch: leadership.Epoch(p.desc, p.applied.term) + 1,
			Prepared:   c.Prepared,
		}
		p.desc = desc.Switch(p.desc, lineage, desc.Replica(p.desc, base.ReplicaID(c.Source)), c.History)
	}
}
