package checks

import (
	"errors"
	"log/slog"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/shard/supervisor"
)

func TestLargeCopyReportsLongCopyTime(t *testing.T) {
	in := testInstance(t, local.State{Phase: local.Whole})
	sparse := in.Server.Path("table")
	if err := errors.Join(os.WriteFile(sparse, nil, 0o600), os.Truncate(sparse, 100<<30)); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		go NewWatcher(in, nil).measure(t.Context())
		synctest.Wait()
	})
	if got := in.Observed.Load().CopyTime; got < time.Hour {
		t.Errorf("got %s for 100 GiB, want more than an hour", got)
	}
}

func TestCopyIsMeasuredWhenItsCloneEnds(t *testing.T) {
	in := testInstance(t, local.State{Phase: local.Partial})
	synctest.Test(t, func(t *testing.T) {
		go NewWatcher(in, nil).measure(t.Context())
		time.Sleep(time.Minute)
		if err := os.WriteFile(in.Server.Path("table"), make([]byte, 100), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := in.State.Update(func(s *local.State) { s.Phase = local.Recovering }); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * supervisor.Tick)
	})
	if got := in.Observed.Load().Bytes; got != 100 {
		t.Errorf("got %d bytes, want 100", got)
	}
}

// testInstance returns a copy in the given state, with an empty data directory and no server.
func testInstance(t *testing.T, st local.State) *local.Instance {
	t.Helper()
	cfg := supervisor.Config{Directory: t.TempDir(), Listen: "db1:5432", UnresponsiveAfter: 5 * time.Second}
	m := local.NewMachine(conf.Config{Config: cfg})
	m.Settings.Store(&conf.Settings{})
	in, err := local.New(m, 0, slog.New(slog.DiscardHandler))
	if err == nil {
		err = errors.Join(os.MkdirAll(in.Server.Data, 0o700), in.State.Update(func(s *local.State) { *s = st }))
	}
	if err != nil {
		t.Fatal(err)
	}
	return in
}
