package rebuild

import (
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/pages"
	"github.com/cairndb/cairn/agents/postgres/internal/pages/pagestest"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
)

func TestDamageIsFoundInCopiedFiles(t *testing.T) {
	const label = "START WAL LOCATION: %s (file 000000010000000000000008)\n"
	for _, c := range []struct {
		name, label string
		offset      int64
		want        string
	}{
		{"old page", fmt.Sprintf(label, "0/900028"), 9000, "[{" + pagestest.Table + " 1}] <nil>"},
		{"page that the replay replaces", fmt.Sprintf(label, "0/800028"), 9000, "[] <nil>"},
		{"overwritten LSN", fmt.Sprintf(label, "0/800028"), 8192, "[{" + pagestest.Table + " 1}] <nil>"},
		{"no label", "", 9000, "no valid backup_label"},
	} {
		clone := server.Server{Data: t.TempDir()}
		pagestest.Fill(t, clone.Data)
		pagestest.Overwrite(t, clone.Path(pagestest.Table), c.offset)
		if err := os.WriteFile(clone.Path("backup_label"), []byte(c.label), 0o600); err != nil {
			t.Fatal(err)
		}
		find := func(since time.Time) (pages.Damage, error) {
			return findDamage(t.Context(), clone, 0xA00000, since, new(atomic.Int64))
		}
		damage, err := find(time.Time{})
		if got := fmt.Sprint([]pages.Page(damage), err); !strings.Contains(got, c.want) {
			t.Errorf("%s: got %s, want %q", c.name, got, c.want)
		}
		if damage, _ := find(time.Now().Add(time.Hour)); len(damage) > 0 {
			t.Errorf("%s, in a file that was not copied: got %v", c.name, damage)
		}
		pagestest.DisableChecksums(t, clone.Data)
		if damage, err := find(time.Time{}); err != nil || len(damage) > 0 {
			t.Errorf("%s, without checksums: got %v and the error %v", c.name, damage, err)
		}
	}
}
