package placement

import (
	"github.com/cairndb/cairn/internal/histogram"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/meta/scheduler"
)

// throttle adapts the rate of this node's snapshots to the latency of its writes. The rules are in meta/scheduler.
func (p *Placement) throttle() {
	var t scheduler.Throttle
	writes := histogram.NewWindow(p.store.WriteLatency())
	before := p.store.SnapshotStats()
	for {
		select {
		case <-periodic.After(p.cfg.Node, scheduler.ThrottleInterval):
		case <-p.ctx.Done():
			return
		}
		writes.Advance()
		p99, n := writes.LatestP99()
		current := p.store.SnapshotStats()
		moving := current != before || current.Sending+current.Receiving > 0
		before = current
		p.mu.Lock()
		policy := clusterPolicy(p.sysState.policies)
		p.mu.Unlock()
		p.store.LimitSnapshots(t.Observe(n, p99, moving, policy))
	}
}
