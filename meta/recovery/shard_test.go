package recovery

import (
	"slices"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

func TestPlanChoosesCopyOfShard(t *testing.T) {
	const standby, witness, observer, otherObserver = 2, 3, 4, 5
	const missedRestore = "in sync and ahead, but from before a restore"
	at := func(epoch, offset uint64) *clusterpb.Copy {
		return &clusterpb.Copy{Whole: true, Position: &metapb.ShardPosition{Epoch: epoch, Offset: offset}}
	}
	behind := at(6, 10)
	behind.Heard = at(6, 25).Position
	type copies map[uint64]*clusterpb.Copy // of the survivors; nil: the position is unknown
	for name, c := range map[string]struct {
		copies        copies
		want, reached uint64
	}{
		"a witness has the longest log":   {copies{witness: nil, observer: nil}, observer, 0},
		"the higher offset":               {copies{observer: at(6, 10), otherObserver: at(6, 11)}, otherObserver, 0},
		"the higher epoch":                {copies{observer: at(6, 90), otherObserver: at(7, 11)}, otherObserver, 0},
		"in sync, at an unknown position": {copies{standby: nil, observer: at(6, 10)}, standby, 0},
		"in sync, at an equal position":   {copies{standby: at(6, 10), observer: at(6, 10)}, standby, 0},
		"in sync, but behind":             {copies{standby: at(6, 9), observer: at(6, 10)}, observer, 0},
		"in sync, but without data":       {copies{standby: {}, observer: nil}, observer, 0},
		"another copy has heard of more":  {copies{observer: behind, otherObserver: at(6, 11)}, otherObserver, 25},
		missedRestore:                     {copies{standby: at(6, 90), observer: at(1, 10)}, observer, 0},
		"an incomplete copy is ahead": {
			copies{observer: {Position: at(6, 30).Position}, otherObserver: at(6, 11)}, otherObserver, 30,
		},
	} {
		t.Run(name, func(t *testing.T) {
			d := parse(t, "r9 ks9 [-∞, +∞) gen 3: 1@n1 2@n2 3@n3 4@n4(learner) 5@n5(learner) next 6")
			d.Shard = &metapb.ShardSettings{Acks: metapb.ShardAcks_SHARD_ACKS_IN_SYNC}
			d.ShardLeader = &metapb.ShardLeader{Epoch: 6, ReplicaId: 1, NodeId: 1}
			d.Replicas[0].Sync, d.Replicas[1].Sync = desc.InSync, desc.InSync
			d.Replicas[2].Kind, d.Replicas[3].Kind, d.Replicas[4].Kind = desc.Witness, desc.Observer, desc.Observer
			lastIndex := map[uint64]uint64{witness: 30, observer: 20}
			var surveys []*clusterpb.Survey
			var lost []base.NodeID
			for _, r := range d.Replicas {
				held, survives := c.copies[r.NodeId]
				if !survives {
					lost = append(lost, base.NodeID(r.NodeId))
					continue
				}
				d := desc.Clone(d)
				if name == missedRestore && r.NodeId == observer {
					d.Shard.Lineage = &metapb.ShardLineage{Id: 1}
				}
				s := survey(t, r.NodeId)
				s.Replicas = append(s.Replicas, &clusterpb.Replica{
					Descriptor_: d, ReplicaId: r.ReplicaId, LastIndex: lastIndex[r.NodeId], Copy: held,
				})
				surveys = append(surveys, s)
			}
			plan, err := Plan(surveys, lost)
			if err != nil {
				t.Fatal(err)
			}
			step := plan.Steps[0]
			if step.NodeId != c.want || step.Reached.GetOffset() != c.reached || len(step.Candidates) != len(c.copies) {
				t.Errorf("got %v; want n%d, a loss up to %d, and all candidates", step, c.want, c.reached)
			}
			if next := step.Descriptor_; !desc.CanLead(next, next.Replicas[0]) {
				t.Errorf("the copy in %s cannot lead", desc.Format(next))
			}
		})
	}
}

// n2 is ahead in the former data, but only n3 has the new data. Neither has seen the switch.
func TestPlanContinuesWithNewDataOfReplacement(t *testing.T) {
	for name, c := range map[string]struct {
		mark, indexed metapb.ReplacementState
		completed     uint64 // by n3
		wantNode      uint64
		want          metapb.ReplacementState
		wantDoubt     bool
	}{
		"the end is unknown":        {desc.Stopped, desc.Stopped, 7, 3, desc.Switched, true},
		"the index has the switch":  {desc.Stopped, desc.Switched, 7, 3, desc.Switched, false},
		"the index has the discard": {desc.Stopped, desc.Discarded, 7, 2, desc.Discarded, false},
		"data of another attempt":   {desc.Stopped, desc.Stopped, 6, 2, desc.Discarded, true},
		"nothing is complete":       {desc.Preparing, desc.Preparing, 0, 2, desc.Discarded, true},
	} {
		d := parse(t, "r9 ks9 [-∞, +∞) gen 3: 1@n1 2@n2 3@n3 4@n4 5@n5 next 6")
		d.Shard = &metapb.ShardSettings{Replacement: &metapb.ReplacementMark{Id: 7, State: c.mark}}
		d.ShardLeader = &metapb.ShardLeader{Epoch: 6, ReplicaId: 1, NodeId: 1}
		indexed := desc.WithMark(d, &metapb.ReplacementMark{Id: 7, State: c.indexed})
		if c.indexed == desc.Switched {
			lineage := &metapb.ShardLineage{Id: 7, FirstEpoch: 7, Prepared: []uint64{1, 3, 4}}
			indexed = desc.Switch(d, lineage, d.Replicas[0], 60)
		}
		surveys := []*clusterpb.Survey{survey(t, 2), survey(t, 3)}
		for _, s := range surveys {
			held := &clusterpb.Copy{Whole: true, Position: &metapb.ShardPosition{Epoch: 6, Offset: 100 - s.NodeId}}
			r := &clusterpb.Replica{Descriptor_: d, ReplicaId: s.NodeId, Copy: held}
			if s.NodeId == 3 {
				r.Completed = &metapb.CompletedReplacement{Id: c.completed, History: 60}
			}
			s.Replicas, s.Indexed = append(s.Replicas, r), append(s.Indexed, indexed)
		}
		plan, err := Plan(surveys, []base.NodeID{1, 4, 5})
		if err != nil {
			t.Fatal(err)
		}
		step := plan.Steps[0]
		next := step.Descriptor_
		installs := slices.Contains(next.Shard.Lineage.GetPrepared(), next.Replicas[0].ReplicaId) &&
			next.ShardLeader.History == 60
		if step.NodeId != c.wantNode || step.InDoubt != c.wantDoubt || next.Shard.Replacement.State != c.want ||
			installs != (c.want == desc.Switched) {
			t.Errorf("%s: got %v, want %+v", name, step, c)
		}
	}
}

// The index was lost too, or had not listed the shards yet.
func TestPlanCreatesShardsThatNoSurvivorKnows(t *testing.T) {
	const byHash = metapb.ShardPartition_SHARD_PARTITION_HASH
	for name, c := range map[string]struct {
		partition metapb.ShardPartition
		survives  bool // n1 has a replica of the first shard
		wantEmpty []uint32
	}{
		"a whole group":             {wantEmpty: []uint32{0, 1, 2}},
		"a whole partitioned group": {partition: byHash, wantEmpty: []uint32{0, 1, 2}},
		"a part of a group":         {survives: true, wantEmpty: []uint32{1, 2}},
	} {
		rec := &metapb.KeyspaceRecord{
			Name:       "orders",
			KeyspaceId: 9,
			State:      metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE,
			First:      parse(t, "r20 ks9 [-∞, +∞) gen 1: 1@n1 next 2"),
			ShardGroup: &metapb.ShardGroup{Shards: 3, Nodes: []uint64{1, 2, 3}, Partition: c.partition},
		}
		s := survey(t, 1)
		s.Keyspaces = []*metapb.KeyspaceRecord{rec, rec} // the second one is in the log
		if c.survives {
			s.Replicas = append(s.Replicas, &clusterpb.Replica{Descriptor_: reshard.InitialShard(rec, 0), ReplicaId: 1})
		}
		plan, err := Plan([]*clusterpb.Survey{s}, []base.NodeID{2, 3})
		var empty []uint32
		for _, step := range plan.GetSteps() {
			if step.Source == nil {
				empty = append(empty, desc.ShardNumber(step.Descriptor_))
			}
		}
		if err != nil || !slices.Equal(empty, c.wantEmpty) {
			t.Errorf("%s: got the empty shards %v and the error %v, want %v", name, empty, err, c.wantEmpty)
		}
	}
}
