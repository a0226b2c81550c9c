package replace

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/drill"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/pages"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Test restores
//
// A drill takes the first two steps of a real restore, verifies the pages of the staged data, reads its rows there, and
// deletes that data. The work is a task of the Replacer, so a real restore, an upgrade or a drop cancels it. The staged
// data counts as discarded from the start: no switch can install it, and an agent that restarts deletes it.

// Verifier runs the test restores of a copy, one at a time. It is safe for concurrent use.
type Verifier struct {
	replacer *Replacer

	mu   sync.Mutex
	last *testRestore // nil before the first
}

// testRestore is the test restore of one drill.
type testRestore struct {
	area    drill.Area
	step    *step
	task    *background
	abandon *time.Timer       // cancels the task unless Cairn keeps asking
	answer  shard.DrillAnswer // valid when the task is done

	unverified string // see shard.DrillAnswer; only the task uses it
}

// NewVerifier returns the verifier of a copy.
func NewVerifier(r *Replacer) *Verifier { return &Verifier{replacer: r} }

// Refusal returns why a test restore cannot start now, or "".
func (v *Verifier) Refusal() string {
	r := v.newRestore(&step{})
	r.plan.Bytes = r.local.Observed().Bytes // the replay ends at the present size, and some tools report none
	var locations []string
	for _, l := range r.local.Server().TablespaceLinks() {
		locations = append(locations, l.Location)
	}
	if err := r.checkFreeSpace(locations); err != nil {
		return err.Error()
	}
	v.replacer.mu.Lock()
	defer v.replacer.mu.Unlock()
	return v.refusalLocked()
}

// Poll does the work of shard.DrillRestore.
func (v *Verifier) Poll(area drill.Area, target string) shard.DrillAnswer {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.last == nil || v.last.area.ID != area.ID {
		if refusal := v.start(area, target); refusal != "" {
			return shard.DrillAnswer{Done: true, Refusal: refusal}
		}
	}
	t := v.last
	if t.task.isDone() {
		return t.answer
	}
	t.abandon.Reset(drillPatience)
	p := t.step.currentProgress()
	if p.BytesTotal > 0 {
		p.Activity += fmt.Sprintf(" (%d %%)", 100*p.BytesDone/p.BytesTotal)
	}
	return shard.DrillAnswer{Activity: p.Activity}
}

// Cancel does the work of shard.DrillCancel.
func (v *Verifier) Cancel(id uint64) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.last != nil && v.last.area.ID == id {
		v.last.task.cancel()
	}
}

// refusalLocked is Refusal for a caller that holds the replacer's mu.
func (v *Verifier) refusalLocked() string {
	r := v.replacer
	switch st := r.local.State(); {
	case r.local.Repository() == nil:
		return "the agent's configuration file has no section backup"
	case st.Released || st.Phase != durable.Whole:
		return "the copy is not complete"
	case st.Staged.Replacement != 0 && !st.Staged.Discarded, r.last != nil && !r.last.isDone():
		return "a restore, an upgrade or another drill has not ended"
	}
	return ""
}

// start sets v.last, or returns why it cannot. v.mu is held.
func (v *Verifier) start(area drill.Area, target string) (refusal string) {
	r := v.replacer
	r.mu.Lock()
	defer r.mu.Unlock()
	if refusal := v.refusalLocked(); refusal != "" {
		return refusal
	}
	t := &testRestore{area: area, step: &step{}} // without replicas, the local copy is the source
	if c := r.local.LatestCopy(); c != nil {
		t.step.History = c.Server.History
	}
	restore := v.newRestore(t.step)
	restore.target = restoreTarget{lsn: wal.ParseLSN(target)}
	r.start(func(ctx context.Context) { t.answer = t.run(ctx, restore) })
	t.task = r.last
	t.abandon = time.AfterFunc(drillPatience, t.task.cancel)
	v.last = t
	return ""
}

// newRestore returns a restore that stops before the running standby would give up WAL for lack of space.
func (v *Verifier) newRestore(s *step) *restore {
	r := v.replacer.newRestore(s)
	r.reserve = func(size uint64) uint64 { return archive.StandbyReserve(size) + disk.Reserve(size) }
	return r
}

func (t *testRestore) run(ctx context.Context, r *restore) shard.DrillAnswer {
	rows, err := t.restoreAndRead(ctx, r)
	answer := shard.DrillAnswer{Done: true, Backup: r.plan.Backup, Rows: rows, Unverified: t.unverified}
	_, isObstacle := errors.AsType[obstacleError](err)
	advised, isAdvised := errors.AsType[advisedError](err)
	switch {
	case err == nil:
	case ctx.Err() != nil:
		answer.Refusal = "the test restore was cancelled, because the agent had other work or lost touch with the drill"
	case isObstacle:
		answer.Refusal = err.Error()
	case isAdvised:
		answer.Failure = advised.cause.Error() + ": take a new backup"
	default:
		answer.Failure = err.Error()
	}
	t.step.report("deleting the restored data", 0, 0)
	r.stage.removeDiscarded(ctx)
	return answer
}

func (t *testRestore) restoreAndRead(ctx context.Context, r *restore) (rows []uint64, _ error) {
	if _, err := r.check(ctx); err != nil {
		return nil, err
	}
	if r.skipped != "" {
		return nil, fmt.Errorf("the newest backup, %s, is damaged: see cairn status", r.skipped)
	}
	if _, err := r.flushArchive(ctx); err != nil { // a real restore would continue, and fail after hours
		return nil, obstacleError{err}
	}
	if err := r.local.Record(durable.TestRestoreBegan{}); err != nil {
		return nil, err
	}
	if err := r.restoreBackup(ctx); err != nil {
		return nil, err
	}
	if err := r.watch(ctx, r.replay); err != nil {
		return nil, err
	}
	if err := r.verifyPages(ctx); errors.Is(err, pages.ErrNoChecksums) {
		t.unverified = err.Error()
	} else if err != nil {
		return nil, err
	}
	err := r.runAsStandby(ctx, func() error {
		ctx, cancel := context.WithTimeout(ctx, server.InspectTimeout)
		defer cancel()
		conn, err := r.logIn(ctx, drill.Name)
		if err != nil {
			return fmt.Errorf("log in to the restored data: %w", err)
		}
		defer conn.Close(ctx)
		rows, err = t.area.ReadOn(ctx, conn)
		return err
	})
	return rows, err
}
