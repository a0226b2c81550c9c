package shards

import (
	"context"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

type knownNodes []*metapb.NodeRecord

func (n knownNodes) Nodes() []*metapb.NodeRecord { return n }

// Any viewer chooses the node of this request. There is no router here, so a call of that node would panic.
func TestAwaitReshardCallsNoUnknownNode(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	s := &Shards{host: &host{nodes: knownNodes{{NodeId: 1}}}}
	got, err := s.AwaitReshard(ctx, &clusterpb.Reshard{
		NodeId:     99,
		KeyspaceId: uint64(base.KeyspaceID(base.FirstFreeID).AsManaged()),
		State:      reshard.Running,
		Cut:        &metapb.ShardCut{From: []*metapb.ShardPart{{}}, To: []*metapb.ShardPart{{Id: 1}, {Id: 2}}},
	})
	if err != nil || got.State != reshard.Running {
		t.Errorf("got %v, %v, want the unchanged state", got, err)
	}
}
