package supervisor

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/profile"
)

// switchingAgent has a storage whose copy has the data "former", and has staged the data "restored" for lineage 7.
type switchingAgent struct {
	*testing.T
	*Storage
	dir string
}

func newSwitchingAgent(t *testing.T) *switchingAgent {
	a := &switchingAgent{T: t, dir: t.TempDir()}
	a.restart()
	staged, err := a.StagingDir(0, 7)
	a.must(err)
	for dir, content := range map[string]string{filepath.Join(a.dir, "0", "data"): "former", staged: "restored"} {
		a.must(os.MkdirAll(dir, 0o700))
		a.must(os.WriteFile(filepath.Join(dir, "rows"), []byte(content), 0o600))
	}
	return a
}

func (a *switchingAgent) restart() {
	cfg := Config{Directory: a.dir, Listen: "db1:7000"}
	cfg.SetDefaults(profile.Profile{Name: "test"})
	s, err := OpenStorage(cfg, Options{
		Guarantees: shard.Guarantees{Fencing: shard.FencingModule},
		NewDriver:  func(Server) (Driver, error) { return nil, errors.New("this test starts no server") },
	}, slog.New(slog.DiscardHandler))
	a.must(err)
	a.Storage = s
	a.Cleanup(func() {
		for _, m := range s.allCopies() {
			m.disks.Stop()
			m.router.Close()
		}
	})
}

func (a *switchingAgent) must(err error) {
	a.Helper()
	if err != nil {
		a.Fatal(err)
	}
}

// want compares the content of the data directory, followed by that of all directories beside it.
func (a *switchingAgent) want(contents ...string) {
	a.Helper()
	var got []string
	files, _ := filepath.Glob(filepath.Join(a.dir, "0", "data*", "rows"))
	for _, name := range files {
		content, err := os.ReadFile(name)
		a.must(err)
		got = append(got, string(content))
	}
	if !slices.Equal(got, contents) {
		a.Fatalf("got %q in %q, want %q", got, files, contents)
	}
}

func TestSwitchIsCompletedAfterCrash(t *testing.T) {
	a := newSwitchingAgent(t)
	lineage := shard.Lineage{ID: 7, Prepared: true}
	a.must(a.Switch(t.Context(), 0, 5, lineage))
	a.want("restored", "former")

	// The agent was killed after it had installed the data, and before it stored that.
	m, err := a.copyOf(0)
	a.must(err)
	a.must(m.record(func(l *ledger) { *l = ledger{Epoch: 5, Switching: 7} }))
	a.restart()
	a.must(a.Switch(t.Context(), 0, 5, lineage))
	a.want("restored", "former")
	if all, _ := a.Status(t.Context()); len(all) != 1 || !all[0].Held.Whole {
		t.Errorf("got the status %+v, want a whole copy", all)
	}
}

func TestCopyKeepsItsLineageWhenItIsCreatedAgain(t *testing.T) {
	a := newSwitchingAgent(t)
	a.must(a.Switch(t.Context(), 0, 5, shard.Lineage{ID: 7}))
	a.want("former") // the staged data was not ready in time
	if held, err := a.Fence(t.Context(), 0, 5); err != nil || !held.Missing {
		t.Errorf("got %+v and the error %v, want a missing copy", held, err)
	}
	a.must(a.SetAside(t.Context(), 0, nil /* note */))
	m, err := a.copyOf(0)
	a.must(err)
	a.must(m.record((*ledger).create))
	if got := m.store.Load().Lineage; got != 7 {
		t.Errorf("got the lineage %d, want 7: the next Switch would set the new data aside", got)
	}
}

func TestLateSwitchChangesNothing(t *testing.T) {
	a := newSwitchingAgent(t)
	_, err := a.Fence(t.Context(), 0, 6)
	a.must(err)
	if err := a.Switch(t.Context(), 0, 5, shard.Lineage{ID: 7, Prepared: true}); err == nil {
		t.Error("a switch at epoch 5 has succeeded after epoch 6")
	}
	a.want("former", "restored")
	a.must(a.Drop(t.Context(), 0))
	a.want("former") // it has no label, so it is kept
}
