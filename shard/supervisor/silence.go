package supervisor

import (
	"context"
	"errors"
	"syscall"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// A server that does not answer
//
// The kit finds out why the server is silent, reports that, and tries the driver's remedy. It does not decide when to
// replace a primary: only Cairn knows whether another copy could do better. hang.go has the further remedies for a
// follower.

// silence is what the kit knows about a server that has not answered its latest request.
type silence struct {
	isBlocked bool // clients are known to wait
	isBusy    bool // the server uses the CPU or the disk

	finished int64 // the latest BusyError.Finished, or 0
	advances int64 // counts the changes of finished
	// pages is the memory of a server that has never answered, once that has grown. It stands in for the progress of a
	// load that the driver cannot measure.
	pages int64
}

// silenceWatch follows one silence of one server.
type silenceWatch struct {
	copy     *managedCopy
	state    process.State // at the previous look
	advances int64         // likewise

	// These durations leave out the pauses of the whole machine.
	length        time.Duration
	sinceAdvance  time.Duration
	workedAt      time.Duration // the length when the process last did any work, or 0
	interruptedAt time.Duration // the length at the latest call of Interrupt
	continuedAt   time.Duration // the length when the process was sent SIGCONT, or 0
}

// onBusy records that the server has refused a request because it runs a command. It reports whether the server
// has finished a command since the previous refusal.
func (s *silence) onBusy(e BusyError) (advanced bool) {
	if e.Finished == 0 {
		return false
	}
	advanced = s.finished != 0 && e.Finished != s.finished
	if advanced {
		s.advances++
	}
	s.finished = e.Finished
	return advanced
}

// watchSilence returns when the silence that began at since has ended.
func (m *managedCopy) watchSilence(ctx context.Context, p serverProcess, since time.Time) {
	w := silenceWatch{copy: m, state: p.State()}
	for lookedAt := since; ctx.Err() == nil; {
		v := m.view.Load()
		if v.process != p || !v.running() || !v.silentSince.Equal(since) {
			return
		}
		before := w.state
		w.look(v, min(time.Since(lookedAt), maxSilenceStep))
		lookedAt = time.Now()
		m.view.Update(func(v *view) {
			if v.process == p && v.silentSince.Equal(since) {
				v.silence.isBlocked = v.silence.isBlocked || w.state.IsSuspended() || w.length >= blockedAfter
				v.silence.isBusy = w.isBusy()
				if v.silence.isBlocked && v.seenAt.IsZero() && w.state.Pages > before.Pages {
					v.silence.pages = w.state.Pages
				}
			}
		})
		m.notifyOfChanges()
		if !v.ledger.Paused && v.outage.loading.Done == 0 {
			w.treat(ctx, v)
			w.revive(v)
		}
		_ = tasks.Wait(ctx, max(silencePoll, tasks.PollInterval(since)))
	}
}

func (w *silenceWatch) look(v view, elapsed time.Duration) {
	w.length += elapsed
	w.sinceAdvance += elapsed
	if v.silence.advances != w.advances {
		w.sinceAdvance = 0
	}
	state := v.process.State()
	// The server, or the driver, may also wait for another thread that waits for the disk.
	if state.IsActive() || state.Work != w.state.Work || w.copy.disks.Stall().Waited > 0 {
		w.workedAt = w.length
	}
	w.state, w.advances = state, v.silence.advances
}

func (w *silenceWatch) isBusy() bool {
	return !w.state.IsSuspended() && w.workedAt > 0 && w.length-w.workedAt < idleAfter
}

// treat interrupts a command that has run for too long, or that holds up an election. It kills a server only if a
// later epoch has started, and the server is a former primary that will neither answer nor save its data again.
func (w *silenceWatch) treat(ctx context.Context, v view) {
	m := w.copy
	hasLaterEpoch := v.ledger.Epoch > v.ledger.Led
	isAwaited := hasLaterEpoch && (v.role == fenced || v.seen.Primary)
	if !isAwaited && w.sinceAdvance < interruptAfter || w.length-w.interruptedAt < interruptInterval {
		return
	}
	w.interruptedAt = w.length
	isEndless := errors.Is(m.interrupt(ctx, v.driver), ErrUninterruptible)
	isOverdue := w.sinceAdvance >= busyFactor*m.cfg.UnresponsiveAfter
	// Unless one of these holds, the server may have the only copy of some writes.
	isReplicated := v.seen.Primary && v.hadFollower
	isUnused := v.ledger.Reached.Offset == v.promotedAt
	// Its followers may have died since the command started. An elected successor shows that one has survived.
	isReplaced := v.role == following && (isReplicated || isUnused)
	isLooping := w.isBusy() && !w.state.WaitsForDisk() && m.disks.Check() == nil
	mustEnd := isEndless && isReplaced && w.sinceAdvance >= interruptAfter ||
		isOverdue && (isEndless || isLooping && isReplicated)
	if hasLaterEpoch && mustEnd && m.view.Load().silentSince.Equal(v.silentSince) {
		m.log.Warn("killing a former primary whose command does not end", "pid", w.state.PID, "after", w.length)
		v.process.Kill()
	}
}

// revive treats a former primary that does no work, and holds up an election. It first continues the process, which may
// be suspended. It kills the server only if all acknowledged writes are on its disk.
func (w *silenceWatch) revive(v view) {
	m, idle := w.copy, w.length-w.workedAt
	holdsUpElection := v.role == fenced && v.ledger.Epoch > v.ledger.Led && v.seen.Primary
	switch period := m.cfg.UnresponsiveAfter; {
	case !holdsUpElection || idle < hungFactor*period:
	case w.continuedAt == 0:
		w.continuedAt = w.length
		v.process.Signal(syscall.SIGCONT)
	case w.length-w.continuedAt < period || m.opts.Guarantees.Volatile:
	case m.view.Load().silentSince.Equal(v.silentSince):
		m.log.Warn("killing a former primary that does not answer", "pid", w.state.PID, "after", w.length)
		v.process.Kill()
	}
}

func (m *managedCopy) interrupt(ctx context.Context, driver Driver) error {
	interrupter, ok := driver.(Interrupter)
	if !ok {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, detachTimeout)
	defer cancel()
	err := interrupter.Interrupt(ctx)
	if err == nil {
		m.log.Warn("interrupted a command that kept the server from answering")
	}
	return err
}

// describeBlocked returns the condition of a leader whose server is silent.
func (m *managedCopy) describeBlocked(v view) shard.Condition {
	c := shard.Condition{Kind: "unresponsive", Effect: shard.Blocked, Hung: true, Text: m.describeSilence(v)}
	if v.silence.isBusy {
		c.Busy = true
		c.Done = v.silence.advances
		c.Text = "a long command or its disk keeps the server busy, so " + c.Text
	}
	return c
}
