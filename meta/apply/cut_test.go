package apply_test

import (
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/raftgroup"
)

// ledShard is the range of a partitioned shard, with the commands that its leader would propose.
type ledShard struct {
	*replica
	t    *testing.T
	term uint64
}

func newLedShard(t *testing.T) *ledShard {
	d := desctest.First(100, base.KeyspaceID(100).AsManaged())
	d.Shard = &metapb.ShardSettings{Group: "orders", Partition: metapb.ShardPartition_SHARD_PARTITION_KEY}
	s := &ledShard{replica: bootstrap(t, engine.NewMem(), 1, d), t: t}
	s.lead(50)
	return s
}

func (s *ledShard) desc() *metapb.RangeDescriptor { return s.machine.Descriptor() }

// propose applies a command, and returns its refusal.
func (s *ledShard) propose(cmd *kvpb.Command) error {
	e := entry(s.t, s.machine.AppliedIndex()+1, raftgroup.ProposalID{Node: 1, Seq: 1}, cmd, nil)
	e.Term = new(s.term)
	must(s.t, s.apply(s.t, false, e))
	return s.out.Outcomes[0].Err
}

func (s *ledShard) change(c *kvpb.ChangeShard) {
	must(s.t, s.propose(&kvpb.Command{Body: &kvpb.Command_ChangeShard{ChangeShard: c}}))
}

func (s *ledShard) elect(term uint64) {
	s.term = term
	s.change(&kvpb.ChangeShard{}) // like the empty entry of a new leader
}

// lead opens the epoch of a term, settles the shard, and returns the epoch.
func (s *ledShard) lead(term uint64) uint64 {
	s.elect(term)
	must(s.t, s.propose(s.open()))
	s.change(&kvpb.ChangeShard{SettleEpoch: s.desc().ShardLeader.Epoch})
	return s.desc().ShardLeader.Epoch
}

func (s *ledShard) open() *kvpb.Command {
	return &kvpb.Command{Body: &kvpb.Command_SetShardLeader{SetShardLeader: &kvpb.SetShardLeader{
		ExpectedGeneration: s.desc().Generation,
		Leader:             &metapb.ShardLeader{Epoch: leadership.Epoch(s.desc(), s.term), ReplicaId: 1, NodeId: 1},
	}}}
}

func (s *ledShard) stop(offset uint64, ids ...uint32) *kvpb.ShardStop {
	epoch := s.desc().ShardLeader.Epoch
	return &kvpb.ShardStop{Epoch: epoch, Position: &metapb.ShardPosition{Epoch: epoch, Offset: offset}, NewShards: ids}
}

func (s *ledShard) split(key string, ids ...uint32) *kvpb.Command {
	cmd, err := apply.Split(s.desc(), []byte(key), 101)
	must(s.t, err)
	cmd.GetSplit().Stop = s.stop(7, ids...)
	return cmd
}

func TestEpochsGrowAcrossCuts(t *testing.T) {
	left := newLedShard(t)
	must(t, left.propose(left.split("m", 1, 2)))
	right := &ledShard{replica: &replica{eng: left.eng, node: 1}, t: t}
	right.load(t, 101)
	if l, r := left.lead(50), right.lead(apply.InitialTerm+1); l <= 50 || r <= 50 {
		t.Fatalf("got the epochs %d and %d after a split at epoch 50", l, r)
	}
	highest := right.lead(900)
	must(t, right.propose(&kvpb.Command{Body: &kvpb.Command_Freeze{Freeze: &kvpb.Freeze{
		ExpectedGeneration: right.desc().Generation, Left: left.desc(), Stop: right.stop(8),
	}}}))
	frozen := right.out.Outcomes[0].Response.(*kvpb.FreezeResponse).Right
	right.term++
	if right.propose(right.open()) == nil {
		t.Error("a frozen shard has opened an epoch")
	}
	must(t, left.propose(&kvpb.Command{Body: &kvpb.Command_Merge{Merge: &kvpb.Merge{
		ExpectedGeneration: left.desc().Generation, Right: frozen, Stop: left.stop(20, 3),
	}}}))
	if start := left.desc().Shard.Origin.To[0].Position; start.Epoch != highest || start.Offset != 20 {
		t.Errorf("the merged log starts at %v, want epoch %d and offset 20", start, highest)
	}
	if got := left.lead(50); got <= highest {
		t.Errorf("got epoch %d after a merge with a shard at epoch %d", got, highest)
	}
}

func TestLateOrEarlySplitOfShardIsRefused(t *testing.T) {
	for want, prepare := range map[string]func(*ledShard) *kvpb.Command{
		"generation": func(s *ledShard) *kvpb.Command {
			late := s.split("m", 1, 2)
			s.change(&kvpb.ChangeShard{Paused: new(true)})
			s.change(&kvpb.ChangeShard{Paused: new(false)})
			return late
		},
		"leader of orders/0 has changed": func(s *ledShard) *kvpb.Command {
			s.elect(51)
			return s.split("m", 1, 2)
		},
		"paused": func(s *ledShard) *kvpb.Command {
			s.change(&kvpb.ChangeShard{Paused: new(true)})
			return s.split("m", 1, 2)
		},
		"has not settled": func(s *ledShard) *kvpb.Command {
			must(t, s.propose(s.split("m", 1, 2)))
			must(t, s.propose(s.open()))
			s.change(&kvpb.ChangeShard{SettleEpoch: 50}) // from the leader of the source
			return s.split("f", 3, 4)
		},
		"has not stopped": func(s *ledShard) *kvpb.Command {
			cmd := s.split("m")
			cmd.GetSplit().Stop = nil
			return cmd
		},
		"invalid IDs": func(s *ledShard) *kvpb.Command { return s.split("m", 0, 1) },
	} {
		s := newLedShard(t)
		cmd := prepare(s)
		before := s.desc()
		if err := s.propose(cmd); err == nil || !strings.Contains(err.Error(), want) || s.desc() != before {
			t.Errorf("got %v and %s, want no change and an error with %q", err, desc.Format(s.desc()), want)
		}
	}
}

func TestCommandsForEndedShardMissItsSuccessor(t *testing.T) {
	s := newLedShard(t)
	open := s.open()
	open.GetSetShardLeader().Leader.Epoch++
	must(t, s.propose(s.split("m", 1, 2)))
	before := s.desc()
	s.change(&kvpb.ChangeShard{Shard: new(uint32(0)), Paused: new(true)})
	if err := s.propose(open); err == nil || s.desc() != before {
		t.Errorf("got %v and %s, want a refusal and no change", err, desc.Format(s.desc()))
	}
}
