package change_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
)

// A floor rises just when a copy lags, and so has to be replaced.
func TestMoveOutlastsRisingFloor(t *testing.T) {
	d := desctest.InSyncShard("out out out", 7)
	d.Shard.Acks = metapb.ShardAcks_SHARD_ACKS_ASYNC
	w, offset := newWorld(d), uint64(0)
	raiseFloor := func() {
		offset++
		w.desc = desc.RaiseFloor(w.desc, &metapb.ShardPosition{Epoch: 7, Offset: offset}, 0 /* reachedUnixMicros */)
	}
	m := &kvpb.Assignment{
		Scheduler:          9,
		Seq:                1,
		TimeoutMicros:      5_000_000,
		ExpectedGeneration: d.Generation,
		Voters:             []uint64{1, 2, 4},
	}
	raiseFloor()
	var a change.Assignment
	if refusal := a.Assign(m, w.desc, 0 /* now */); refusal != "" {
		t.Fatalf("got the refusal %q", refusal)
	}
	for range maxSteps {
		raiseFloor()
		step, _ := a.Next(w.desc, w.observe(), 0 /* now */)
		w.do(step)
	}
	if !change.VotersOn(1, 2, 4).MatchesReplicas(w.desc) {
		t.Errorf("got %s, want the voters n1, n2 and n4", desc.Format(w.desc))
	}
}
