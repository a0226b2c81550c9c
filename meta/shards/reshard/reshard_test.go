package reshard_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

// TestStories takes the leader n1, which has opened epoch 7 at the position 6:10, through the dialogues in testdata.
//
//	stop acks=A [merge] [automatic] [dataless]    the copies prepare, and the leader stops; the input lists the
//	     [refuses=N] [down=N] [lent=MS]           replicas, and defaults to three copies
//	yielded n=(N,…) [epoch=N] [offset=N] [error]  Yield returns, by default 7:20
//	wait ms=N
func TestStories(t *testing.T) {
	datadriven.Walk(t, "testdata/protocol", func(t *testing.T, path string) {
		datadriven.RunTest(t, path, new(story).do)
	})
}

type story struct {
	stop           *reshard.Stop
	now, lentUntil base.Instant
}

func number(t *testing.T, cmd *datadriven.TestData, key string, n uint64) uint64 {
	cmd.MaybeScanArgs(t, key, &n)
	return n
}

func (s *story) do(t *testing.T, cmd *datadriven.TestData) string {
	switch cmd.Cmd {
	case "stop":
		if err := s.start(t, cmd); err != nil {
			return "cancel: " + err.Error()
		}
	case "yielded":
		var nodes []int
		cmd.ScanArgs(t, "n", &nodes)
		at := leadership.Position{Epoch: number(t, cmd, "epoch", 7), Offset: number(t, cmd, "offset", 20)}
		for _, n := range nodes {
			if cmd.HasArg("error") {
				s.stop.OnFailed(base.NodeID(n), "disk full")
			} else {
				s.stop.OnYielded(base.NodeID(n), at)
			}
		}
	case "wait":
		s.now = s.now.Add(time.Duration(number(t, cmd, "ms", 0)) * time.Millisecond)
	default:
		t.Fatalf("unknown command %q", cmd.Cmd)
	}
	switch at, again, err := s.stop.Next(s.now, s.lentUntil); {
	case err != nil:
		return "cancel: " + err.Error()
	case at != nil:
		return fmt.Sprintf("propose at %d:%d", at.Epoch, at.Offset)
	default:
		return fmt.Sprintf("wait %s for %v", again.Sub(s.now), s.stop.Targets())
	}
}

func (s *story) start(t *testing.T, cmd *datadriven.TestData) error {
	replicas, acks := cmd.Input, ""
	cmd.ScanArgs(t, "acks", &acks)
	if replicas == "" {
		replicas = "out out out"
	}
	d := desctest.InSyncShard(replicas, 7)
	d.Shard.Acks = metapb.ShardAcks(metapb.ShardAcks_value["SHARD_ACKS_"+strings.ToUpper(acks)])
	d.Shard.Dataless, d.ShardLeader.Position = cmd.HasArg("dataless"), &metapb.ShardPosition{Epoch: 6, Offset: 10}
	r := reshard.Request{Sources: []*metapb.RangeDescriptor{d}, Automatic: cmd.HasArg("automatic")}
	if cmd.HasArg("merge") {
		r.Sources = append(r.Sources, d)
	}
	var prepared reshard.Prepared
	for _, replica := range d.Replicas {
		n := replica.NodeId
		result := reshard.Preparation{Node: base.NodeID(n), Unreachable: n == number(t, cmd, "down", 0)}
		if n == number(t, cmd, "refuses", 0) {
			result.Refusal = "disk full"
		}
		if err := prepared.Add(d, result); err != nil {
			return err
		}
	}
	absent := reshard.Absences{}
	prepared.Exclude(d, absent)
	s.lentUntil = s.now.Add(time.Duration(number(t, cmd, "lent", 0)) * time.Millisecond)
	s.stop = reshard.NewStop(r, d, absent, s.now)
	return nil
}

func TestOperatorHalvesEmptySpanUntilOneHashIsLeft(t *testing.T) {
	for _, keepsLeft := range []bool{true, false} {
		d := desctest.InSyncShard("out", 7)
		d.Shard.Partition = metapb.ShardPartition_SHARD_PARTITION_HASH
		r, splits := reshard.Request{Sources: []*metapb.RangeDescriptor{d}}, 0
		for key, err := r.ChooseKey(nil); err == nil && splits <= 64; key, err = r.ChooseKey(nil) {
			splits++
			if keepsLeft {
				d.End = key
			} else {
				d.Start = key
			}
		}
		if splits != 64 {
			t.Errorf("got %d splits, which end at [%x, %x), want 64", splits, d.Start, d.End)
		}
	}
}

// The attempt splits shard 3 into 4 and 5, during epoch 7.
func TestOutcome(t *testing.T) {
	const byKey = metapb.ShardPartition_SHARD_PARTITION_KEY
	shard := func(id, parent uint32, epoch uint64) *metapb.RangeDescriptor {
		origin := &metapb.ShardCut{From: []*metapb.ShardPart{{Id: parent}}}
		return &metapb.RangeDescriptor{
			Shard:       &metapb.ShardSettings{Partition: byKey, Id: id, Origin: origin},
			ShardLeader: &metapb.ShardLeader{Epoch: epoch},
		}
	}
	unsettled := shard(5, 3, 7)
	unsettled.Shard.Unsettled = true
	cut := &metapb.ShardCut{From: []*metapb.ShardPart{{Id: 3}}, To: []*metapb.ShardPart{{Id: 4}, {Id: 5}}}
	for name, test := range map[string]struct {
		left, right *metapb.RangeDescriptor
		known, want clusterpb.ReshardState
	}{
		"same epoch":               {shard(3, 0, 7), shard(3, 0, 7), reshard.Running, reshard.Running},
		"later epoch":              {shard(3, 0, 8), shard(3, 0, 8), reshard.Running, reshard.Cancelled},
		"other split":              {shard(6, 3, 8), shard(7, 3, 8), reshard.Running, reshard.Cancelled},
		"commit between the reads": {shard(3, 0, 7), shard(5, 3, 8), reshard.Running, reshard.Committed},
		"unsettled":                {shard(4, 3, 8), unsettled, reshard.Running, reshard.Committed},
		"settled":                  {shard(4, 3, 8), shard(5, 3, 8), reshard.Running, reshard.Done},
		"split again":              {shard(6, 4, 9), shard(8, 5, 9), reshard.Running, reshard.Done},
		"long after the commit":    {shard(20, 10, 9), shard(21, 10, 9), reshard.Committed, reshard.Done},
		"long after the start":     {shard(20, 10, 9), shard(21, 10, 9), reshard.Running, 0},
	} {
		attempt := &clusterpb.Reshard{Cut: cut, Shard: 3, Epoch: 7, State: test.known}
		got, text, err := reshard.Outcome(attempt, []*metapb.RangeDescriptor{test.left, test.right})
		if got != test.want || (err != nil) != (test.want == 0) {
			t.Errorf("%s: got %s, %q, %v; want %s", name, got, text, err, test.want)
		}
	}
}

// The shard that moves takes on the replicas of the other one, so it would lose a copy.
func TestMergeWaitsForRepairAndConversion(t *testing.T) {
	newShard := func(id uint64, start, end string) *metapb.RangeDescriptor {
		d := desctest.InSyncShard("in-sync in-sync in-sync", 7)
		d.RangeId, d.Start, d.End = id, []byte(start), []byte(end)
		d.Shard.Partition = metapb.ShardPartition_SHARD_PARTITION_KEY
		return d
	}
	for want, change := range map[string]func(*metapb.RangeDescriptor){
		"<nil>":     func(d *metapb.RangeDescriptor) { d.Replicas[2].NodeId = 4 },
		"copies":    func(d *metapb.RangeDescriptor) { d.Replicas = d.Replicas[:2] },
		"witnesses": func(d *metapb.RangeDescriptor) { d.Replicas[2].Kind = metapb.ReplicaKind_REPLICA_KIND_WITNESS },
		"converted": func(d *metapb.RangeDescriptor) { d.Shard.Acks = metapb.ShardAcks_SHARD_ACKS_MAJORITY },
	} {
		r := reshard.Request{Sources: []*metapb.RangeDescriptor{newShard(1, "", "m"), newShard(2, "m", "")}}
		change(r.Sources[0])
		if !strings.Contains(fmt.Sprint(r.Check()), want) {
			t.Errorf("got %v, want %q", r.Check(), want)
		}
	}
}
