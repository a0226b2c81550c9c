// Package localtest builds copies for tests that need files, but no server.
package localtest

import (
	"encoding/json"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/shard/supervisor"
)

// New returns a copy with an empty data directory, as an agent finds it whose predecessor has stored a state.
func New(t testing.TB, st durable.State) *local.Instance {
	t.Helper()
	cfg := supervisor.Config{Directory: t.TempDir(), Listen: "db1:5432", UnresponsiveAfter: 5 * time.Second}
	m := local.NewMachine(conf.Config{Config: cfg})
	m.Settings.Store(&conf.Settings{})
	dir := filepath.Join(cfg.Directory, "0")
	text, err := json.Marshal(st)
	err = errors.Join(err, os.MkdirAll(filepath.Join(dir, "data"), 0o700))
	if err := errors.Join(err, os.WriteFile(filepath.Join(dir, "state.json"), text, 0o600)); err != nil {
		t.Fatal(err)
	}
	in, err := local.New(m, 0, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	return in
}
