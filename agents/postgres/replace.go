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
	local   *instance
	archive *keeper
	stage   stage

	mu    sync.Mutex
	id    uint64
	steps map[shard.Step]*step // nil if the replacement was discarded
	last  *background          // ends after all earlier tasks
}

// background is a task of the replacer.
type background struct {
	cancel context.CancelFunc
	done   chan struct{}
}

// step is one step of a replacement. A restart of the agent forgets it, and Cairn then starts it again.
type step struct {
	shard.Replacement

	mu       sync.Mutex
	progress shard.Progress
}

// newReplacer returns the replacer of a copy.
func newReplacer(in *instance, k *keeper) *replacer {
	return &replacer{local: in, archive: k, stage: stage{in}}
}

// Replace implements shard.Replacer.
func (a *Agent) Replace(ctx context.Context, r shard.Replacement) (shard.Progress, error) {
	m, err := a.copyOf(r.Shard)
	if err != nil {
		return shard.Progress{}, err
	}
	return m.replacer.poll(ctx, r)
}

// poll returns the progress of a step. The first call for a step starts it.
func (r *replacer) poll(ctx context.Context, req shard.Replacement) (shard.Progress, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case ctx.Err() != nil:
		return shard.Progress{}, ctx.Err()
	case req.ID > r.id:
		r.id, r.steps = req.ID, map[shard.Step]*step{}
	case req.ID < r.id || r.steps == nil:
		return shard.Progress{}, fmt.Errorf("%s %d has ended", req.Kind, req.ID)
	}
	s := r.steps[req.Step]
	if s == nil {
		s = &step{Replacement: req}
		r.steps[req.Step] = s
		r.start(func(ctx context.Context) {
			result, err := r.runStep(ctx, s)
			result.Done = true
			if err != nil {
				r.local.log.Warn("a step of the replacement has failed", "kind", req.Kind, "step", req.Step, "error", err)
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
	m, err := a.copyOf(id)
	if err != nil {
		return err
	}
	return m.replacer.discard(ctx, replacement)
}

// discard ends a replacement, and gives up the data that it or an earlier one has staged.
func (r *replacer) discard(ctx context.Context, replacement uint64) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch staged := r.local.state.Load().Staged; {
	case staged == staging{Replacement: replacement, Discarded: true}:
		return nil
	case replacement >= r.id:
		r.id, r.steps = replacement, nil
	case staged.Replacement == 0 || staged.Replacement > replacement || staged.Discarded:
		return nil
	default: // a later attempt has only run its check, which starts again when Cairn next asks for it
		clear(r.steps)
	}
	if err := r.stop(ctx); err != nil {
		return err
	}
	if built := r.local.state.Load().Staged.Replacement; built == 0 || built > replacement {
		return nil
	}
	return r.discardStaged(ctx)
}

// start cancels the running task, and runs f when that has ended. r.mu is held.
func (r *replacer) start(f func(context.Context)) {
	ctx, cancel := context.WithCancel(context.Background())
	previous, t := r.last, &background{cancel: cancel, done: make(chan struct{})}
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

// drop ends the replacement of a copy that is being dropped, and deletes the staged data.
func (r *replacer) drop(ctx context.Context) error {
	if err := r.reset(ctx); err != nil || r.local.state.Load().Staged.Replacement == 0 {
		return err
	}
	return r.stage.remove(ctx)
}

// runStep returns the outcome of a step. The caller sets Done and Failure.
func (r *replacer) runStep(ctx context.Context, s *step) (result shard.Progress, err error) {
	if r.local.state.Load().Released {
		return result, errReleased
	}
	if s.Step != shard.StepCheck && s.Step != shard.StepFinish && r.local.state.Load().Staged.Replacement != s.ID {
		if err := r.stage.reclaimData(ctx); err != nil { // the Discard of an earlier attempt may not have arrived
			return result, err
		}
		if err := r.stage.remove(ctx); err != nil {
			return result, err
		}
		if err := r.local.state.update(func(st *state) { st.Staged = staging{Replacement: s.ID} }); err != nil {
			return result, err
		}
	}
	switch s.Kind {
	case shard.Restore:
		result, err = r.newRestore(s).run(ctx)
	case shard.Upgrade:
		result, err = r.upgradeStep(ctx, s)
	default:
		err = fmt.Errorf("this agent does not know the operation %q: update it", s.Kind)
	}
	if err == nil && s.Step == shard.StepComplete && !result.Skipped {
		err = r.local.state.update(func(st *state) { st.Staged.Complete = true })
	}
	return result, err
}

// stopServer stops the copy's task, and shuts its server down. Only the next Fence or Follow starts them again.
func (in *instance) stopServer(ctx context.Context) error {
	return in.calls.runExclusive(ctx, func() error {
		in.calls.stopTask()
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
