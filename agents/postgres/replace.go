package postgres

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/cairndb/cairn/shard"
)

// Replacements
//
// A restore or an upgrade builds new data, the staged data, beside the copy's present data. Its steps may take hours,
// so they run in the background, and Cairn polls them. They do not hold instance.calls, so the copy leads, follows and
// fails over meanwhile. switch.go puts the staged data in place.

// stagedSuffix is the suffix of the directory with the staged data.
const stagedSuffix = ".cairn-staged"

// staging is the durable state of the staged data.
type staging struct {
	Replacement uint64 // which has built the data
	Complete    bool   `json:",omitempty"` // the data may become a whole copy
	Linked      bool   `json:",omitempty"` // the data shares files with the present data; see upgrade.go
	Discarded   bool   `json:",omitempty"` // the data is being deleted

	Restore restorePlan `json:",omitzero"` // set when the files of the backup are complete
}

// replacer runs the steps of a copy's latest replacement, one at a time.
type replacer struct {
	mu    sync.Mutex
	id    uint64
	steps map[shard.Step]*step // nil if the replacement was discarded
	last  *task                // ends after all earlier tasks
}

// step is one step of a replacement. A restart of the agent forgets it, and Cairn then starts it again.
type step struct {
	shard.Replacement

	mu       sync.Mutex
	progress shard.Progress
}

// Replace implements shard.Replacer.
func (a *Agent) Replace(ctx context.Context, r shard.Replacement) (shard.Progress, error) {
	in, err := a.instance(r.Shard)
	if err != nil {
		return shard.Progress{}, err
	}
	all := &in.replacer
	all.mu.Lock()
	defer all.mu.Unlock()
	switch {
	case ctx.Err() != nil:
		return shard.Progress{}, ctx.Err()
	case r.ID > all.id:
		all.id, all.steps = r.ID, map[shard.Step]*step{}
	case r.ID < all.id || all.steps == nil:
		return shard.Progress{}, fmt.Errorf("%s %d has ended", r.Kind, r.ID)
	}
	s := all.steps[r.Step]
	if s == nil {
		s = &step{Replacement: r}
		all.steps[r.Step] = s
		all.start(func(ctx context.Context) {
			result, err := in.runStep(ctx, s)
			if result.Done = true; err != nil {
				in.log.Warn("a step of the replacement has failed", "kind", r.Kind, "step", r.Step, "error", err)
				result = shard.Progress{Failure: err.Error()}
			}
			s.setProgress(result)
		})
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.progress, nil
}

// Discard implements shard.Replacer.
func (a *Agent) Discard(ctx context.Context, id shard.ID, replacement uint64) error {
	in, err := a.instance(id)
	if err != nil {
		return err
	}
	all := &in.replacer
	all.mu.Lock()
	defer all.mu.Unlock()
	switch staged := in.state.Load().Staged; {
	case staged == staging{Replacement: replacement, Discarded: true}:
		return nil
	case replacement >= all.id:
		all.id, all.steps = replacement, nil
	case staged.Replacement == 0 || staged.Replacement > replacement || staged.Discarded:
		return nil
	default: // a later attempt has only run its check, which starts again when Cairn next asks for it
		clear(all.steps)
	}
	if err := all.stop(ctx); err != nil {
		return err
	}
	if built := in.state.Load().Staged.Replacement; built == 0 || built > replacement {
		return nil
	}
	return in.discardStaged(ctx)
}

// start cancels the running task, and runs f when that has ended. r.mu is held.
func (r *replacer) start(f func(context.Context)) {
	ctx, cancel := context.WithCancel(context.Background())
	previous, t := r.last, &task{cancel: cancel, done: make(chan struct{})}
	r.last = t
	go func() {
		defer close(t.done)
		defer cancel()
		if previous != nil {
			previous.cancel()
			<-previous.done
		}
		f(ctx)
	}()
}

// stop cancels the running task, and waits until it has ended. r.mu is held.
func (r *replacer) stop(ctx context.Context) error {
	if r.last == nil {
		return nil
	}
	r.last.cancel()
	select {
	case <-r.last.done:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("wait for the end of a restore or an upgrade: %w", ctx.Err())
	}
}

// reset stops the running task, and forgets the replacement.
func (r *replacer) reset(ctx context.Context) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.id, r.steps = 0, nil
	return r.stop(ctx)
}

// runStep returns the outcome of a step. The caller sets Done and Failure.
func (in *instance) runStep(ctx context.Context, s *step) (result shard.Progress, err error) {
	if in.state.Load().Released {
		return result, errReleased
	}
	if s.Step != shard.StepCheck && s.Step != shard.StepFinish && in.state.Load().Staged.Replacement != s.ID {
		if err := in.reclaimData(ctx); err != nil { // the Discard of an earlier attempt may not have arrived
			return result, err
		}
		if err := in.removeStaged(ctx); err != nil {
			return result, err
		}
		if err := in.update(func(st *state) { st.Staged = staging{Replacement: s.ID} }); err != nil {
			return result, err
		}
	}
	switch s.Kind {
	case shard.Restore:
		result, err = in.runRestore(ctx, s)
	case shard.Upgrade:
		result, err = in.upgradeStep(ctx, s)
	default:
		err = fmt.Errorf("this agent does not know the operation %q: update it", s.Kind)
	}
	if err == nil && s.Step == shard.StepComplete && !result.Skipped {
		err = in.update(func(st *state) { st.Staged.Complete = true })
	}
	return result, err
}

// stopServer stops the copy's task, and shuts its server down. Only the next Fence or Follow starts them again.
func (in *instance) stopServer(ctx context.Context) error {
	return in.runExclusive(ctx, func() error {
		in.stopTask()
		in.lastStart = time.Time{}
		return errors.Join(in.server.stop(ctx), in.killPrimary(ctx))
	})
}

// isSource reports whether the local copy is the one that builds the new data first.
func (s *step) isSource() bool { return s.Replica == s.Source.Replica }

// report tells the operator what the step is doing. The sizes may be 0.
func (s *step) report(activity string, bytesDone, bytesTotal int64) {
	s.setProgress(shard.Progress{Activity: activity, BytesDone: bytesDone, BytesTotal: bytesTotal})
}

func (s *step) setProgress(p shard.Progress) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.progress = p
}
