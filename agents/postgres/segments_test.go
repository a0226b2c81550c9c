package postgres

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/cairndb/cairn/shard"
)

func TestBranchNamesTheSegmentsOfARecovery(t *testing.T) {
	// Timeline 2 ends in the segment in which it began, 3 is unused, and 4 ends exactly with a segment.
	const second, fourth = "1\t0/30000A0\ta\n", "1\t0/30000A0\ta\n\n2\t0/3000F00\tb\n"
	b := branch{timeline: 5, history: fourth + "\n4\t1/0\tc\n", segmentBytes: 16 << 20}
	for lsn, want := range map[uint64]string{
		0x2FFFFFF:   "000000010000000000000002",
		0x3000000:   "000000040000000000000003",
		0xFFFFFFFF:  "0000000400000000000000FF",
		0x100000000: "000000050000000100000000",
	} {
		if got := b.segment(lsn); got != want {
			t.Errorf("segment(%s): got %s, want %s", formatLSN(lsn), got, want)
		}
	}
	for timeline, want := range map[shard.Epoch]string{2: second, 3: placeholder, 4: fourth, 5: b.history} {
		if got := b.historyOf(timeline); got != want {
			t.Errorf("historyOf(%d): got %q, want %q", timeline, got, want)
		}
	}
}

func TestUnarchivedWALNeverLowersWALKeepSize(t *testing.T) {
	s := state{KeepWALBytes: 256 << 20}
	for value, want := range map[string]bool{
		"0":      true,
		"255":    true,
		"256":    false,
		"200MB":  true,
		"1 GB":   false,
		"0.5GB":  false,
		"4096kB": true,
		"1TB":    false,
	} {
		if got := s.raisesWALKeepSize(value); got != want {
			t.Errorf("wal_keep_size = %s: got %t, want %t", value, got, want)
		}
	}
}

func TestArchiveFailureNamesTheCause(t *testing.T) {
	s := server{data: t.TempDir(), log: filepath.Join(t.TempDir(), "log")}
	const log = "2026-12-28 LOG:  checkpoint complete\nERROR: [103]: no repository:\n   Permission denied\n" +
		"   HINT: use --no-archive-check\n2026-12-28 LOG:  archive command failed with exit code 103\n"
	err := os.MkdirAll(s.path("pg_wal", "archive_status"), 0o700)
	for _, path := range []string{s.log, s.path("pg_wal", "a"), walOf(s).statusFile("a", readySuffix)} {
		err = errors.Join(err, os.WriteFile(path, []byte(log), 0o600))
	}
	want := "archive_command fails: ERROR: [103]: no repository: Permission denied (see " + s.log + ")"
	k := newKeeper(&instance{server: s, wal: walOf(s)})
	if got := k.readyBacklog(archiverStats{Fails: true}).failure; got != want || err != nil {
		t.Errorf("got %q and the error %v, want %q", got, err, want)
	}
}
