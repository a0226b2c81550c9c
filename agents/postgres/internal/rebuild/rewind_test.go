package rebuild

import (
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
)

func TestWALOfAllDiscardedTimelinesIsSetAside(t *testing.T) {
	const size = 0x100 // the size of a WAL segment
	s := &Rebuilder{
		local: testInstance(t, local.State{}),
		copy:  shard.Copy{Async: true, Notify: func() {}},
	}
	discarded := []string{
		"000000020000000000000002", "000000020000000000000003", "00000003.history",
		"000000030000000000000003", "000000030000000000000004",
	}
	err := os.Mkdir(s.local.Server.Path("pg_wal"), 0o700)
	for _, name := range append([]string{"000000020000000000000001", "000000030000000000000005"}, discarded...) {
		err = errors.Join(err, os.WriteFile(s.local.Server.Path("pg_wal", name), make([]byte, size), 0o600))
	}
	if err := errors.Join(err, s.SetAside(2*size+1, shard.Position{Epoch: 3, Offset: 4*size + 1})); err != nil {
		t.Fatal(err)
	}
	saved, _ := fs.Glob(os.DirFS(filepath.Join(s.local.Dir, "set-aside", "3-401")), "*")
	if !slices.Equal(saved, discarded) {
		t.Errorf("saved %v, want %v", saved, discarded)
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
