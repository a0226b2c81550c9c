package local

import (
	"errors"
	"os"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/shard"
)

// testStandby returns a whole copy that may stream at epoch 1.
func testStandby(t *testing.T) *Instance {
	t.Helper()
	in := testInstance(t, durable.State{Phase: durable.Whole, Epoch: 1, Attached: 1})
	err := errors.Join(os.WriteFile(in.server.Path("PG_VERSION"), nil, 0o600), in.server.MarkStandby(),
		os.Mkdir(in.server.Path("pg_replslot"), 0o700), in.Configure(Role{Primary: "db2:5432"}))
	if err != nil {
		t.Fatal(err)
	}
	return in
}

func TestNewEpochRevokesPasswordForFormerPrimary(t *testing.T) {
	for e, want := range map[shard.Epoch]bool{1: true, 2: false} {
		in := testStandby(t)
		if err := in.Accept(t.Context(), e); err != nil {
			t.Fatal(err)
		}
		if got, err := os.ReadFile(in.dialer.Passfile()); err != nil || (len(got) > 0) != want {
			t.Errorf("epoch %d: got %q and error %v, want a password: %t", e, got, err, want)
		}
	}
}

func TestOnlyRecoverySupersedesData(t *testing.T) {
	for e, want := range map[shard.Epoch]bool{2: false, 1 << 63: true} { // the high bits count the recoveries
		in := testStandby(t)
		if err := in.Accept(t.Context(), e); err != nil || in.State().Superseded != want {
			t.Errorf("epoch %d: got %+v and error %v, want Superseded = %t", e, in.State(), err, want)
		}
	}
}
