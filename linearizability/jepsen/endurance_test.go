package jepsen

import (
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
)

// The nemeses of an endurance run are chosen by name, so renaming one would drop it silently.
func TestEndurancePlanUsesEachNemesisInTurn(t *testing.T) {
	const nemeses = 15
	var names []string
	for _, s := range planEndurance(nemesis.All(), time.Hour, 1) {
		names = append(names, s.Name)
	}
	distinct := slices.Compact(slices.Sorted(slices.Values(names)))
	if len(distinct) != nemeses || !slices.Equal(names[:nemeses], names[nemeses:2*nemeses]) {
		t.Errorf("got stages %v, want %d nemeses in turn", names[:2*nemeses], nemeses)
	}
}
