package growth

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestEveryFileOfStoreIsCounted(t *testing.T) {
	dir, n := t.TempDir(), NewNode()
	for _, name := range []string{"1.sst", "unknown", "2.log", "3.seg", "passes.old", "console", "events-audit"} {
		if err := os.WriteFile(filepath.Join(dir, name), make([]byte, MiB/4), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	s := Sample{}
	err := n.measureStore(s, dir)
	got := []float64{s[&n.tables], s[&n.wal], s[&n.segments], s[&n.recorder], s[&n.events], s[&n.files]}
	if want := []float64{0.5, 0.25, 0.25, 0.5, 0.25, 7}; err != nil || !slices.Equal(got, want) {
		t.Errorf("got %v, error %v, want %v", got, err, want)
	}
}

func TestMissingSeriesIsNotTakenForZero(t *testing.T) {
	if sample, err := NewProcess().Measure(map[string]float64{"go_goroutines": 7}); err == nil {
		t.Errorf("got %v, want an error", sample)
	}
}
