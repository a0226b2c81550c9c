package apply_test

import (
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc/desctest"
)

func TestOnlyPresentLeaderRaisesFloor(t *testing.T) {
	const term, async = apply.InitialTerm + 1, metapb.ShardAcks_SHARD_ACKS_ASYNC
	for name, c := range map[string]struct {
		acks                   metapb.ShardAcks
		leaderEpoch, epoch, to uint64
		closed                 bool
		want                   string
	}{
		"the leader":       {async, term, term, 9, false, "floor 1:9"},
		"a lower position": {async, term, term, 4, false, "floor 1:5"},
		"an earlier epoch": {async, term, term - 1, 9, false, "floor 1:5"},
		"a later term":     {async, term - 1, term - 1, 9, false, "floor 1:5"},
		"a closed epoch":   {async, term, term, 9, true, "floor 1:5"},
		"another mode":     {metapb.ShardAcks_SHARD_ACKS_MAJORITY, term, term, 9, false, "floor 1:5"},
	} {
		d := desctest.InSyncShard("out out out", c.leaderEpoch)
		d.Shard.Acks, d.ShardLeader.Closed = c.acks, c.closed
		d.Shard.Floor = &metapb.ShardFloor{Position: &metapb.ShardPosition{Epoch: 1, Offset: 5}}
		raise := &kvpb.RaiseFloor{Epoch: c.epoch, Position: &metapb.ShardPosition{Epoch: 1, Offset: c.to}}
		cmd := &kvpb.Command{Body: &kvpb.Command_ChangeShard{ChangeShard: &kvpb.ChangeShard{Floor: raise}}}
		if got := outcomeInShard(t, d, cmd, nil); !strings.Contains(got, c.want) {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
