package checks

import (
	"testing"

	"github.com/cairndb/cairn/shard"
)

func TestOnlyNewHighsAreProgress(t *testing.T) {
	var w outageWatch
	for i, step := range []struct {
		kind         string
		sample, want int64 // want is the reported Done, or 0 if the sample is no progress
	}{
		{replaying, 100, 0}, // an idle standby shows a segment too
		{replaying, 100, 0},
		{replaying, 103, 3},
		{replaying, 101, 0}, // the server has crashed, and replays the same WAL again
		{replaying, 103, 0},
		{replaying, 104, 4},
		{cloning, 500, 500},
		{cloning, 20, 0}, // a failover has interrupted the clone
		{cloning, 30, 30},
	} {
		var got int64
		if w.record(shard.Condition{Kind: step.kind, Done: step.sample}) {
			got = w.work.Done
		}
		if got != step.want {
			t.Errorf("step %d: got the progress %d, want %d", i, got, step.want)
		}
	}
}

func TestSegmentOrderIgnoresTimeline(t *testing.T) {
	if a, b := segmentOrder("000000090000000100000FFF"), segmentOrder("000000010000000200000000"); a >= b {
		t.Errorf("got %d and %d, want the first to be lower", a, b)
	}
}
