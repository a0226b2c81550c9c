package archive

import (
	"errors"
	"os"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local/localtest"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
)

func TestArchiveFailureNamesTheCause(t *testing.T) {
	in := localtest.New(t, durable.State{})
	s := in.Server()
	const log = "2026-12-28 LOG:  checkpoint complete\nERROR: [103]: no repository:\n   Permission denied\n" +
		"   HINT: use --no-archive-check\n2026-12-28 LOG:  archive command failed with exit code 103\n"
	err := os.MkdirAll(s.Path("pg_wal", "archive_status"), 0o700)
	for _, path := range []string{s.LogFile, s.Path("pg_wal", "a"), wal.Of(s).StatusFile("a", wal.ReadySuffix)} {
		err = errors.Join(err, os.WriteFile(path, []byte(log), 0o600))
	}
	want := "archive_command fails: ERROR: [103]: no repository: Permission denied (see " + s.LogFile + ")"
	k := NewKeeper(in)
	if got := k.readyBacklog(archiverStats{Fails: true}).failure; got != want || err != nil {
		t.Errorf("got %q and the error %v, want %q", got, err, want)
	}
}
