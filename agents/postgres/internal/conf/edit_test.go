package conf

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"
)

// An editor that saves in place leaves the file empty for a moment.
func TestEditStartsAgainIfFileChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		file := filepath.Join(t.TempDir(), "pg_hba.conf")
		_, err := EditFile(file, true /* urgent */, func(old string) string {
			if err := os.WriteFile(file, []byte("saved"), 0o600); err != nil {
				t.Error(err)
			}
			return old + ", edited"
		})
		if got, _ := os.ReadFile(file); err != nil || string(got) != "saved, edited" {
			t.Errorf("got %q and error %v, want both changes", got, err)
		}
	})
}

func TestEditOfAutoFileWaitsForAlterSystem(t *testing.T) {
	for name, c := range map[string]struct {
		urgent        bool
		age, endsIn   time.Duration // of ALTER SYSTEM
		wantAfterEdit string
	}{
		"an urgent edit follows it":        {true, 0, otherWriterWait / 2, "altered, edited"},
		"an urgent edit stops waiting":     {true, 0, 2 * otherWriterWait, "old, edited"},
		"another edit is postponed":        {false, 0, otherWriterWait / 2, "old"},
		"a file from a crash is no reason": {false, otherWriterAge, time.Hour, "old, edited"},
	} {
		synctest.Test(t, func(t *testing.T) {
			file := filepath.Join(t.TempDir(), "postgresql.auto.conf")
			tmp, began := file+".tmp", time.Now().Add(-c.age)
			err := errors.Join(os.WriteFile(file, []byte("old"), 0o600), os.WriteFile(tmp, []byte("altered"), 0o600),
				os.Chtimes(tmp, began, began))
			if err != nil {
				t.Fatal(err)
			}
			defer time.AfterFunc(c.endsIn, func() { _ = os.Rename(tmp, file) }).Stop()
			_, err = EditFile(file, c.urgent, func(auto string) string { return auto + ", edited" })
			if got, _ := os.ReadFile(file); err != nil || string(got) != c.wantAfterEdit {
				t.Errorf("%s: got %q and error %v, want %q", name, got, err, c.wantAfterEdit)
			}
		})
	}
}
