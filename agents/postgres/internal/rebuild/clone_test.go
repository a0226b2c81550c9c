package rebuild

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

func TestUnreadablePathComesFromProgramsAndQueries(t *testing.T) {
	const message = `could not open file "x": Permission denied`
	_, failed := server.Server{Bin: "/bin"}.Run(t.Context(), "sh", "-c", `echo "ERROR:  $0" >&2; exit 1`, message)
	for _, err := range []error{failed, &pgconn.PgError{Severity: "ERROR", Message: message}} {
		if got := unreadablePath(fmt.Errorf("clone: %w", err)); got != "x" {
			t.Errorf("%v: got the path %q, want x", err, got)
		}
	}
}

func TestBackupToolIsCancelledOnlyWhenItStalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dirs, start := []string{t.TempDir(), t.TempDir()}, time.Now()
		err := whileGrowing(t.Context(), dirs, func(ctx context.Context) error {
			// Never during a measurement.
			for size := 1; size <= 7 && tasks.Wait(ctx, 7*time.Minute) == nil; size++ {
				if err := os.WriteFile(filepath.Join(dirs[1], "table"), make([]byte, size), 0o600); err != nil {
					return err
				}
			}
			return tasks.Wait(ctx, 24*time.Hour)
		})
		idle := time.Since(start) - 49*time.Minute
		if err == nil || idle < cloneStallTimeout || idle > 2*cloneStallTimeout {
			t.Errorf("got %v at %s after the last write, want a cancellation after one or two time-outs", err, idle)
		}
	})
}
