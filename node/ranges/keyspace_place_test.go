package ranges

import (
	"context"
	"slices"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

// firstRanges returns the descriptors with which a keyspace would start.
func firstRanges(
	t *testing.T, req *clusterpb.CreateKeyspaceRequest, up, down []*metapb.NodeRecord,
) (all []*metapb.RangeDescriptor) {
	t.Helper()
	k := newFakeCluster().keyspaces(0)
	k.cfg.Nodes = func(context.Context) (_, _ []*metapb.NodeRecord) { return up, down }
	rec, err := k.newRecord(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	for len(all) < rangeCount(rec.KeyspaceRecord) {
		all = append(all, initialRanges(rec.KeyspaceRecord, len(all))...)
	}
	return all
}

func TestNewKeyspacesSurviveTheLossOfAZone(t *testing.T) {
	const byHash = metapb.ShardPartition_SHARD_PARTITION_HASH
	five := &metapb.PlacementPolicy{Replicas: 5}
	for name, req := range map[string]*clusterpb.CreateKeyspaceRequest{
		"group":             {ShardGroup: &metapb.ShardGroup{Shards: 256}},
		"large group":       {ShardGroup: &metapb.ShardGroup{Shards: 2400}},
		"five replicas":     {ShardGroup: &metapb.ShardGroup{Shards: 256}, Placement: five},
		"partitioned group": {ShardGroup: &metapb.ShardGroup{Shards: 64, Partition: byHash}},
		"owners":            {ShardGroup: &metapb.ShardGroup{Shards: 64, Dataless: true}},
		"keyspace":          {Placement: five},
	} {
		for _, zones := range []string{
			"a a a b b b c c c", "a a a a a b b c c", "a a a a b b b b c c c c d d d d e e",
		} {
			req.Name = "orders"
			nodes, exposed := parseNodes(zones), 0
			ranges := firstRanges(t, req, nodes, nil /* down */)
			for _, d := range ranges {
				voters, most := map[string]int{}, 0
				for _, r := range d.Replicas {
					zone := nodes[r.NodeId-1].Locality[0].Value
					voters[zone]++
					most = max(most, voters[zone])
				}
				if 2*most >= len(d.Replicas) {
					exposed++
				}
			}
			if exposed > 0 {
				t.Errorf("%s in the zones %s: %d of %d ranges depend on one zone", name, zones, exposed, len(ranges))
			}
		}
	}
}

func TestNewKeyspacesMeetTheirConstraints(t *testing.T) {
	const required = metapb.ConstraintKind_CONSTRAINT_KIND_REQUIRED
	nodes := parseNodes("a a b b c c d d")
	for _, replicas := range []uint32{0, 2} { // 0 stands for all replicas
		for _, group := range []*metapb.ShardGroup{nil, {Shards: 16}} {
			ranges := firstRanges(t, &clusterpb.CreateKeyspaceRequest{
				Name:       "orders",
				ShardGroup: group,
				Placement: &metapb.PlacementPolicy{
					Replicas:    2 + replicas/2,
					Constraints: []*metapb.Constraint{{Kind: required, Key: "zone", Value: "d", Replicas: replicas}},
				},
			}, nodes, nil /* down */)
			for _, d := range ranges {
				isElsewhere := func(r *metapb.Replica) bool { return r.NodeId < 7 }
				if len(slices.DeleteFunc(slices.Clone(d.Replicas), isElsewhere)) != 2 {
					t.Errorf("+zone=d:%d, group %v: got %v, want replicas on n7 and n8", replicas, group, d.Replicas)
					break
				}
			}
		}
	}
}

func TestNewGroupFollowsTheSizesOfTheDisks(t *testing.T) {
	nodes := parseNodes("a a b b c c")
	for _, n := range nodes {
		n.DiskBytes = 1 << 40
	}
	nodes[0].DiskBytes *= 2
	req := &clusterpb.CreateKeyspaceRequest{Name: "orders", ShardGroup: &metapb.ShardGroup{Shards: 120}}
	held := make([]int, len(nodes))
	for _, d := range firstRanges(t, req, nodes, nil /* down */) {
		for _, r := range d.Replicas {
			held[r.NodeId-1]++
		}
	}
	if want := []int{80, 40, 60, 60, 60, 60}; !slices.Equal(held, want) {
		t.Errorf("copies by node: got %v, want %v", held, want)
	}
}
