package postgres

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/agents/postgres/backup"
	"github.com/cairndb/cairn/shard"
)

func TestRestoreChoosesBranchAndBackup(t *testing.T) {
	at := func(hour int) time.Time { return time.Date(2026, 3, 1, hour, 0, 0, 0, time.UTC) }
	restored := restoreComment + at(12).Format(time.RFC3339) + "\n1\t0/300\n"
	histories := map[uint32]string{
		2: "1\t0/500\n",
		3: placeholder,
		5: restored,
		7: restored + "5\t0/900\n",
		8: placeholder,
	}
	read := func(_ context.Context, timeline uint32) (string, error) {
		if history, ok := histories[timeline]; ok {
			return history, nil
		}
		return "", backup.ErrNotFound
	}
	info := backup.Info{SystemID: 1, Backups: []backup.Backup{
		{Name: "before the upgrade", Finished: at(1), Timeline: 1, StopLSN: 0x100, SystemID: 2},
		{Name: "common", Finished: at(3), Timeline: 1, StopLSN: 0x200},
		{Name: "abandoned", Finished: at(6), Timeline: 1, StopLSN: 0x400},
		{Name: "new", Finished: at(14), Timeline: 5, StopLSN: 0x800},
	}}
	for target, want := range map[restoreTarget]string{
		{}:             "new to 7 of 8",
		{time: at(2)}:  "before the end of the first backup",
		{time: at(3)}:  "common to 2 of 8",
		{time: at(6)}:  "common to 2 of 8",
		{time: at(11)}: "abandoned to 2 of 8",
		{time: at(13)}: "common to 7 of 8",
		{lsn: 0x1ff}:   "before the end of the first backup",
		{lsn: 0x7ff}:   "common to 7 of 8",
		{lsn: 0x800}:   "new to 7 of 8",
	} {
		plan, err := planRestore(t.Context(), info, read, target)
		got := fmt.Sprintf("%s to %d of %d: %v", plan.Backup, plan.Timeline, plan.NewestTimeline, err)
		if !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", target, got, want)
		}
	}
}

// The test takes the first steps of a switch by hand, and lets a new agent take the rest.
func TestSwitchCompletesAfterCrash(t *testing.T) {
	const version, kept = "PG_15_0", ".cairn-kept-1"
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	for taken := 0; ; taken++ {
		cfg, location := Config{Directory: t.TempDir(), Listen: "localhost:5432"}, t.TempDir()
		open := func() *instance {
			a, err := load(cfg, slog.New(slog.DiscardHandler))
			must(err)
			in, err := a.instance(0)
			must(err)
			return in
		}
		in := open()
		data := in.server.data
		directory := func(suffix string) string { return in.siblingDir(location, suffix) }
		link := func(data, location string) {
			must(os.RemoveAll(data + "/pg_tblspc"))
			must(os.MkdirAll(data+"/pg_tblspc", 0o700))
			must(os.Symlink(location, data+"/pg_tblspc/1"))
		}
		move := func(from, to string) {
			must(os.MkdirAll(to, 0o700))
			must(os.Rename(filepath.Join(from, version), filepath.Join(to, version)))
		}
		files := []string{"global/pg_control", "pg_tblspc/1/" + version + "/table"}
		create := func(data, location, content string) {
			must(os.MkdirAll(location, 0o700))
			link(data, location)
			must(os.WriteFile(data+"/PG_VERSION", []byte("15"), 0o600))
			for _, name := range files {
				must(os.MkdirAll(filepath.Dir(filepath.Join(data, name)), 0o700))
				must(os.WriteFile(filepath.Join(data, name), []byte(content), 0o600))
			}
		}
		create(data, location, "old")
		create(data+stagedSuffix, directory(stagedSuffix), "new")
		must(in.update(func(s *state) {
			s.Phase, s.Staged = whole, staging{Replacement: 9, Complete: true}
			s.setOwnedDirs([]string{filepath.Join(location, version), directory(stagedSuffix)})
		}))
		steps := []func(){
			func() { must(in.update(func(s *state) { s.Phase, s.KeepAs = partial, kept })) },
			func() { move(location, directory(kept)) },
			func() { link(data, directory(kept)) },
			func() { must(os.Rename(data, data+kept)) },
			func() { must(in.update(func(s *state) { s.Phase = absent })) },
			func() { move(directory(stagedSuffix), location) },
			func() { link(data+stagedSuffix, location) },
			func() { must(os.Rename(data+stagedSuffix, data)) },
		}
		if taken == len(steps) {
			return
		}
		for _, step := range steps[:taken+1] {
			step()
		}
		in = open()
		must(in.agent.Switch(t.Context(), 0, 5, shard.Lineage{ID: 9, Prepared: true}))
		if st := in.state.Load(); st.Phase != whole || st.Lineage != 9 || st.Epoch != 5 {
			t.Errorf("after step %d: got %+v, want a whole copy of lineage 9 at epoch 5", taken, st)
		}
		for dir, want := range map[string]string{data: "new", data + kept: "old"} {
			for _, name := range files {
				if got, err := os.ReadFile(filepath.Join(dir, name)); string(got) != want {
					t.Errorf("after step %d: %s of %s has %q (%v), want %q", taken, name, dir, got, err, want)
				}
			}
		}
	}
}

func TestBackupToolIsCancelledOnlyWhenItStalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dirs, start := []string{t.TempDir(), t.TempDir()}, time.Now()
		err := whileGrowing(t.Context(), dirs, func(ctx context.Context) error {
			for size := 1; size <= 7 && wait(ctx, 7*time.Minute) == nil; size++ { // never during a measurement
				if err := os.WriteFile(filepath.Join(dirs[1], "table"), make([]byte, size), 0o600); err != nil {
					return err
				}
			}
			return wait(ctx, 24*time.Hour)
		})
		idle := time.Since(start) - 49*time.Minute
		if err == nil || idle < cloneStallTimeout || idle > 2*cloneStallTimeout {
			t.Errorf("got %v at %s after the last write, want a cancellation after one or two time-outs", err, idle)
		}
	})
}
