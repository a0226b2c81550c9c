package tool_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/agents/valkey/internal/tool"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

func TestWorkEndsOnlyAfterItsProgressHasEnded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const advancesFor = 10 * time.Hour
		start := time.Now()
		progress := func() int64 { return int64(min(time.Since(start), advancesFor) / (4 * time.Minute)) }
		err := tool.Watch(t.Context(), progress, func(ctx context.Context) error {
			return tasks.Wait(ctx, 2*advancesFor)
		})
		if got, want := time.Since(start), advancesFor+5*time.Minute; !errors.Is(err, tool.ErrStalled) || got != want {
			t.Errorf("got %v after %s, want %v after %s", err, got, tool.ErrStalled, want)
		}
	})
}
