package archive

import (
	"fmt"
	"maps"
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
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

func TestWALToKeep(t *testing.T) {
	const mib, disk = 1 << 20, 10_000 << 20
	for unarchived, want := range map[uint64]uint64{0: 128, 64: 128, 65: 256, 1000: 2048, 5000: 2500} {
		if got := walToKeep(unarchived*mib, disk) / mib; got != want {
			t.Errorf("%d MiB unarchived: got %d MiB, want %d", unarchived, got, want)
		}
	}
}

// However far the archive lags, the wal_keep_size of a standby leaves the room that a promotion needs. Slots are the
// exception: they may keep conf.MinKeepWALBytes even on a full disk.
func TestStandbyGivesUpWALBeforeItsDiskIsFull(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		mib := func(name string) uint64 { return rapid.Uint64Range(0, 1<<20).Draw(t, name) << 20 }
		s := wal.Space{Free: mib("free"), Replayed: mib("replayed")}
		room := s.Free + s.Replayed
		s.Size = room + mib("tables")
		p := map[string]string{"wal_keep_size": fmt.Sprint(walToKeep(mib("unarchived"), s.Size)>>20, "MB")}
		budget := StandbyBudget(s)
		maps.Copy(p, budget.Limits(p))
		if kept := uint64(conf.ParseWALSize(p["wal_keep_size"])); kept > 0 && kept+FullDiskBytes > room {
			t.Fatalf("the standby keeps %d bytes, and has room for %d", kept, room)
		}
		if trimmed := StandbyBudget(wal.Space{Size: s.Size, Free: room}); trimmed.Bytes != budget.Bytes {
			t.Fatalf("removing WAL changes the budget from %d to %d", budget.Bytes, trimmed.Bytes)
		}
	})
}
