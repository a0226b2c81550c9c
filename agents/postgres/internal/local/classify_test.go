package local

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/shard"
)

type state = durable.State

var (
	intact  = directoryFacts{systemID: 1, isStandby: true, hasVersion: true}
	missing = directoryFacts{empty: true}
)

func TestClassify(t *testing.T) {
	other := directoryFacts{systemID: 2, isStandby: true, hasVersion: true}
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
		"replaced":              {state{Phase: durable.Whole}, other, otherCluster},
		"promoted by hand":      {state{Phase: durable.Whole}, promoted, promotedByHand},
		"promoted by the agent": {state{Phase: durable.Whole, Primary: true}, promoted, asExpected},

		// A known weakness: a directory from before the latest clone has the same facts, and so counts as whole.
		"present or older data": {state{Phase: durable.Whole}, intact, asExpected},
	} {
		c.state.SystemID = 1
		if got := classify(c.state, c.dir); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func TestReturningDataIsWholeOnlyIfItWasBefore(t *testing.T) {
	for before, want := range map[durable.Phase]durable.Phase{
		durable.Whole: durable.Whole, durable.Recovering: durable.Lost, durable.Partial: durable.Partial,
	} {
		st := state{Phase: before, SystemID: 1}
		classify(st, missing).record(&st)
		classify(st, intact).record(&st)
		if st.Phase != want {
			t.Errorf("%s: got %s, want %s", before, st.Phase, want)
		}
	}
}

// Whatever happens to its directory, and however often it is rewound, a copy that has started a rewind does not claim
// to be whole, and reports all that it has acknowledged or nothing at all.
func TestFloorNeverFalls(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		acknowledged := rapid.Make[shard.Position]().Draw(t, "acknowledged")
		st := state{Phase: durable.Whole, SystemID: 1}
		st.BeginRewind(acknowledged)
		t.Repeat(map[string]func(*rapid.T){
			"check": func(t *rapid.T) {
				classify(st, rapid.SampledFrom([]directoryFacts{intact, missing}).Draw(t, "directory")).record(&st)
			},
			"begin or end a rewind": func(t *rapid.T) {
				if st.HasData() {
					st.BeginRewind(rapid.Make[shard.Position]().Draw(t, "at"))
				} else if st.Phase == durable.Partial {
					st.Phase = durable.Recovering
				}
			},
			"": func(t *rapid.T) {
				held, err := heldByState(st, false /* adopts */)
				if st.Phase == durable.Whole || held.Whole || err == nil && held.Position != acknowledged {
					t.Fatalf("a %s copy reports %+v, want the floor %v", st.Phase, held, acknowledged)
				}
			},
		})
	})
}
