// Package replace runs the steps of a restore or a major upgrade, and switches a copy to the data that they have built.
// restore_plan.go decides which backup and which timeline a restore uses.
package replace

import (
	"context"
	"fmt"
	"sync"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/shard"
)

// Replacements
//
// A restore or an upgrade builds new data, the staged data, beside the copy's present data. Its steps may take hours,
// so they run in the background, and Cairn polls them. They do not hold local.Instance.Calls, so the copy leads,
// follows and fails over meanwhile. switch.go puts the staged data in place.

// Replacer runs the steps of a copy's latest replacement, one at a time.
type Replacer struct {
	local   *local.Instance
	archive *archive.Keeper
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

// New returns the replacer of a copy.
func New(in *local.Instance, k *archive.Keeper) *Replacer {
	return &Replacer{local: in, archive: k, stage: stage{in}}
}

// Poll returns the progress of a step. The first call for a step starts it.
func (r *Replacer) Poll(ctx context.Context, req shard.Replacement) (shard.Progress, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case ctx.Err() != nil:
		return shard.Progress{}, ctx.Err()
	case req.ID > r.id:
		r.id = req.ID
		r.steps = map[shard.Step]*step{}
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
				r.local.Log().Warn("a step of the replacement has failed",
					"kind", req.Kind, "step", req.Step, "error", err)
				result = shard.Progress{Failure: err.Error()}
			}
			s.setProgress(result)
		})
	}
	return s.currentProgress(), nil
}

// Discard ends a replacement, and gives up the data that it or an earlier one has staged.
func (r *Replacer) Discard(ctx context.Context, replacement uint64) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch staged := r.local.State().Staged; {
	case staged == durable.Staging{Replacement: replacement, Discarded: true}:
		return nil
	case replacement >= r.id:
		r.id = replacement
		r.steps = nil
	case staged.Replacement == 0 || staged.Replacement > replacement || staged.Discarded:
		return nil
	default: // a later attempt has only run its check, which starts again when Cairn next asks for it
		clear(r.steps)
	}
	if err := r.stop(ctx); err != nil {
		return err
	}
	if built := r.local.State().Staged.Replacement; built == 0 || built > replacement {
		return nil
	}
	return r.discardStaged(ctx)
}

// start cancels the running task, and runs f when that has ended. r.mu is held.
func (r *Replacer) start(f func(context.Context)) {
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
func (r *Replacer) stop(ctx context.Context) error {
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

// Reset stops the running task, and forgets the replacement.
func (r *Replacer) Reset(ctx context.Context) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.id = 0
	r.steps = nil
	return r.stop(ctx)
}

// Drop ends the replacement of a copy that is being dropped, and deletes the staged data.
func (r *Replacer) Drop(ctx context.Context) error {
	if err := r.Reset(ctx); err != nil || r.local.State().Staged.Replacement == 0 {
		return err
	}
	return r.stage.remove(ctx)
}

// runStep returns the outcome of a step. The caller sets Done and Failure.
func (r *Replacer) runStep(ctx context.Context, s *step) (result shard.Progress, err error) {
	if r.local.State().Released {
		return result, local.ErrReleased
	}
	if s.Step != shard.StepCheck && s.Step != shard.StepFinish && r.local.State().Staged.Replacement != s.ID {
		if err := r.stage.reclaimData(ctx); err != nil { // the Discard of an earlier attempt may not have arrived
			return result, err
		}
		if err := r.stage.remove(ctx); err != nil {
			return result, err
		}
		err := r.local.Record(durable.StagingBegan{Replacement: s.ID})
		if err != nil {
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
		err = r.local.Record(durable.StagingCompleted{})
	}
	return result, err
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

func (s *step) currentProgress() shard.Progress {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.progress
}

func (b *background) isDone() bool {
	select {
	case <-b.done:
		return true
	default:
		return false
	}
}
