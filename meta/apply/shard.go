package apply

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/leadership"
)

// setShardLeader opens or closes an epoch of a shard. Each epoch has one leader, and a closed epoch is never reopened.
// The leader is recorded in the descriptor, so the index and all replicas learn of a new leader in the same way as of
// any other descriptor change.
func (p *pass) setShardLeader(c *kvpb.SetShardLeader) (cmdResult, error) {
	next, current := c.GetLeader(), p.desc.ShardLeader
	switch {
	case !base.KeyspaceID(p.desc.KeyspaceId).Managed():
		return refused(fmt.Errorf("%s does not stand for a shard", p.id))
	case next.GetEpoch() == 0 || next.Epoch < current.GetEpoch():
		return refused(fmt.Errorf("%s: epoch %d is over: the present one is %d",
			p.id, next.GetEpoch(), current.GetEpoch()))
	case next.Epoch == current.GetEpoch() && (current.Closed || next.ReplicaId != current.ReplicaId):
		return refused(fmt.Errorf("%s: epoch %d is closed, or has a different leader", p.id, next.Epoch))
	}
	p.desc = desc.WithShardLeader(p.desc, next)
	return cmdResult{response: &kvpb.SetShardLeaderResponse{Descriptor_: p.desc}}, nil
}

func (p *pass) changeShard(c *kvpb.ChangeShard) (cmdResult, error) {
	if p.desc.Shard == nil {
		return refused(fmt.Errorf("%s does not stand for a shard", p.id))
	}
	next := proto.CloneOf(p.desc.Shard)
	if c.Paused != nil {
		next.Paused = *c.Paused
	}
	if c.PromotedAt != nil && next.Upstream != "" {
		next.Upstream, next.PromotedAt = "", c.PromotedAt
	}
	// Data loss can be accepted only while the current epoch has no leader. Otherwise the setting would apply to some
	// future failover.
	if c.AcceptLoss != nil {
		next.AcceptLoss = *c.AcceptLoss && !leadership.DatabaseElects(p.desc) && next.Upstream == "" &&
			p.desc.ShardLeader.GetEpoch() < leadership.Epoch(p.desc, p.applied.term)
	}
	if !proto.Equal(next, p.desc.Shard) {
		p.desc = desc.WithShardSettings(p.desc, next)
	}
	return cmdResult{response: &kvpb.ChangeShardResponse{Descriptor_: p.desc}}, nil
}
