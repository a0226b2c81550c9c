package replace

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/pages"
	"github.com/cairndb/cairn/agents/postgres/internal/pages/pagestest"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
)

func TestRestoreUsesDamagedBackupOnlyIfAllowed(t *testing.T) {
	backups := []backup.Backup{
		{Name: "first", Timeline: 1, StopLSN: 0x100, Damaged: true},
		{Name: "old", Timeline: 1, StopLSN: 0x200},
		{Name: "good", Timeline: 1, StopLSN: 0x300},
		{Name: "last", Timeline: 1, StopLSN: 0x400, Damaged: true},
	}
	for i := range backups {
		backups[i].Finished = time.Unix(int64(i), 0)
	}
	for options, want := range map[string]string{
		"latest=true":                               "good, skips last",
		"latest=true allow-damage=true":             "good, skips last",
		"latest=true backup=old":                    "old, skips last",
		"latest=true backup=other":                  "has no backup other",
		"latest=true backup=last":                   "backup last is damaged",
		"latest=true backup=last allow-damage=true": "last, skips .",
		"to-lsn=0/150":                              "backup first is damaged",
		"to-lsn=0/150 allow-damage=true":            "first, skips last",
		"to-lsn=0/50":                               "before the end of the first backup",
	} {
		parsed := map[string]string{}
		for option := range strings.FieldsSeq(options) {
			name, value, _ := strings.Cut(option, "=")
			parsed[name] = value
		}
		target, _, parseErr := parseRestoreOptions(parsed)
		b, err := chooseBackup(backups, wal.Source{Timeline: 1}, target)
		got := fmt.Sprintf("%s, skips %s.", b.Name, skippedBackup(backups, b.Name))
		if err := errors.Join(parseErr, err); err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", options, got, want)
		}
	}
}

func TestDamagedPagesStopRestoreUnlessAllowed(t *testing.T) {
	r := &restore{step: &step{}, staged: server.Server{Data: t.TempDir()}}
	pagestest.Fill(t, r.staged.Data)
	if err := r.verifyPages(t.Context()); err != nil {
		t.Errorf("intact data: got %v", err)
	}
	pagestest.Overwrite(t, r.staged.Path(pagestest.Table), 100)
	if err := r.checkResult(t.Context()); !strings.Contains(fmt.Sprint(err), pagestest.Table) {
		t.Errorf("damaged data: got %v, want the name of the file", err)
	}
	r.target.allowDamage = true
	if err := r.verifyPages(t.Context()); err != nil || !strings.Contains(fmt.Sprint(r.notes), pagestest.Table) {
		t.Errorf("allowed damage: got %v and the notes %v, want only a note", err, r.notes)
	}
	pagestest.DisableChecksums(t, r.staged.Data)
	if err := r.verifyPages(t.Context()); !errors.Is(err, pages.ErrNoChecksums) {
		t.Errorf("without checksums: got %v, want %v", err, pages.ErrNoChecksums)
	}
}

func TestTimeBecomesEndOfLastTransaction(t *testing.T) {
	at, b := restoreTarget{time: time.Unix(1, 0)}, backup.Backup{StopLSN: 0x200}
	for around, want := range map[[2]uint64]restoreTarget{
		{0x300, 0x400}: {lsn: 0x300},
		{0x100, 0x400}: {lsn: 0x200},
		{0, 0x400}:     {lsn: 0x200},
		{0x100, 0x200}: at, // the backup has a later commit
		{0x300, 0}:     at, // the archive may lack earlier ones
	} {
		if got := targetBetween(at, b, around[0], around[1]); got != want {
			t.Errorf("between %X: got %s, want %s", around, got, want)
		}
	}
}

func TestOnlyMissingSegmentEndsSearch(t *testing.T) {
	const fetch = "case %f in present) test ! -e %p && echo content > %p;; missing) exit 1;; *) exit 2;; esac"
	origin := (&backup.Config{Commands: &backup.Commands{Fetch: fetch}}).Open("", backup.Server{})
	path := filepath.Join(t.TempDir(), "segment")
	if err := os.WriteFile(path, []byte("left by a crash"), 0o600); err != nil {
		t.Fatal(err)
	}
	var content []byte
	read := func(name string) error {
		return readSegments(t.Context(), origin, path)(name, func(r io.Reader) (err error) {
			content, err = io.ReadAll(r)
			return err
		})
	}
	if err := read("present"); err != nil || string(content) != "content\n" {
		t.Errorf("got %q and the error %v", content, err)
	}
	if err := read("missing"); !errors.Is(err, wal.ErrNoSegment) {
		t.Errorf("got %v, want %v", err, wal.ErrNoSegment)
	}
	if err := read("unreadable"); err == nil || errors.Is(err, wal.ErrNoSegment) {
		t.Errorf("got %v, want the error of the tool", err)
	}
}
