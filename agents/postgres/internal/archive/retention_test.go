package archive

import (
	"maps"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/wal"
)

func TestStandbyKeepsOnlyWALThatFits(t *testing.T) {
	const gib, keep, slots = 1 << 30, "wal_keep_size", "max_slot_wal_keep_size"
	for name, c := range map[string]struct {
		free, replayed uint64
		want           map[string]string
	}{
		"much room":         {50 * gib, 10 * gib, nil},
		"little room":       {6 * gib, 4 * gib, map[string]string{keep: "8192MB", slots: "8192MB"}},
		"at the reserve":    {2 * gib, 8 * gib, map[string]string{keep: "8192MB", slots: "8192MB"}},
		"into the reserve":  {gib, 9 * gib, map[string]string{keep: "8192MB", slots: "8192MB", "wal_recycle": "off"}},
		"full of tables":    {gib, gib / 8, map[string]string{keep: "0MB", slots: "128MB"}},
		"every byte counts": {gib / 16, gib / 8, map[string]string{keep: "0MB", slots: "128MB", "wal_recycle": "off"}},
	} {
		budget := StandbyBudget(wal.Space{Size: 100 * gib, Free: c.free, Replayed: c.replayed})
		if got := budget.Limits(map[string]string{keep: "16GB", slots: "25600MB"}); !maps.Equal(got, c.want) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}
