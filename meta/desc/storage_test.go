package desc_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

func TestStorageThatCannotSplitRefusesPartitions(t *testing.T) {
	g := &metapb.ShardGroup{Partition: metapb.ShardPartition_SHARD_PARTITION_KEY}
	for _, splits := range []bool{false, true} {
		s := &metapb.StorageDescription{Name: "db", Modes: []string{desc.ModeMajority.String()}, Splits: splits}
		if err := desc.CheckStorage(s, g, 0 /* witnesses */); (err == nil) != splits {
			t.Errorf("with Splits = %t, got the error %v", splits, err)
		}
	}
}
