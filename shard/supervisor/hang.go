package supervisor

import (
	"context"
	"syscall"
	"time"

	"github.com/cairndb/cairn/shard/supervisor/process"
)

// hangWatch treats a follower's server that does not answer, with the mildest remedy first. After hungFactor periods
// of unresponsive_after, it continues a suspended process. One period later, it asks the server to exit, so that the
// follower starts another. The copy is Down from then on, until a server answers.
type hangWatch struct {
	silent  time.Duration
	lastAt  time.Time     // of the previous call of onSilence
	process process.State // at that time
	loaded  int64         // likewise
	workAt  time.Duration // the value of silent when the process last did any work
}

// onSilence is called after each request that the server has not answered.
func (h *hangWatch) onSilence(ctx context.Context, m *managedCopy) {
	v, period := m.view.Load(), m.cfg.UnresponsiveAfter
	if !v.running() || v.ledger.Paused || ctx.Err() != nil {
		*h = hangWatch{}
		return
	}
	state := v.process.State()
	if h.lastAt.IsZero() || state.PID != h.process.PID || v.outage.loading.Done != h.loaded {
		*h = hangWatch{lastAt: time.Now(), process: state, loaded: v.outage.loading.Done}
		return
	}
	h.silent += min(time.Since(h.lastAt), period+followInterval) // more would be a pause of the whole machine
	if state.Work != h.process.Work || state.IsActive() {
		h.workAt = h.silent
	}
	h.lastAt, h.process = time.Now(), state
	// A driver need not report progress, and a restart would make a long load start over. A long command reaches all
	// followers together, so a server that is merely busy gets more time too.
	mayLoad := v.seenAt.IsZero() || v.seen.Cloning
	isWorking := h.silent-h.workAt < hungFactor*period && (mayLoad || h.silent < busyFactor*period)
	switch {
	case h.silent < hungFactor*period, isWorking:
	case h.silent < (hungFactor+1)*period:
		v.process.Signal(syscall.SIGCONT)
	default:
		m.log.Warn("restarting the server", "reason", "it does not answer", "pid", state.PID)
		stopping, cancel := context.WithTimeout(ctx, period)
		defer cancel()
		_ = v.process.Stop(stopping, neverKill) // the next call repeats the request
		m.view.Update(func(v *view) { v.outage.reason = m.describeSilence(*v) + "; it was asked to exit" })
		m.notifyOfChanges()
	}
}
