package replace

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
)

func TestRestoreChoosesBranchAndBackup(t *testing.T) {
	at := func(hour int) time.Time { return time.Date(2026, 3, 1, hour, 0, 0, 0, time.UTC) }
	restored := restoreComment + at(12).Format(time.RFC3339) + "\n1\t0/300\n"
	histories := map[shard.Epoch]string{
		2: "1\t0/500\n",
		3: wal.Placeholder,
		5: restored,
		7: restored + "5\t0/900\n",
		8: wal.Placeholder,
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
func planWith(f restoreFacts, archived map[shard.Epoch]string, target restoreTarget) (durable.RestorePlan, error) {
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
		present    wal.Source
		third      string // the archived history of timeline 3
		lateBackup bool   // of timeline 1, after the foreign fork
		gaps       []wal.ArchiveGap
		target     restoreTarget
		want       shard.Epoch
		maxEnd     uint64
	}{
		"latest":            {present: wal.Source{Timeline: 1}, want: 1},
		"time":              {present: wal.Source{Timeline: 1}, target: restoreTarget{time: noon}, want: 1},
		"after a failover":  {present: wal.Source{Timeline: 3, History: own}, third: own, want: 3},
		"not archived yet":  {present: wal.Source{Timeline: 3, History: own}, want: 1, maxEnd: 0x500},
		"same number":       {present: wal.Source{Timeline: 2, History: own}, want: 1, maxEnd: 0x500},
		"disaster":          {lateBackup: true, want: refused},
		"disaster, by name": {lateBackup: true, target: restoreTarget{timeline: 1}, want: 1},
		"unknown name":      {target: restoreTarget{timeline: 7}, want: refused},
		"before a restore":  {third: restored, target: restoreTarget{time: noon.Add(-time.Minute)}, want: 1},
		"same fork": {
			present: wal.Source{Timeline: 2, History: foreign},
			gaps:    []wal.ArchiveGap{{From: 0x300, To: 0x400, Foreign: true}},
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

// The timelines form a random tree, the primary is on any of them, and the archive lacks some history files.
func TestLatestFollowsPrimaryAndReachesItsPosition(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		histories, archived := map[shard.Epoch]string{}, map[shard.Epoch]string{}
		backups := []backup.Backup{{Name: "1", Timeline: 1, StopLSN: 0x110}}
		timelines := rapid.IntRange(1, 8).Draw(t, "timelines")
		for i := 2; i <= timelines; i++ {
			timeline, parent := shard.Epoch(i), shard.Epoch(rapid.IntRange(1, i-1).Draw(t, "parent"))
			histories[timeline] = strings.TrimPrefix(fmt.Sprintf("%s\n%d\t0/%d00\n", histories[parent], parent, i),
				"\n")
			if rapid.Bool().Draw(t, "archived") {
				archived[timeline] = histories[timeline]
				stop := backup.LSN(i<<8 + 0x10)
				backups = append(backups, backup.Backup{Name: fmt.Sprint(i), Timeline: uint32(i), StopLSN: stop})
			}
		}
		own := shard.Epoch(rapid.IntRange(1, timelines).Draw(t, "primary"))
		primary := wal.Source{Timeline: own, History: histories[own]}
		facts := restoreFacts{info: backup.Info{Backups: backups}, present: primary, flushed: 0x1000}
		plan, err := planWith(facts, archived, restoreTarget{})
		if err != nil {
			t.Fatal(err)
		}
		chosen := backups[slices.IndexFunc(backups, func(b backup.Backup) bool { return b.Name == plan.Backup })]
		if primary.ForkOf(plan.Timeline) == 0 || !primary.DescendsFrom(chosen) {
			t.Fatalf("got %+v, which leaves the history %q", plan, primary.History)
		}
		end := rapid.Uint64Range(0, 2*facts.flushed).Draw(t, "end")
		if got, want := checkEnd(plan, end) == nil, end >= facts.flushed && plan.Timeline == own; got != want {
			t.Fatalf("%+v accepts a replay up to %X: got %t, want %t", plan, end, got, want)
		}
	})
}
