package replace

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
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
func planWith(f restoreFacts, archived map[shard.Epoch]string, target restoreTarget) (local.RestorePlan, error) {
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
