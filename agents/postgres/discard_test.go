package postgres

import (
	"log/slog"
	"os"
	"testing"

	"github.com/cairndb/cairn/shard"
)

// A Check of attempt 10 reaches the agent before the Discard of attempt 9.
func TestDiscardAfterLaterCheck(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	cfg := Config{Directory: t.TempDir(), Listen: "localhost:5432"}
	in, err := newInstance(newMachine(cfg), 0, slog.New(slog.DiscardHandler))
	must(err)
	r := newReplacer(in, newKeeper(in))
	data := in.server.data
	must(os.MkdirAll(data+"/global", 0o700))
	must(os.MkdirAll(data+stagedSuffix, 0o700))
	must(os.WriteFile(data+"/PG_VERSION", []byte("15"), 0o600))
	must(os.WriteFile(data+"/global/pg_control.old", []byte("renamed by pg_upgrade"), 0o600))
	must(in.state.update(func(s *state) { s.Phase, s.Staged = whole, staging{Replacement: 9, Linked: true} }))
	_, err = r.poll(t.Context(), shard.Replacement{ID: 10, Kind: shard.Restore, Step: shard.StepCheck,
		Options: map[string]string{"latest": "true"}})
	must(err)
	must(r.discard(t.Context(), 9))
	<-r.last.done
	if exists(data + stagedSuffix) {
		t.Errorf("Discard has returned nil, but the staged data remains: %+v", in.state.Load().Staged)
	}
	if !exists(data + "/global/pg_control") {
		t.Error("the present data has no pg_control, and cannot start")
	}
}
