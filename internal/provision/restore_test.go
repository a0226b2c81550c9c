package provision

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

const (
	running   = metapb.OperationState_OPERATION_STATE_RUNNING
	succeeded = metapb.OperationState_OPERATION_STATE_DONE
	failed    = metapb.OperationState_OPERATION_STATE_FAILED
)

var toLatest, toTime = &Restore{}, &Restore{Time: time.Unix(1, 0)}

type operations = []*metapb.Operation

func restoreOf(id uint64, shard uint32, r *Restore, state metapb.OperationState) *metapb.Operation {
	replacement := &metapb.Replacement{Shard: shard, Options: r.options()}
	return &metapb.Operation{OpId: id, State: state, Replacement: replacement}
}

func TestRestoreContinuesAfterTheMarkedShard(t *testing.T) {
	const marked = 7
	for name, c := range map[string]struct {
		ops  operations
		want string
	}{
		"nothing has started": {nil, "0 restored, waits for 0"},
		"it has succeeded":    {operations{restoreOf(7, 2, toLatest, succeeded)}, "3 restored, waits for 0"},
		"it has failed":       {operations{restoreOf(7, 2, toLatest, failed)}, "2 restored, waits for 0"},
		"it runs":             {operations{restoreOf(7, 2, toLatest, running)}, "2 restored, waits for 7"},
		"it had another time": {operations{restoreOf(7, 2, toTime, succeeded)}, "0 restored, waits for 0"},
		"it is not marked":    {operations{restoreOf(6, 2, toLatest, succeeded)}, "0 restored, waits for 0"},
		"the next one runs": {
			operations{restoreOf(8, 3, toLatest, running), restoreOf(7, 2, toLatest, succeeded)},
			"3 restored, waits for 8",
		},
		"another request runs": {operations{restoreOf(8, 0, toTime, running)}, "in another way"},
		"a later shard runs":   {operations{restoreOf(8, 5, toLatest, running)}, "in another way"},
	} {
		restored, op, err := progressOf(Database{Restore: toLatest}, c.ops, marked)
		got := fmt.Sprintf("%d restored, waits for %d", restored, op.GetOpId())
		if err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, c.want) {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func TestAllShardsMustComeFromTheRestore(t *testing.T) {
	replaced := &metapb.ShardLineage{}
	last := restoreOf(9, 1, toLatest, succeeded)
	for name, c := range map[string]struct {
		lineage *metapb.ShardLineage // of shard 0
		ops     operations
		want    bool
	}{
		"both are known":         {replaced, operations{restoreOf(8, 0, toLatest, succeeded), last}, true},
		"the first is forgotten": {replaced, operations{last}, true},
		"the first is not done":  {nil, operations{last}, false},
		"the first has another":  {replaced, operations{restoreOf(10, 0, toTime, succeeded), last}, false},
		"both are forgotten":     {replaced, nil, false},
	} {
		var shards []*clusterpb.ShardStatus
		for id, lineage := range []*metapb.ShardLineage{c.lineage, replaced} {
			d := &metapb.RangeDescriptor{Shard: &metapb.ShardSettings{Lineage: lineage}}
			shards = append(shards, &clusterpb.ShardStatus{Shard: uint32(id), Descriptor_: d})
		}
		if got := comesFrom(shards, c.ops, *toLatest); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}
