package contract_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/shard"
)

// declareOnlyAsync lets a storage declare itself like a cache.
func declareOnlyAsync(f *faults) {
	f.declared = shard.Description{Name: "cache", Acks: []shard.Acks{shard.AcksAsync}}
}

func TestGroupGetsDefaultsOfItsStorage(t *testing.T) {
	d := startDatabase(t, 3)
	for _, f := range d.storages {
		f.with(declareOnlyAsync)
	}
	create := func(storage string, g *metapb.ShardGroup) (*metapb.ShardGroup, error) {
		g.Shards = 1
		req := &clusterpb.CreateKeyspaceRequest{Name: group, Storage: storage, ShardGroup: g}
		resp, err := d.admin().CreateKeyspace(d.ctx, req)
		return resp.GetKeyspace().GetShardGroup(), err
	}
	for _, c := range []struct {
		storage string
		group   *metapb.ShardGroup
		want    string
	}{
		{"", &metapb.ShardGroup{}, "does not support the mode majority"},
		{"cache", &metapb.ShardGroup{Acks: metapb.ShardAcks_SHARD_ACKS_MAJORITY}, "does not support the mode majority"},
		{"cache", &metapb.ShardGroup{Acks: metapb.ShardAcks_SHARD_ACKS_IN_SYNC}, "which witnesses need"},
		{"cache", &metapb.ShardGroup{Upstream: "primary:1"}, "cannot follow"},
		{"postgres", &metapb.ShardGroup{}, "the storage is cache, not postgres"},
	} {
		if _, err := create(c.storage, c.group); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("storage %q with %v: got %v, want %q", c.storage, c.group, err, c.want)
		}
	}
	if g, err := create("cache", &metapb.ShardGroup{}); g.GetAcks() != metapb.ShardAcks_SHARD_ACKS_ASYNC {
		t.Fatalf("got %v and error %v, want an asynchronous group", g, err)
	}
	d.expect("")
}

func TestStorageThatCannotKeepTheModeIsRefusedLater(t *testing.T) {
	d := newDatabase(t, 4, client.ShardGroupOptions{})
	leader, followers, spares := d.roles()
	d.storages[spares[0]].with(declareOnlyAsync)
	policy := &metapb.PolicyRecord{Generation: 1, Placement: &metapb.PlacementPolicy{Replicas: 2, Witnesses: 1}}
	_, err := d.admin().SetPolicy(d.ctx, &clusterpb.SetPolicyRequest{Keyspace: group, Policy: policy})
	if err == nil || !strings.Contains(err.Error(), "which witnesses need") {
		t.Errorf("adding a witness: got %v, want a refusal", err)
	}
	d.move(leader, followers[0], spares[0])
	d.awaitEvent(clusterpb.Kind_KIND_REFUSED, "does not support the mode majority")
	if d.storages[spares[0]].with(nil).latest.Epoch != 0 {
		t.Error("the storage was told to run a copy")
	}
}

func TestLeaderKnowsThatItHandsOver(t *testing.T) {
	d := newDatabase(t, 3, client.ShardGroupOptions{})
	leader, followers, _ := d.roles()
	led := d.storages[leader].with(nil).latest
	if led.Server.HandingOver() {
		t.Error("a leader that serves is handing over")
	}
	var knew atomic.Bool
	d.storages[leader].with(func(f *faults) {
		f.before = func(_ context.Context, call string) error {
			if call == "Yield" {
				knew.Store(led.Server.HandingOver() && !led.HasLease())
			}
			return nil
		}
	})
	d.transfer(followers[0])
	if !knew.Load() {
		t.Error("when Yield arrived, the copy had its lease, or did not know why the lease had ended")
	}
}

func (d *database) transfer(to *node) {
	d.t.Helper()
	_, err := d.admin().TransferRange(d.ctx, &clusterpb.TransferRangeRequest{RangeId: d.shard().RangeId, ToNode: to.id})
	d.check(err)
}
