package replace

import (
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// The test takes the first steps of a switch by hand, and lets a new agent take the rest.
func TestSwitchCompletesAfterCrash(t *testing.T) {
	const version, kept = "PG_15_0", ".cairn-kept-1"
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	for taken := 0; ; taken++ {
		cfg := conf.Config{Config: supervisor.Config{Directory: t.TempDir(), Listen: "localhost:5432"}}
		location := t.TempDir()
		open := func() *local.Instance {
			in, err := local.New(local.NewMachine(cfg), 0, slog.New(slog.DiscardHandler))
			must(err)
			return in
		}
		in := open()
		data := in.Server().Data
		directory := func(suffix string) string { return in.Dirs().SiblingDir(location, suffix) }
		link := func(data, location string) {
			must(os.RemoveAll(data + "/pg_tblspc"))
			must(os.MkdirAll(data+"/pg_tblspc", 0o700))
			must(os.Symlink(location, data+"/pg_tblspc/1"))
		}
		move := func(from, to string) {
			must(os.MkdirAll(to, 0o700))
			must(os.Rename(filepath.Join(from, version), filepath.Join(to, version)))
		}
		files := []string{"global/pg_control", "pg_tblspc/1/" + version + "/table"}
		create := func(data, location, content string) {
			must(os.MkdirAll(location, 0o700))
			link(data, location)
			must(os.WriteFile(data+"/PG_VERSION", []byte("15"), 0o600))
			for _, name := range files {
				must(os.MkdirAll(filepath.Dir(filepath.Join(data, name)), 0o700))
				must(os.WriteFile(filepath.Join(data, name), []byte(content), 0o600))
			}
		}
		create(data, location, "old")
		create(data+local.StagedSuffix, directory(local.StagedSuffix), "new")
		must(in.Record(durable.Initialized{}))
		must(in.Record(durable.StagingBegan{Replacement: 9}))
		must(in.Record(durable.StagingCompleted{}))
		must(in.Dirs().RecordOwnedDir(filepath.Join(location, version)))
		must(in.Dirs().RecordOwnedDir(directory(local.StagedSuffix)))
		steps := []func(){
			func() { must(in.Record(durable.SwitchBegan{Epoch: 5, KeepAs: kept})) },
			func() { move(location, directory(kept)) },
			func() { link(data, directory(kept)) },
			func() { must(os.Rename(data, data+kept)) },
			func() { must(in.Record(durable.SwitchVacated{})) },
			func() { move(directory(local.StagedSuffix), location) },
			func() { link(data+local.StagedSuffix, location) },
			func() { must(os.Rename(data+local.StagedSuffix, data)) },
		}
		if taken == len(steps) {
			return
		}
		for _, step := range steps[:taken+1] {
			step()
		}
		in = open()
		r := New(in, archive.NewKeeper(in))
		for _, want := range []bool{true, false} { // a repeated call must not set the new data aside
			switched, err := r.SwitchLineage(t.Context(), 5, shard.Lineage{ID: 9, Prepared: true})
			if err != nil || switched != want {
				t.Fatalf("after step %d: got switched = %t and error %v, want %t", taken, switched, err, want)
			}
		}
		if st := in.State(); st.Phase != durable.Whole || st.Lineage != 9 || st.Epoch != 5 {
			t.Errorf("after step %d: got %+v, want a whole copy of lineage 9 at epoch 5", taken, st)
		}
		for dir, want := range map[string]string{data: "new", data + kept: "old"} {
			for _, name := range files {
				if got, err := os.ReadFile(filepath.Join(dir, name)); string(got) != want {
					t.Errorf("after step %d: %s of %s has %q (%v), want %q", taken, name, dir, got, err, want)
				}
			}
		}
	}
}

// A Check of attempt 10 reaches the agent before the Discard of attempt 9.
func TestDiscardAfterLaterCheck(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	cfg := conf.Config{Config: supervisor.Config{Directory: t.TempDir(), Listen: "localhost:5432"}}
	in, err := local.New(local.NewMachine(cfg), 0, slog.New(slog.DiscardHandler))
	must(err)
	r := New(in, archive.NewKeeper(in))
	data := in.Server().Data
	must(os.MkdirAll(data+"/global", 0o700))
	must(os.MkdirAll(data+local.StagedSuffix, 0o700))
	must(os.WriteFile(data+"/PG_VERSION", []byte("15"), 0o600))
	must(os.WriteFile(data+"/global/pg_control.old", []byte("renamed by pg_upgrade"), 0o600))
	must(in.Record(durable.Initialized{}))
	must(in.Record(durable.StagingBegan{Replacement: 9}))
	must(in.Record(durable.UpgradeBegan{Linked: true}))
	_, err = r.Poll(t.Context(), shard.Replacement{ID: 10, Kind: shard.Restore, Step: shard.StepCheck,
		Options: map[string]string{"latest": "true"}})
	must(err)
	must(r.Discard(t.Context(), 9))
	<-r.last.done
	if disk.Exists(data + local.StagedSuffix) {
		t.Errorf("Discard has returned nil, but the staged data remains: %+v", in.State().Staged)
	}
	if !disk.Exists(data + "/global/pg_control") {
		t.Error("the present data has no pg_control, and cannot start")
	}
}
