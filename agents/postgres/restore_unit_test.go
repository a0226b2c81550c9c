package postgres

import (
	"context"
	"errors"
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
	histories := map[shard.Epoch]string{
		2: "1\t0/500\n",
		3: placeholder,
		5: restored,
		7: restored + "5\t0/900\n",
		8: placeholder,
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
		plan, err := planWith(restoreFacts{info: info}, histories, target)
		got := fmt.Sprintf("%s to %d of %d: %v", plan.Backup, plan.Timeline, plan.NewestTimeline, err)
		if !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", target, got, want)
		}
	}
}

// planWith gives planRestore the history files that it asks for.
func planWith(f restoreFacts, archived map[shard.Epoch]string, target restoreTarget) (restorePlan, error) {
	f.histories = map[shard.Epoch]string{}
	for {
		plan, err := planRestore(f, target)
		timeline, ok := errors.AsType[unreadHistory](err)
		if !ok {
			return plan, err
		}
		f.histories[shard.Epoch(timeline)] = archived[shard.Epoch(timeline)]
	}
}

// Another server has archived timeline 2.
func TestRestorePlanAvoidsForeignTimeline(t *testing.T) {
	noon := time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)
	const foreign, own, refused = "1\t0/300\n", "1\t0/500\n", 0
	restored := abandonedComment + "1\n" + restoreComment + noon.Format(time.RFC3339) + "\n" + own
	for name, c := range map[string]struct {
		present    source
		third      string // the archived history of timeline 3
		lateBackup bool   // of timeline 1, after the foreign fork
		gaps       []archiveGap
		target     restoreTarget
		want       shard.Epoch
		maxEnd     uint64
	}{
		"latest":            {present: source{Timeline: 1}, want: 1},
		"time":              {present: source{Timeline: 1}, target: restoreTarget{time: noon}, want: 1},
		"after a failover":  {present: source{Timeline: 3, History: own}, third: own, want: 3},
		"not archived yet":  {present: source{Timeline: 3, History: own}, want: 1, maxEnd: 0x500},
		"same number":       {present: source{Timeline: 2, History: own}, want: 1, maxEnd: 0x500},
		"disaster":          {lateBackup: true, want: refused},
		"disaster, by name": {lateBackup: true, target: restoreTarget{timeline: 1}, want: 1},
		"unknown name":      {target: restoreTarget{timeline: 7}, want: refused},
		"before a restore":  {third: restored, target: restoreTarget{time: noon.Add(-time.Minute)}, want: 1},
		"same fork": {
			present: source{Timeline: 2, History: foreign},
			gaps:    []archiveGap{{From: 0x300, To: 0x400, Foreign: true}},
			want:    refused,
		},
	} {
		info := backup.Info{
			NewestSegment: "000000020000000000000003",
			Backups:       []backup.Backup{{Timeline: 1, StopLSN: 0x200, Finished: noon.Add(-time.Hour)}},
		}
		if c.lateBackup {
			info.Backups = append(info.Backups, backup.Backup{Timeline: 1, StopLSN: 0x400, Started: noon})
		}
		facts := restoreFacts{info: info, present: c.present, gaps: c.gaps}
		plan, err := planWith(facts, map[shard.Epoch]string{2: foreign, 3: c.third}, c.target)
		if (err != nil) != (c.want == refused) || err == nil && (plan.Timeline != c.want || plan.MaxEnd != c.maxEnd) {
			t.Errorf("%s: got %+v and error %v, want timeline %d up to %d", name, plan, err, c.want, c.maxEnd)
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
			in, err := newInstance(newMachine(cfg), 0, slog.New(slog.DiscardHandler))
			must(err)
			return in
		}
		in := open()
		data := in.server.data
		directory := func(suffix string) string { return in.dirs.siblingDir(location, suffix) }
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
		must(in.state.update(func(s *state) {
			s.Phase, s.Staged = whole, staging{Replacement: 9, Complete: true}
		}))
		must(in.dirs.recordOwnedDir(filepath.Join(location, version)))
		must(in.dirs.recordOwnedDir(directory(stagedSuffix)))
		steps := []func(){
			func() { must(in.state.update(func(s *state) { s.Phase, s.KeepAs = partial, kept })) },
			func() { move(location, directory(kept)) },
			func() { link(data, directory(kept)) },
			func() { must(os.Rename(data, data+kept)) },
			func() { must(in.state.update(func(s *state) { s.Phase = absent })) },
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
		must(newReplacer(in, newKeeper(in)).switchLineage(t.Context(), 5, shard.Lineage{ID: 9, Prepared: true}))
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
