package local

import (
	"encoding/binary"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

const (
	testSystemID              = 77
	afterRecovery shard.Epoch = 1 << 63 // the high bits count the recoveries
)

var testPosition = shard.Position{Epoch: 3, Offset: 500}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// writeDataDir creates the files by which the agent recognizes the data directory of a standby.
func writeDataDir(t *testing.T, dir string, systemID uint64) {
	t.Helper()
	must(t, os.MkdirAll(filepath.Join(dir, "global"), 0o700))
	must(t, os.MkdirAll(filepath.Join(dir, "pg_replslot"), 0o700))
	for name, content := range map[string][]byte{
		"PG_VERSION":        []byte("15"),
		"global/pg_control": binary.NativeEndian.AppendUint64(nil, systemID),
		"postgresql.conf":   nil,
		"standby.signal":    nil,
	} {
		must(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
	}
}

// stampedCopy returns a whole standby that has accepted epoch 1, and its stamp.
func stampedCopy(t *testing.T) (*Instance, shard.Stamp) {
	t.Helper()
	in := testInstance(t, durable.State{Phase: durable.Whole, Epoch: 1, SystemID: testSystemID})
	writeDataDir(t, in.server.Data, testSystemID)
	stamp := in.AdvanceStamp()
	if stamp == 0 {
		t.Fatalf("the copy got no stamp: %v", in.Status().Conditions)
	}
	return in, stamp
}

// reopen returns the copy as the next agent finds it.
func reopen(t *testing.T, in *Instance) *Instance {
	t.Helper()
	next, err := New(in.machine, in.id, in.log)
	must(t, err)
	return next
}

// unmount takes the data directory away until the result is called.
func unmount(t *testing.T, in *Instance) (mount func()) {
	t.Helper()
	volume := filepath.Join(t.TempDir(), "data")
	must(t, os.Rename(in.server.Data, volume))
	return func() { must(t, os.Rename(volume, in.server.Data)) }
}

func wantStamp(t *testing.T, in *Instance, want shard.Stamp) {
	t.Helper()
	if got, err := in.currentStamp(); got != want || err != nil {
		t.Errorf("%s: got the stamp %d and error %v, want %d", in.State().Summary(), got, err, want)
	}
}

func TestCopyUnderRepairReportsItsFloorAndStamp(t *testing.T) {
	rewind, other := durable.RewindBegan{At: testPosition}, shard.Position{Epoch: 1}
	installed := durable.CloneInstalled{SystemID: testSystemID}
	for name, events := range map[string][]durable.Event{
		"archive":       {durable.CatchUpBegan{At: testPosition}},
		"rewind":        {rewind, durable.RewindEnded{}},
		"clone":         {durable.CloneWritten{At: testPosition}, installed},
		"two rewinds":   {rewind, durable.RewindEnded{}, durable.RewindBegan{At: other}, durable.RewindEnded{}},
		"failed rewind": {rewind, durable.RewindEnded{}, durable.RepairFailed{}, durable.CloneWritten{}, installed},
	} {
		t.Run(name, func(t *testing.T) {
			in, stamp := stampedCopy(t)
			want := shard.Held{
				Position:  testPosition,
				Origin:    shard.Origin{History: uint64(testPosition.Epoch)},
				Candidacy: shard.Candidacy{Stamp: stamp},
			}
			for i, e := range events {
				must(t, in.Record(e))
				must(t, os.RemoveAll(in.server.Path(stampPath))) // as the tools do
				in = reopen(t, in)
				if got, err := in.Fence(t.Context(), shard.Epoch(2+i)); got != want || err != nil {
					t.Errorf("after %s: got %+v and error %v, want %+v", durable.Name(e), got, err, want)
				}
				if in.AdvanceStamp() != 0 || in.Status().Held.Whole {
					t.Errorf("after %s, the copy counts as whole", durable.Name(e))
				}
			}
			must(t, in.Record(durable.CaughtUp{}))
			wantStamp(t, reopen(t, in), stamp)
		})
	}
}

func TestPhaseStaysIfStampCannotMove(t *testing.T) {
	for phase, e := range map[durable.Phase]durable.Event{
		durable.Whole:      durable.RewindBegan{},
		durable.Recovering: durable.CaughtUp{},
	} {
		in := testInstance(t, durable.State{Phase: phase})
		must(t, os.MkdirAll(in.server.Path(stampPath), 0o700)) // neither readable nor writable
		if err := in.Record(e); err == nil || in.State().Phase != phase || reopen(t, in).State().Phase != phase {
			t.Errorf("%s: got %q and error %v, want an error", durable.Name(e), in.State().Summary(), err)
		}
	}
}

func TestStateStaysIfItCannotBeStored(t *testing.T) {
	in, _ := stampedCopy(t)
	path := filepath.Join(in.dir, "state.json")
	must(t, os.Remove(path))
	must(t, os.MkdirAll(filepath.Join(path, "obstacle"), 0o700))
	if err := in.Accept(t.Context(), 2); err == nil || in.State().Epoch != 1 {
		t.Errorf("got epoch %d and error %v, want epoch 1 and an error", in.State().Epoch, err)
	}
}

func TestUnexpectedEventChangesNothing(t *testing.T) {
	in, _ := stampedCopy(t)
	want := in.State()
	defer func() {
		if panicked := recover() != nil; !panicked || in.State() != want || reopen(t, in).State() != want {
			t.Errorf("got %+v and a panic: %t, want the former state and a panic", in.State(), panicked)
		}
	}()
	t.Error(in.Record(durable.RewindEnded{}))
}

func TestStampAdvancesOnlyWhileCopyIsActive(t *testing.T) {
	in, first := stampedCopy(t)
	for i, step := range []struct {
		act  func()
		want shard.Stamp
	}{
		{func() {}, 0},
		{in.MarkActive, first + 1},
		{func() { in.Observe(func(o *Observation) { o.Held.Position = testPosition }) }, first + 2},
		{func() {}, 0},
		{func() { in = reopen(t, in) }, first + 3},
	} {
		step.act()
		if got := in.AdvanceStamp(); got != step.want {
			t.Errorf("step %d: got %d, want %d", i, got, step.want)
		}
	}
	must(t, in.Record(durable.Released{}))
	in.MarkActive()
	in.AdvanceStamp()
	wantStamp(t, in, first+3)
}

func TestInvalidStampCountsAsNone(t *testing.T) {
	for _, text := range []string{"", "not a number\n", "ffffffffffffffff\n"} {
		in, _ := stampedCopy(t)
		must(t, os.WriteFile(in.server.Path(stampPath), []byte(text), 0o600))
		wantStamp(t, in, 0)
	}
}

// The directory may be an older snapshot, which only its own stamp reveals.
func TestReturningDirectoryKeepsItsStamp(t *testing.T) {
	in, stamp := stampedCopy(t)
	mount := unmount(t, in)
	if _, err := in.Fence(t.Context(), 2); err == nil || !in.Status().Held.Missing {
		t.Errorf("got %+v and error %v, want a missing copy that does not answer", in.Status().Held, err)
	}
	must(t, in.Record(durable.FollowBegan{Lost: true, Stamp: stamp + 100}))
	mount()
	must(t, in.CheckData(t.Context()))
	if st := in.State(); st.Phase != durable.Whole || st.MayHaveOnlyCopy() {
		t.Errorf("got %q, want a whole copy", st.Summary())
	}
	wantStamp(t, in, stamp)
}

func TestDirectoryThatMissedARecoveryIsSuperseded(t *testing.T) {
	in, _ := stampedCopy(t)
	mount := unmount(t, in)
	must(t, in.Accept(t.Context(), afterRecovery))
	mount()
	must(t, in.CheckData(t.Context()))
	if st := reopen(t, in).State(); !st.Superseded {
		t.Errorf("got %q, want a superseded copy", st.Summary())
	}
}

func TestFloorFromBeforeARecoveryCountsUntilThereIsALeader(t *testing.T) {
	in, _ := stampedCopy(t)
	must(t, in.Record(durable.RewindBegan{At: testPosition}))
	for i, want := range []shard.Position{testPosition, {}} {
		if got, err := in.Fence(t.Context(), afterRecovery+shard.Epoch(i)); got.Position != want || err != nil {
			t.Errorf("election %d: got %+v and error %v, want %v", i, got, err, want)
		}
		must(t, in.Record(durable.FollowBegan{}))
	}
}

func TestCheckDataRefusesWhatTheStateDoesNotDescribe(t *testing.T) {
	for name, tamper := range map[string]func(*Instance){
		"another cluster":    func(in *Instance) { writeDataDir(t, in.server.Data, testSystemID+1) },
		"promoted by hand":   func(in *Instance) { must(t, os.Remove(in.server.Path("standby.signal"))) },
		"data of a stranger": func(in *Instance) { must(t, in.Forget()) },
	} {
		in, _ := stampedCopy(t)
		tamper(in)
		want := in.State()
		if err := in.Accept(t.Context(), 2); !tasks.IsRefusal(err) || reopen(t, in).State() != want {
			t.Errorf("%s: got %+v and error %v, want a refusal", name, in.State(), err)
		}
	}
}

func TestPausedCopyIsNotLost(t *testing.T) {
	in, _ := stampedCopy(t)
	must(t, in.Record(durable.PauseSet{Paused: true}))
	unmount(t, in)
	if err := in.CheckData(t.Context()); !errors.Is(err, ErrPaused) || in.State().Phase != durable.Whole {
		t.Errorf("got %q and error %v, want a whole copy and ErrPaused", in.State().Summary(), err)
	}
}

func TestFencedPrimaryCanOnlyStartAsStandby(t *testing.T) {
	in, _ := stampedCopy(t)
	must(t, in.Record(durable.Promoted{Epoch: 1, Async: true}))
	must(t, os.Remove(in.server.Path("standby.signal")))
	must(t, in.Accept(t.Context(), 2))
	st := reopen(t, in).State()
	if st.IsPrimary() || !st.MayHaveOnlyCopy() || st.Epoch != 2 || in.PromotedByHand() {
		t.Errorf("got %+v, want a former primary at epoch 2 that has standby.signal", st)
	}
	p := in.Parameters(Role{}, st)
	if p["cairn.unverified"] != "true" || p["cairn.epoch"] != "" || p["primary_conninfo"] != "" {
		t.Errorf("got %v, want the settings of an unverified standby without a primary", p)
	}
}

func TestReleasedPrimaryRestartsAsPrimary(t *testing.T) {
	for _, isPrimary := range []bool{true, false} {
		in, _ := stampedCopy(t)
		if isPrimary {
			must(t, in.Record(durable.Promoted{Epoch: 1}))
		}
		must(t, in.Release())
		_, err := os.Stat(in.server.Path("standby.signal"))
		if !reopen(t, in).State().Released || errors.Is(err, fs.ErrNotExist) != isPrimary {
			t.Errorf("got %q, and for standby.signal the error %v", in.State().Summary(), err)
		}
	}
}

// The standby may have received commits from an asynchronous leader that the present leader lacks.
func TestCloneKeepsAsynchronousDataThatWasNotComparedWithLeader(t *testing.T) {
	for epoch, wantKept := range map[shard.Epoch]int{1: 0, 2: 1} {
		in, _ := stampedCopy(t)
		in.LabelRedundant()
		must(t, in.Record(durable.EpochAccepted{Epoch: epoch}))
		in.SetLatestCopy(shard.Copy{Epoch: epoch, Mode: shard.Mode{Async: true}})
		clone := in.dirs.NewData()
		writeDataDir(t, clone.Data, testSystemID)
		must(t, in.Record(durable.CloneWritten{At: testPosition}))
		must(t, in.Install(clone, durable.CloneInstalled{SystemID: testSystemID}))
		if kept, err := in.Data().ListKept(t.Context()); len(kept) != wantKept || err != nil {
			t.Errorf("at epoch %d: got the kept data %v and the error %v, want %d", epoch, kept, err, wantKept)
		}
	}
}
