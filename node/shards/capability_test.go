package shards

import (
	"fmt"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/shard"
)

func TestOnlyPartitionedShardsNeedSplitter(t *testing.T) {
	c := &copyState{group: &localGroup{Group: Group{Storage: struct{ shard.Storage }{}}}}
	d := &metapb.RangeDescriptor{Shard: &metapb.ShardSettings{}}
	if err := c.checkCapabilities(d); err != nil {
		t.Errorf("modulo: got %v, want no error", err)
	}
	d.Shard.Partition = metapb.ShardPartition_SHARD_PARTITION_HASH
	if err := c.checkCapabilities(d); !strings.Contains(fmt.Sprint(err), "does not implement shard.Splitter") {
		t.Errorf("hash: got %v, want a refusal that names the interface", err)
	}
}
