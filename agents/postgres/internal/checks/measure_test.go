package checks

import (
	"errors"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local/localtest"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

func TestLargeCopyReportsLongCopyTime(t *testing.T) {
	in := localtest.New(t, durable.State{Phase: durable.Whole})
	sparse := in.Server().Path("table")
	if err := errors.Join(os.WriteFile(sparse, nil, 0o600), os.Truncate(sparse, 100<<30)); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		go NewWatcher(in, archive.NewKeeper(in)).measure(t.Context())
		synctest.Wait()
	})
	if got := in.Observed().Usage.CopyTime; got < time.Hour {
		t.Errorf("got %s for 100 GiB, want more than an hour", got)
	}
}

func TestCopyIsMeasuredWhenItsCloneEnds(t *testing.T) {
	in := localtest.New(t, durable.State{Phase: durable.Partial})
	synctest.Test(t, func(t *testing.T) {
		go NewWatcher(in, archive.NewKeeper(in)).measure(t.Context())
		time.Sleep(time.Minute)
		if err := os.WriteFile(in.Server().Path("table"), make([]byte, 100), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := in.Record(durable.CloneInstalled{}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * tasks.Tick)
	})
	if got := in.Observed().Bytes; got != 100 {
		t.Errorf("got %d bytes, want 100", got)
	}
}
