package apply

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/leadership"
)

// setShardLeader begins or closes an epoch of a shard. Each epoch has one leader, and no replica leads at an epoch that
// was closed. The leader is part of the descriptor, so that the index and all replicas learn of it like of any other
// change.
func (p *pass) setShardLeader(c *kvpb.SetShardLeader) (cmdResult, error) {
	next, now := c.GetLeader(), p.desc.ShardLeader
	switch {
	case !base.KeyspaceID(p.desc.KeyspaceId).Managed():
		return refused(fmt.Errorf("%s does not stand for a shard", p.id))
	case next.GetEpoch() == 0 || next.Epoch < now.GetEpoch():
		return refused(fmt.Errorf("%s: epoch %d is over: the present one is %d", p.id, next.GetEpoch(), now.GetEpoch()))
	case next.Epoch == now.GetEpoch() && (now.Closed || next.ReplicaId != now.ReplicaId):
		return refused(fmt.Errorf("%s: epoch %d has had its leader", p.id, next.Epoch))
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
	if c.AcceptLoss != nil { // only while no leader can be chosen: otherwise it would accept a future loss
		next.AcceptLoss = *c.AcceptLoss && !leadership.DatabaseElects(p.desc) &&
			p.desc.ShardLeader.GetEpoch() < leadership.Epoch(p.desc, p.applied.term)
	}
	if !proto.Equal(next, p.desc.Shard) {
		p.desc = desc.WithShardSettings(p.desc, next)
	}
	return cmdResult{response: &kvpb.ChangeShardResponse{Descriptor_: p.desc}}, nil
}
