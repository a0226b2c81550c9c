package policy

import (
	"cmp"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
)

func TestSplitKeysNeedPartitionedGroup(t *testing.T) {
	hashed := &metapb.ShardGroup{Partition: metapb.ShardPartition_SHARD_PARTITION_HASH}
	for _, key := range []string{"split_size=8GiB", "split_load=off", "merge=on", "merge_after=25h", "max_shards=9"} {
		p := &metapb.PolicyRecord{KeyspaceId: 100, ShardGroup: "orders"}
		if err := cmp.Or(Set(p, key), Check(p), CheckGroup(p.Placement, hashed)); err != nil {
			t.Errorf("%s: got %v, want no error", key, err)
		}
		if err := CheckGroup(p.Placement, &metapb.ShardGroup{}); err == nil || !strings.Contains(err.Error(), "split") {
			t.Errorf("%s in a modulo group: got %v, want a refusal", key, err)
		}
		if _, err := WithShard(p, &metapb.ShardPolicy{Placement: p.Placement}); err == nil {
			t.Errorf("%s for one shard: got no error, want a refusal", key)
		}
	}
}

func TestRangeLimitsAreInherited(t *testing.T) {
	defaults := RangeLimits{BySize: true, Bytes: 64 << 20, Load: 2500}
	for _, c := range []struct {
		cluster, keyspace string
		want              RangeLimits
	}{
		{"", "", defaults},
		{"split_size=1MiB split_load=off", "", RangeLimits{BySize: true, Bytes: 1 << 20}},
		{"split_size=1MiB split_load=off", "split_size=off split_load=40", RangeLimits{Bytes: 64 << 20, Load: 40}},
	} {
		own := record(t, strings.Fields(c.keyspace)...)
		own.KeyspaceId = 100
		all := []*metapb.PolicyRecord{record(t, strings.Fields(c.cluster)...), own}
		if err := cmp.Or(Check(all[0]), Check(own), CheckGroup(own.Placement, nil /* group */)); err != nil {
			t.Fatal(err)
		}
		if got := RangeLimitsOf(all, 100); got != c.want {
			t.Errorf("cluster %q, keyspace %q: got %+v, want %+v", c.cluster, c.keyspace, got, c.want)
		}
	}
}
