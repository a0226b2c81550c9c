package postgres

import (
	"log/slog"
	"reflect"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/shard/supervisor"
)

func TestNextAgentLayersStoredDocumentOverFile(t *testing.T) {
	document, err := conf.ParseDocument(
		[]byte(`{"parameters": {"WORK_MEM": 10000000, "jit": false}, "pg_hba": ["local all all reject"]}`))
	if err != nil {
		t.Fatal(err)
	}
	cfg := Config{
		Config: supervisor.Config{Directory: t.TempDir()},
		Settings: Settings{
			Parameters: map[string]string{"Work_Mem": "1MB", "lock_timeout": "3s"},
			HBA:        []string{"local all all peer"},
		},
	}
	if err := (&Agent{cfg: &cfg}).writeDocument(document); err != nil {
		t.Fatal(err)
	}
	next := &Agent{cfg: &cfg}
	stored, err := next.readDocument()
	if err != nil {
		t.Fatal(err)
	}
	want := &Settings{
		Parameters: map[string]string{"work_mem": "10000000", "jit": "false", "lock_timeout": "3s"},
		HBA:        []string{"local all all reject", "local all all peer"},
	}
	if got := (conf.Layers{File: cfg.Settings, Document: stored}).Merged(); !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestCopyAfterADropHasTimeToBecomeHealthy(t *testing.T) {
	cfg := Config{Config: supervisor.Config{Directory: t.TempDir(), Listen: "db1:5432"}}
	in, err := local.New(local.NewMachine(cfg), 0, slog.New(slog.DiscardHandler))
	if err == nil {
		err = manage(in).drop(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	if since := time.Since(in.Observed().HealthyAt); since > unhealthyAfter {
		t.Errorf("a new copy would count as unhealthy for %v already", since)
	}
}
