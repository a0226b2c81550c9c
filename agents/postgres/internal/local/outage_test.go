package local

import (
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
)

func TestStartAfterFailedStartsReportsItsProgress(t *testing.T) {
	o := Outage{Exits: maxExits, Cause: "the port is in use"}
	o.Work = shard.Condition{Kind: "starting", Effect: shard.Unfit, Done: 1}
	got := o.conditions(false /* streams */, false /* paused */, time.Minute)
	if got.Worst().Effect != shard.Down || !slices.ContainsFunc(got, shard.Condition.IsWork) {
		t.Errorf("got %+v, want a copy that is down, with the progress of its start", got)
	}
}
