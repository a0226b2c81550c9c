package policy

import (
	"cmp"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
)

func TestSplitKeysNeedPartitionedGroup(t *testing.T) {
	owners := &metapb.ShardGroup{Partition: metapb.ShardPartition_SHARD_PARTITION_HASH, Dataless: true}
	for _, key := range []string{"split_size=8GiB", "split_load=off", "merge=on", "merge_after=25h", "max_shards=9"} {
		p := &metapb.PolicyRecord{KeyspaceId: 100, ShardGroup: "orders"}
		if err := cmp.Or(Set(p, key), Check(p), CheckGroup(p.Placement, owners)); err != nil {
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
