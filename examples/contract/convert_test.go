package contract_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/client"
)

func TestConversionWaitsForOldStorage(t *testing.T) {
	d := newDatabase(t, 3, client.ShardGroupOptions{})
	old := d.storages[d.nodes[0]]
	if leader, _, _ := d.roles(); leader == d.nodes[0] {
		old = d.storages[d.nodes[1]]
	}
	old.with(func(f *faults) { f.incapable = true })
	policy := &metapb.PolicyRecord{Generation: 1, Placement: &metapb.PlacementPolicy{Replicas: 2, Witnesses: 1}}
	_, err := d.admin().SetPolicy(d.ctx, &clusterpb.SetPolicyRequest{Keyspace: group, Policy: policy})
	d.check(err)
	awaitRefusal := func() {
		d.await("a copy reports the missing feature", func() bool {
			resp, _ := d.admin().ListShards(d.ctx, &clusterpb.ListShardsRequest{Group: group, Limit: 1})
			return strings.Contains(resp.String(), "the storage lacks the feature")
		})
	}
	awaitRefusal()
	if got := d.shard(); got.Shard.Acks != metapb.ShardAcks_SHARD_ACKS_MAJORITY || len(got.Replicas) != 3 {
		t.Fatalf("got %s, want three copies with majorities", got)
	}
	d.expect("first")

	old.with(func(f *faults) { f.incapable = false })
	d.await("the shard has a witness", func() bool {
		return slices.ContainsFunc(d.shard().Replicas, func(r *metapb.Replica) bool {
			return r.Kind == metapb.ReplicaKind_REPLICA_KIND_WITNESS && r.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER
		})
	})
	d.expect("first")

	// A storage that is downgraded afterwards does not take over.
	leader, followers, _ := d.roles()
	for _, n := range followers {
		d.storages[n].with(func(f *faults) { f.incapable = true })
	}
	d.kill(leader)
	awaitRefusal()
	d.expectNoLeader()
}
