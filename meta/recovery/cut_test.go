package recovery

import (
	"fmt"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

// cutHistory returns shards by their IDs: 0 has split into 1 and 2, 2 into 3 and 4, and those have merged into 5.
func cutHistory(t *testing.T) (shards [6]*metapb.RangeDescriptor) {
	stop := func(ids ...uint32) *kvpb.ShardStop {
		return &kvpb.ShardStop{Epoch: 6, Position: &metapb.ShardPosition{}, NewShards: ids}
	}
	led := func(id int) *metapb.RangeDescriptor {
		d := desc.WithShardLeader(shards[id], &metapb.ShardLeader{Epoch: 6, ReplicaId: 3, NodeId: 3})
		d.Shard.Unsettled = false
		return d
	}
	shards[0] = parse(t, "r9 ks9 [-∞, +∞) gen 3: 1@n1 2@n2 3@n3 4@n4 5@n5 next 6")
	shards[0].Shard = &metapb.ShardSettings{Group: "g", Partition: metapb.ShardPartition_SHARD_PARTITION_KEY}
	var errs [4]error
	shards[1], shards[2], errs[0] = desc.SplitShard(led(0), []byte("h"), 10, stop(1, 2))
	shards[3], shards[4], errs[1] = desc.SplitShard(led(2), []byte("p"), 11, stop(3, 4))
	shards[4], errs[2] = desc.FreezeShard(led(3), led(4), stop())
	shards[5], errs[3] = desc.MergeShards(led(3), shards[4], stop(5))
	if errs != [4]error{} {
		t.Fatal(errs)
	}
	return shards
}

func TestPlanRevivesNoShardThatHasSplit(t *testing.T) {
	shards := cutHistory(t)
	for _, c := range []struct{ name, n1, n2, index, want string }{
		{"no trace of the split", "0", "0", "0", "g/0@n1"},
		{"one survivor has missed the split", "0", "12", "0", "g/1@n2 g/2@n2"},
		{"only the index shows the split", "", "0", "12", "g/1@n2 g/2@n2"},
		{"the index shows the left half", "", "0", "10", "g/1@n2 g/2@n2"},
		{"the index shows the right half", "", "0", "2", "g/1@n2 g/2@n2"},
		{"a survivor has only the right half", "0", "2", "", "g/1@n1 g/2@n2"},
		{"a survivor has missed two splits", "0", "34", "1", "g/1@n1 g/3@n2 g/4@n2"},
		{"the only survivor has missed two splits", "0", "", "134", "g/1@n1 g/3@n1 g/4@n1"},
		{"the second survivor has missed two splits", "", "0", "134", "g/1@n2 g/3@n2 g/4@n2"},
		{"the index lacks a shard", "1", "", "", "g/1@n1 g/2@n1"},
		{"one survivor has missed the merge", "134", "15", "", "g/1@n1 g/5@n2"},
		{"all survivors have missed the merge", "134", "", "15", "g/1@n1 g/3@n1 g/4@n1"},
		{"no survivor has data", "", "", "135", "g/1@n1 g/5@n1"},
	} {
		surveys := []*clusterpb.Survey{survey(t, 1), survey(t, 2)}
		for i, held := range []string{c.n1, c.n2} {
			for _, id := range held {
				d := shards[id-'0']
				r := &clusterpb.Replica{Descriptor_: d, ReplicaId: uint64(i + 1), LastIndex: d.Generation}
				surveys[i].Replicas = append(surveys[i].Replicas, r)
				surveys[i].Copies = append(surveys[i].Copies, &metapb.ShardCopy{
					Shard: d.Shard.Id, ReplicaId: r.ReplicaId,
					KeyspaceId: d.KeyspaceId, Start: d.Start, End: d.End, Generation: d.Generation,
				})
			}
		}
		for _, id := range c.index {
			surveys[0].Indexed = append(surveys[0].Indexed, shards[id-'0'])
		}
		plan, err := Plan(surveys, []base.NodeID{3, 4, 5})
		var steps []string
		for _, s := range plan.GetSteps() {
			d := s.Descriptor_
			steps = append(steps, fmt.Sprintf("%s@n%d", desc.ShardName(d), s.NodeId))
			if !desc.SameSpan(d, shards[d.Shard.Id]) {
				t.Errorf("%s: the span of %s has changed", c.name, desc.Format(d))
			}
		}
		if got := strings.Join(steps, " "); got != c.want && !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%s: got %q and the error %v, want %q", c.name, got, err, c.want)
		}
	}
}

// The survivor has g/4, which names its sibling. Nothing names g/1.
func TestPlanInventsShardThatNoSurvivorKnows(t *testing.T) {
	s := survey(t, 1)
	s.Indexed = []*metapb.RangeDescriptor{cutHistory(t)[4]}
	plan, err := Plan([]*clusterpb.Survey{s}, []base.NodeID{2, 3, 4, 5})
	if err != nil || len(plan.Steps) != 3 {
		t.Fatalf("got %v and the error %v, want three steps", plan, err)
	}
	if d := plan.Steps[0].Descriptor_; string(d.End) != "h" || d.Shard.Id < firstInventedShard || !desc.Partitioned(d) {
		t.Errorf("got %v, want a new shard up to h", d)
	}
}
