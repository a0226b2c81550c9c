package supervisor

import (
	"context"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// conditions returns shard.Status.Conditions. It reads only memory.
func (m *managedCopy) conditions(v view) shard.Conditions {
	all := shard.Failed(v.failure)
	if v.outage.reason != v.failure {
		all = all.With("failed", shard.Down, v.outage.reason)
	}
	switch {
	case !v.running() && v.ledger.Paused && v.role == following:
		all = all.With("stopped", shard.Unfit, m.pausedError().Error())
	case !v.running():
	case v.leads() && v.silence.isBlocked:
		all = append(all, m.describeBlocked(v))
	case v.work.IsWork():
		all = append(all, v.work)
	case v.outage.loading.Done > 0:
		all = append(all, v.outage.loading.describe("loading", LoadingError{}.Error()))
	case v.silence.pages > 0:
		all = append(all, Progress{Done: v.silence.pages}.describe("starting", LoadingError{}.Error()))
	case v.seen.Cloning:
		all = append(all, v.seen.Progress.describe("cloning", "the server receives all data"))
	case m.isUnresponsive(v):
		all = all.With("unresponsive", shard.Unfit, m.describeSilence(v))
	}
	switch {
	case v.leads():
		all = all.With("refuses-writes", shard.Blocked, v.seen.Fault)
	case v.seen.Fault != "" && v.seen.Progress != (Progress{}) && !v.seen.Cloning:
		all = append(all, v.seen.Progress.describe("preparing", v.seen.Fault))
	default:
		all = all.With("refuses-writes", shard.Unfit, v.seen.Fault)
	}
	all = append(all, m.describeDisk(v)...)
	for _, c := range m.warnings.Conditions() {
		if c.Kind == string(topicFollow) && v.outage.isStuck {
			c.Effect = shard.Unfit
		}
		all = append(all, c)
	}
	return slices.Concat(all, v.seen.Conditions, v.findings)
}

// describeDisk returns the condition of a disk that hangs, if there is one. A durable leader acknowledges no write
// meanwhile. A volatile one serves from memory, so it hands over only if the stall outlasts a freeze for a snapshot.
// If its server waits for the disk too, that is reported as silence.
func (m *managedCopy) describeDisk(v view) shard.Conditions {
	c := shard.Condition{Kind: "disk-hung", Effect: shard.Unfit, Text: m.disks.Warning()}
	switch {
	case c.Text == "":
		return nil
	case !v.leads():
	case !m.opts.Guarantees.Volatile:
		c.Effect, c.Busy = shard.Blocked, true
	case m.disks.Stall().Waited < shard.BusyPatience:
		c.Effect, c.Risk = shard.Notice, true
	}
	return shard.Conditions{c}
}

// reportWork is Server.Report.
func (m *managedCopy) reportWork(kind, text string, p Progress) {
	m.view.Update(func(v *view) { v.work = p.describe(kind, text) })
	m.notifyOfChanges()
}

func (m *managedCopy) endWork() {
	m.view.Update(func(v *view) { v.work = shard.Condition{} })
	m.notifyOfChanges()
}

// watchConditions notices the conditions that change without an event, such as that of a long stall. It never waits for
// the disk.
func (m *managedCopy) watchConditions(ctx context.Context) {
	for tasks.Wait(ctx, tasks.UntilMultiple(tasks.UpkeepInterval)) == nil {
		m.notifyOfChanges()
	}
}

// notifyOfChanges calls shard.Copy.Notify if the kinds or effects of the conditions have changed.
func (m *managedCopy) notifyOfChanges() {
	changed := false
	m.notified.Update(func(previous *shard.Conditions) {
		present := m.conditions(m.view.Load())
		changed = !present.SameKinds(*previous)
		*previous = present
	})
	if changed {
		m.notify()
	}
}

// pausedError returns errPaused with its remedy.
func (m *managedCopy) pausedError() error {
	return fmt.Errorf("%w: run cairn shard resume %s", errPaused, m.name)
}

func (m *managedCopy) describeSilence(v view) string {
	return fmt.Sprintf("the server (pid %d) does not answer: see %s", v.process.PID(), m.logFile)
}

// describe returns the condition of a copy that waits for this work.
func (p Progress) describe(kind, text string) shard.Condition {
	return shard.Condition{Kind: kind, Text: text, Effect: shard.Unfit, Done: max(p.Done, 1), Total: p.Total}
}
