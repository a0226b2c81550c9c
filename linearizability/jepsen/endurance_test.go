package jepsen

import (
	"os"
	"path/filepath"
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

func TestDiskUsageCountsEveryFile(t *testing.T) {
	dir, g := t.TempDir(), newGauges()
	for _, name := range []string{"1.sst", "unknown", "2.log", "3.seg", "passes.old", "console", "events-audit"} {
		if err := os.WriteFile(filepath.Join(dir, name), make([]byte, mib/4), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	usage, err := g.diskUsage(dir)
	got := []float64{
		usage[&g.tables], usage[&g.wal], usage[&g.segments], usage[&g.recorder], usage[&g.events], usage[&g.files],
	}
	if want := []float64{0.5, 0.25, 0.25, 0.5, 0.25, 7}; err != nil || !slices.Equal(got, want) {
		t.Errorf("got %v, error %v, want %v", got, err, want)
	}
}
