package local

import (
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
)

type state = durable.State

var (
	intact  = directoryFacts{systemID: 1, isStandby: true, hasVersion: true}
	missing = directoryFacts{empty: true}
)

func TestClassify(t *testing.T) {
	other := directoryFacts{systemID: 2, isStandby: true, hasVersion: true}
	early := directoryFacts{systemID: 1, isStandby: true, hasVersion: true, labelledAt: 3}
	promoted := directoryFacts{systemID: 1, hasVersion: true}
	for name, c := range map[string]struct {
		state durable.State
		dir   directoryFacts
		want  finding
	}{
		"no copy":               {state{}, missing, asExpected},
		"data of a stranger":    {state{}, intact, unknownData},
		"data to adopt":         {state{}, directoryFacts{adopts: true}, asExpected},
		"interrupted clone":     {state{Phase: durable.Partial}, other, asExpected},
		"deleted":               {state{Phase: durable.Whole}, missing, gone},
		"deleted in a pause":    {state{Phase: durable.Whole, Paused: true}, missing, goneInPause},
		"mounted late":          {state{Phase: durable.Lost, WasWhole: true}, intact, returned},
		"partly back":           {state{Phase: durable.Lost, WasWhole: true}, directoryFacts{systemID: 1}, asExpected},
		"wrong volume":          {state{Phase: durable.Lost, WasWhole: true}, other, asExpected},
		"incomplete is back":    {state{Phase: durable.Lost}, intact, asExpected},
		"from an earlier epoch": {state{Phase: durable.Whole, Epoch: 4}, early, asExpected},
		"before a recovery":     {state{Phase: durable.Whole, Epoch: 1<<40 + 1}, early, beforeRecovery},
		"replaced":              {state{Phase: durable.Whole}, other, otherCluster},
		"promoted by hand":      {state{Phase: durable.Whole}, promoted, promotedByHand},
		"promoted by the agent": {state{Phase: durable.Whole, Role: durable.Primary}, promoted, asExpected},

		// A known weakness: a directory from before the latest clone has the same facts, and so counts as whole.
		"present or older data": {state{Phase: durable.Whole}, intact, asExpected},
	} {
		c.state.SystemID = 1
		if got := classify(c.state, c.dir); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
