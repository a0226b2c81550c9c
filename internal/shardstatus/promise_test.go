package shardstatus

import (
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
)

func TestKeyspacesWithTheSameTroubleShareAnEntry(t *testing.T) {
	lacking := func(name string, working uint32) *clusterpb.Promise {
		return &clusterpb.Promise{
			Keyspace:      name,
			Shards:        1,
			CopiesWanted:  5,
			CopiesWorking: working,
			Promised:      "zone",
			LackingCopies: &clusterpb.ShardSet{Count: 1},
		}
	}
	texts := DescribePromises([]*clusterpb.Promise{lacking("root", 4), lacking("meta", 3), lacking("sys", 4)})
	const want = "root, sys: PROMISE NOT KEPT: 2 ranges, 4 of 5 replicas working at worst; " +
		"should survive the loss of any zone"
	if len(texts) != 2 || texts[0].Summary != want {
		t.Errorf("got %v, want two entries, of which the first is %q", texts, want)
	}
}
