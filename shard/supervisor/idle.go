package supervisor

import (
	"context"
	"time"
)

// An idle server
//
// The kit must ask a primary several times a second, to notice when it hangs. A whole observation costs several times
// as much as that question needs, which adds up on a machine with many copies. So between two observations of an idle
// server, a Prober only confirms the latest one.

// refresh is observe for the regular looks of a leader or a follower.
func (m *managedCopy) refresh(ctx context.Context) (Observation, error) {
	v, sentAt := m.view.Load(), time.Now()
	prober, canProbe := v.driver.(Prober)
	if !canProbe || !sentAt.Before(v.idleUntil) {
		return m.observe(ctx)
	}
	var isUnchanged bool
	err := m.ask(func() (err error) {
		isUnchanged, err = prober.Probe(ctx)
		return err
	})
	if err != nil || !isUnchanged {
		m.view.Update(func(v *view) { v.idleUntil = time.Time{} })
		if err != nil {
			return Observation{}, err
		}
		return m.observe(ctx)
	}
	m.view.Update(func(v *view) { v.seenAt = sentAt })
	m.notifyOfChanges() // a silence may have ended
	return v.seen, nil
}

// isIdleSince reports whether a server is healthy, and has served no client since an earlier observation.
func (o Observation) isIdleSince(earlier Observation) bool {
	isHealthy := (o.Primary || o.Streaming) && o.Fault == "" && len(o.Conditions) == 0 && !o.NeedsRestart
	isCopying := o.Cloning || len(o.Sending.Receivers) > 0
	hasTraffic := o.Traffic != nil && (earlier.Traffic == nil || o.Traffic.Requests != earlier.Traffic.Requests)
	return isHealthy && !isCopying && !hasTraffic && o.Requests == earlier.Requests
}
