package operations

import (
	"testing"
	"testing/synctest"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/node/sysrecords"
)

func TestCheckShardGroup(t *testing.T) {
	const (
		active  = metapb.NodeState_NODE_STATE_ACTIVE
		suspect = metapb.NodeState_NODE_STATE_SUSPECT
		failed  = metapb.NodeState_NODE_STATE_FAILED
		leaving = metapb.NodeState_NODE_STATE_LEAVING
	)
	for _, c := range []struct {
		name            string
		nodes           []metapb.NodeState
		exists, refused bool
	}{
		{name: "all nodes are up", nodes: []metapb.NodeState{active, active, active}},
		{name: "a node is suspect", nodes: []metapb.NodeState{active, active, suspect}},
		{name: "a node has failed", nodes: []metapb.NodeState{active, active, failed}},
		{name: "a node is leaving", nodes: []metapb.NodeState{active, active, leaving}, refused: true},
		{name: "too few nodes", nodes: []metapb.NodeState{active, active}, refused: true},
		{name: "too few nodes for a group that exists", nodes: []metapb.NodeState{active, active}, exists: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, 0)
			for i, state := range c.nodes {
				id, agents := uint64(i+1), []*metapb.StorageAgent{{Group: "orders"}}
				w.set(sysrecords.NodeKey(id), &metapb.NodeRecord{NodeId: id, State: state, Agents: agents})
			}
			if c.exists {
				w.set(sysrecords.KeyspaceKey("orders"), &metapb.KeyspaceRecord{KeyspaceId: 101, Name: "orders"})
			}
			req := &clusterpb.CreateKeyspaceRequest{Name: "orders"}
			if err := w.manager(false).CheckShardGroup(t.Context(), req); (err != nil) != c.refused {
				t.Errorf("%s: got error %v, want a refusal: %t", c.name, err, c.refused)
			}
		})
	}
}
