package apply_test

import (
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/raftgroup"
)

// TestEpochHasOneLeader checks which leaders of a shard are accepted after another one.
func TestEpochHasOneLeader(t *testing.T) {
	now := &metapb.ShardLeader{Epoch: 7, ReplicaId: 1}
	closed := &metapb.ShardLeader{Epoch: 7, ReplicaId: 1, Closed: true}
	for _, c := range []struct {
		what      string
		now, next *metapb.ShardLeader
		accepted  bool
	}{
		{"the first leader", nil, now, true},
		{"a later epoch", now, &metapb.ShardLeader{Epoch: 8, ReplicaId: 2}, true},
		{"an earlier epoch", now, &metapb.ShardLeader{Epoch: 6, ReplicaId: 2}, false},
		{"another leader of the same epoch", now, &metapb.ShardLeader{Epoch: 7, ReplicaId: 2}, false},
		{"the leader closes its epoch", now, closed, true},
		{"the leader continues after closing", closed, now, false},
		{"no epoch", nil, &metapb.ShardLeader{ReplicaId: 1}, false},
	} {
		if got := acceptsLeader(t, c.now, c.next); got != c.accepted {
			t.Errorf("%s: accepted %t, want %t", c.what, got, c.accepted)
		}
	}
}

// acceptsLeader applies two leaders, and reports whether the second changes the descriptor.
func acceptsLeader(t *testing.T, now, next *metapb.ShardLeader) bool {
	r := bootstrap(t, engine.NewMem(), 1, desctest.First(100, base.KeyspaceID(100).AsManaged()))
	index := uint64(apply.InitialIndex)
	set := func(l *metapb.ShardLeader) {
		index++
		cmd := &kvpb.Command{Body: &kvpb.Command_SetShardLeader{SetShardLeader: &kvpb.SetShardLeader{Leader: l}}}
		must(t, r.apply(t, false, entry(t, index, raftgroup.ProposalID{Node: 1, Seq: index}, cmd, nil)))
	}
	if now != nil {
		set(now)
	}
	before := r.machine.Descriptor().Generation
	set(next)
	return r.machine.Descriptor().Generation > before
}

// The replica 3 had the last writes of a foreign primary, but a move has removed it since the operator's check.
func TestPromotionNeedsItsCopy(t *testing.T) {
	d := desctest.InSyncShard("out out", 0)
	d.Shard.Upstream = "old:5432"
	for replica, wantRefusal := range map[uint64]bool{0: false, 2: false, 3: true} {
		c := &kvpb.ChangeShard{PromotedAt: &metapb.ShardPosition{Offset: 9}, PromotedReplica: replica}
		got := outcomeInShard(t, d, &kvpb.Command{Body: &kvpb.Command_ChangeShard{ChangeShard: c}}, nil)
		if strings.Contains(got, "has been removed") != wantRefusal {
			t.Errorf("replica %d: got %q, want a refusal: %t", replica, got, wantRefusal)
		}
	}
}

func TestManagedRangeHoldsNoKeys(t *testing.T) {
	r := bootstrap(t, engine.NewMem(), 1, desctest.First(100, base.KeyspaceID(100).AsManaged()))
	must(t, r.apply(t, false,
		entry(t, apply.InitialIndex+1, raftgroup.ProposalID{Node: 1, Seq: 1}, put(t, "a", "b"), nil)))
	if len(r.out.Outcomes) != 1 || r.out.Outcomes[0].Err == nil {
		t.Errorf("put: got outcomes %v, want a refusal", r.out.Outcomes)
	}
}
