package local

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/shard"
)

var (
	intact  = directoryFacts{systemID: 1, isStandby: true, hasVersion: true}
	missing = directoryFacts{empty: true}
)

func TestClassify(t *testing.T) {
	other := directoryFacts{systemID: 2, isStandby: true, hasVersion: true}
	promoted := directoryFacts{systemID: 1, hasVersion: true}
	for name, c := range map[string]struct {
		state State
		dir   directoryFacts
		want  finding
	}{
		"no copy":                 {State{}, missing, asExpected},
		"data of a stranger":      {State{}, intact, unknownData},
		"data to adopt":           {State{}, directoryFacts{adopts: true}, asExpected},
		"interrupted clone":       {State{Phase: Partial}, other, asExpected},
		"deleted":                 {State{Phase: Whole}, missing, gone},
		"deleted in a pause":      {State{Phase: Whole, Paused: true}, missing, goneInPause},
		"mounted late":            {State{Phase: Lost, WasWhole: true}, intact, returned},
		"partly back":             {State{Phase: Lost, WasWhole: true}, directoryFacts{systemID: 1}, asExpected},
		"wrong volume":            {State{Phase: Lost, WasWhole: true}, other, asExpected},
		"incomplete data is back": {State{Phase: Lost}, intact, asExpected},
		"replaced":                {State{Phase: Whole}, other, otherCluster},
		"promoted by hand":        {State{Phase: Whole}, promoted, promotedByHand},
		"promoted by the agent":   {State{Phase: Whole, Primary: true}, promoted, asExpected},

		// A known weakness: a directory from before the latest clone has the same facts, and so counts as whole.
		"present or older data": {State{Phase: Whole}, intact, asExpected},
	} {
		c.state.SystemID = 1
		if got := classify(c.state, c.dir); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func TestReturningDataIsWholeOnlyIfItWasBefore(t *testing.T) {
	for before, want := range map[Phase]Phase{Whole: Whole, Recovering: Lost, Partial: Partial} {
		st := State{Phase: before, SystemID: 1}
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
		st := State{Phase: Whole, SystemID: 1}
		st.BeginRewind(acknowledged)
		t.Repeat(map[string]func(*rapid.T){
			"check": func(t *rapid.T) {
				classify(st, rapid.SampledFrom([]directoryFacts{intact, missing}).Draw(t, "directory")).record(&st)
			},
			"begin or end a rewind": func(t *rapid.T) {
				if st.HasData() {
					st.BeginRewind(rapid.Make[shard.Position]().Draw(t, "at"))
				} else if st.Phase == Partial {
					st.Phase = Recovering
				}
			},
			"": func(t *rapid.T) {
				held, err := heldByState(st, false /* adopts */)
				if st.Phase == Whole || held.Whole || err == nil && held.Position != acknowledged {
					t.Fatalf("a %s copy reports %+v, want the floor %v", st.Phase, held, acknowledged)
				}
			},
		})
	})
}
