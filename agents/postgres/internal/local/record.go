package local

import (
	"errors"
	"log/slog"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// recorder owns the durable state of a copy. It is the only code that writes state.json.
type recorder struct {
	store *disk.Store[durable.State]
	stamp stampFile
	log   *slog.Logger
}

// State returns the durable state. It never waits for the disk.
func (in *Instance) State() durable.State { return in.recorder.state() }

// Record changes the state according to an event, durably. After an error, the state is unchanged, and the caller must
// not do what the event announces. An event that is unexpected in the state is such an error, and a panic in tests.
func (in *Instance) Record(e durable.Event) error { return in.recorder.record(e) }

// Forget removes the state of a copy that was dropped.
func (in *Instance) Forget() error {
	if err := errors.Join(in.Data().ForgetLabel(), in.recorder.store.RemoveFile()); err != nil {
		return err
	}
	in.ForgetServer()
	in.recorder.store.Reset()
	return nil
}

func (r *recorder) state() durable.State { return *r.store.Load() }

func (r *recorder) record(e durable.Event) error {
	var from, to durable.State
	var nextErr error
	err := r.store.Update(func(s *durable.State) {
		from = *s
		if to, nextErr = r.next(from, e); nextErr == nil {
			*s = to
		}
	})
	_, isUnexpected := errors.AsType[*durable.UnexpectedError](nextErr)
	assert.Debug(!isUnexpected, "%v", nextErr)
	if err := errors.Join(nextErr, err); err != nil {
		return err
	}
	if before, after := from.Summary(), to.Summary(); before != after {
		r.log.Info("the state has changed", "event", durable.Name(e), "from", before, "to", after)
	}
	return nil
}

// next calls durable.Next, and moves the stamp as that requires. The store holds Instance.files meanwhile, so
// AdvanceStamp cannot change the stamp.
func (r *recorder) next(from durable.State, e durable.Event) (durable.State, error) {
	to, err := durable.Next(from, e, nil /* dataStamp */)
	if errors.Is(err, durable.ErrNeedsStamp) {
		stamp, err := r.stamp.read()
		if err != nil {
			return from, err
		}
		return durable.Next(from, e, &stamp)
	}
	if err == nil && durable.ReturnsStamp(from, to) {
		err = r.stamp.write(from.Stamp)
	}
	return to, err
}
