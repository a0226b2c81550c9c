package cluster

import (
	"fmt"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/linearizability/splitprobe"
	"github.com/cairndb/cairn/shard"
)

const noError = "<nil>"

func TestCheckScanFindsMissingRepeatedAndStaleKeys(t *testing.T) {
	written := map[string]shard.Position{"a": {Offset: 5}, "b": {Offset: 5}}
	for scan, want := range map[string]string{
		"a5 b6":    noError,
		"a5 b4":    noError, // a failover has discarded the write of b
		"a4 b5":    `"a" from offset 4`,
		"a5":       `"b" 0 times`,
		"a5 a5 b5": `"a" 2 times`,
		"a5 b5 c5": "never written",
	} {
		var items []*kvpb.Item
		for item := range strings.FieldsSeq(scan) {
			items = append(items, &kvpb.Item{Key: []byte(item[:1]), Modified: uint64(item[1] - '0')})
		}
		got := checkScan(items, written, func(key string) bool { return key == "b" })
		if !strings.Contains(fmt.Sprint(got), want) {
			t.Errorf("%s: got %v, want %s", scan, got, want)
		}
	}
}

func TestCheckShardsFindsEachFlaw(t *testing.T) {
	var shards []*metapb.RangeDescriptor
	var routes []goclient.ShardRoute
	var copies string
	const partition = metapb.ShardPartition_SHARD_PARTITION_KEY
	for _, c := range []struct {
		flaw func()
		want string
	}{
		{func() {}, noError},
		{func() { shards = nil }, "no shards"},
		{func() { shards = shards[:1] }, "do not tile"},
		{func() { shards[1].Start = []byte("n") }, "do not tile"},
		{func() { shards[1].Start = []byte("l") }, "do not tile"},
		{func() { shards[1].Shard.Unsettled = true }, "not settled"},
		{func() { shards[1].ShardLeader.Epoch++ }, "no storage leads"},
		{func() { routes[1].ID = 0 }, "map differs"},
		{func() { copies = "[0 1 2]" }, "still has a copy of shard 0"},
	} {
		j := splitprobe.NewJournal()
		routes = []goclient.ShardRoute{{ID: 1, Span: shard.Span{End: "m"}}, {ID: 2, Span: shard.Span{Start: "m"}}}
		shards, copies = nil, "[1 2]"
		for _, r := range routes {
			shards = append(shards, &metapb.RangeDescriptor{
				Start:       []byte(r.Span.Start),
				End:         []byte(r.Span.End),
				Replicas:    []*metapb.Replica{{NodeId: 1}},
				Shard:       &metapb.ShardSettings{Partition: partition, Id: uint32(r.ID)},
				ShardLeader: &metapb.ShardLeader{NodeId: 1, Epoch: 7},
			})
			j.Read("a", splitprobe.Record{Kind: splitprobe.FirstHeld, Shard: r.ID, Epoch: 7, At: 1}.String())
		}
		c.flaw()
		j.Read("a", splitprobe.Record{Kind: splitprobe.Copies, Text: copies}.String())
		got := checkShards(shards, routes, map[uint64]string{1: "a"}, j)
		if !strings.Contains(fmt.Sprint(got), c.want) {
			t.Errorf("got %v, want %s", got, c.want)
		}
	}
}

func TestRunsWithoutCutsFail(t *testing.T) {
	for counts, passes := range map[CutCounts]bool{
		{Runs: 1, Splits: 1, Merges: 1}: true,
		{Runs: 1, Splits: 1}:            false,
		{Runs: 1, Merges: 1}:            false,
		{Runs: manyRuns, Splits: 1, Merges: 1, AutomaticSplits: 1, Hits: 1}: false,
	} {
		if err := (CutTotals{"async": counts}).Check(true /* drawn */); (err == nil) != passes {
			t.Errorf("%+v: got %v, want success: %t", counts, err, passes)
		}
	}
}
