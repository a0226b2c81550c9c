package rebuild

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/pages/pagestest"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
)

func TestCloneWithDamagedPageIsRefused(t *testing.T) {
	const label = "START WAL LOCATION: %s (file 000000010000000000000008)\n"
	for _, c := range []struct {
		name, label string
		offset      int64
		want        string
	}{
		{"old page", fmt.Sprintf(label, "0/900028"), 9000, "page 1 of " + pagestest.Table},
		{"page that the replay replaces", fmt.Sprintf(label, "0/800028"), 9000, "<nil>"},
		{"overwritten LSN", fmt.Sprintf(label, "0/800028"), 8192, "page 1 of " + pagestest.Table},
		{"no label", "", 9000, "no valid backup_label"},
	} {
		clone := server.Server{Data: t.TempDir()}
		pagestest.Fill(t, clone.Data)
		pagestest.Overwrite(t, clone.Path(pagestest.Table), c.offset)
		if err := os.WriteFile(clone.Path("backup_label"), []byte(c.label), 0o600); err != nil {
			t.Fatal(err)
		}
		err := verifyPages(t.Context(), clone, 0xA00000, time.Time{})
		if !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%s: got %v, want %q", c.name, err, c.want)
		}
		err = verifyPages(t.Context(), clone, 0xA00000, time.Now().Add(time.Hour))
		if err != nil && c.label != "" {
			t.Errorf("%s, in a file that was not copied: got %v", c.name, err)
		}
		pagestest.DisableChecksums(t, clone.Data)
		if err := verifyPages(t.Context(), clone, 0xA00000, time.Time{}); err != nil {
			t.Errorf("%s, without checksums: got %v", c.name, err)
		}
	}
}
