package postgres

import (
	"errors"
	"os"
	"testing"
	"testing/synctest"
	"time"
)

func TestEditOfAutoFileWaitsForAlterSystem(t *testing.T) {
	for name, c := range map[string]struct {
		urgent        bool
		age, endsIn   time.Duration // of ALTER SYSTEM
		wantAfterEdit string
	}{
		"an urgent edit follows it":        {true, 0, alterSystemWait / 2, "altered, edited"},
		"an urgent edit stops waiting":     {true, 0, 2 * alterSystemWait, "old, edited"},
		"another edit is postponed":        {false, 0, alterSystemWait / 2, "old"},
		"a file from a crash is no reason": {false, alterSystemAge, time.Hour, "old, edited"},
	} {
		synctest.Test(t, func(t *testing.T) {
			s, began := server{data: t.TempDir()}, time.Now().Add(-c.age)
			file, tmp := s.path(autoFile), s.path(autoFile+".tmp")
			err := errors.Join(os.WriteFile(file, []byte("old"), 0o600), os.WriteFile(tmp, []byte("altered"), 0o600),
				os.Chtimes(tmp, began, began))
			if err != nil {
				t.Fatal(err)
			}
			defer time.AfterFunc(c.endsIn, func() { _ = os.Rename(tmp, file) }).Stop()
			_, err = s.editAutoFile(c.urgent, func(auto string) string { return auto + ", edited" })
			if got, _ := s.readAutoFile(); err != nil || got != c.wantAfterEdit {
				t.Errorf("%s: got %q and error %v, want %q", name, got, err, c.wantAfterEdit)
			}
		})
	}
}
