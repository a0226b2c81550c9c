package ranges

import (
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

// Four voters in three zones would not survive the loss of the zone that has two of them.
func TestOwnersStartWithoutFourthVoter(t *testing.T) {
	req := &clusterpb.CreateKeyspaceRequest{Name: "jobs", ShardGroup: &metapb.ShardGroup{Dataless: true}}
	var nodes []*metapb.NodeRecord
	for i, want := range []int{1, 2, 3, 3, 5, 5} {
		nodes = append(nodes, &metapb.NodeRecord{NodeId: uint64(i + 1)})
		l, err := planLayout(req, &metapb.PlacementPolicy{Replicas: 5}, nodes, nil /* down */)
		if err != nil || l.copies != want {
			t.Errorf("%d nodes: got %d voters and error %v, want %d voters", len(nodes), l.copies, err, want)
		}
	}
}
