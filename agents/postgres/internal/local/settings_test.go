package local

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/shard/supervisor"
)

func TestUpkeepKeepsConcurrentEditsOfHBA(t *testing.T) {
	in := testInstance(t, durable.State{})
	if _, err := in.writeHBA(""); err != nil {
		t.Fatal(err)
	}
	file, err := os.OpenFile(in.server.Path("pg_hba.conf"), os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()

	var operator sync.WaitGroup
	var done atomic.Bool
	defer operator.Wait()
	operator.Go(func() {
		defer done.Store(true)
		for i := range 20_000 {
			if _, err := fmt.Fprintf(file, "local all user%d peer\n", i); err != nil {
				t.Error(err)
				return
			}
		}
	})
	for !done.Load() {
		if replaced, err := in.writeHBA(""); replaced || err != nil {
			t.Fatalf("got replaced = %t and error %v, want the operator's file left alone", replaced, err)
		}
	}
}

func TestUpkeepKeepsHBAThatIsWrittenInSteps(t *testing.T) {
	in := testInstance(t, durable.State{})
	path := in.server.Path("pg_hba.conf")
	editor, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer editor.Close()
	want := in.machine.HBARules(in.machine.Settings.Load())
	for _, part := range []string{"local all a peer\nlocal al", "l b peer\n", "", "local all c peer\n"} {
		_, writeErr := editor.WriteString(part)
		_, upkeepErr := in.writeHBA("")
		got, readErr := os.ReadFile(path)
		want += part
		if err := errors.Join(writeErr, upkeepErr, readErr); err != nil || string(got) != want {
			t.Fatalf("got %q and the error %v, want %q", got, err, want)
		}
	}
	closeErr := editor.Close()
	changed, err := in.writeHBA("")
	if err := errors.Join(closeErr, err); err != nil || changed {
		t.Errorf("after the last step: got changed = %t and the error %v, want no change", changed, err)
	}
	if in.replacedHBA.file != nil && runtime.GOOS == "linux" {
		t.Error("the agent keeps the former file open, although its writer has finished")
	}
}

func TestUnarchivedWALNeverLowersWALKeepSize(t *testing.T) {
	s := durable.State{KeepWALBytes: 256 << 20}
	for value, want := range map[string]bool{
		"0":      true,
		"255":    true,
		"256":    false,
		"200MB":  true,
		"1 GB":   false,
		"0.5GB":  false,
		"4096kB": true,
		"1TB":    false,
	} {
		if got := RaisesWALKeepSize(s, value); got != want {
			t.Errorf("wal_keep_size = %s: got %t, want %t", value, got, want)
		}
	}
}

// testInstance returns a copy in the given state, with an empty data directory and no server.
func testInstance(t *testing.T, st durable.State) *Instance {
	t.Helper()
	cfg := supervisor.Config{Directory: t.TempDir(), Listen: "db1:5432", UnresponsiveAfter: 5 * time.Second}
	m := NewMachine(conf.Config{Config: cfg})
	m.Settings.Store(&conf.Settings{})
	in, err := New(m, 0, slog.New(slog.DiscardHandler))
	if err == nil {
		err = errors.Join(os.MkdirAll(in.server.Data, 0o700),
			in.recorder.store.Update(func(s *durable.State) { *s = st }))
	}
	if err != nil {
		t.Fatal(err)
	}
	return in
}
