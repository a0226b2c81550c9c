package sim

import (
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/rollout"
)

// launcher is the state of a machine that outlasts a planned restart.
type launcher struct {
	binary  string
	planned *metapb.RestartTarget // set while the node is down for it
	failure *metapb.RestartFailure
}

// delivery brings a process to its targets with the product's rollout.Node.
type delivery struct {
	p        *process
	core     *rollout.Node
	settings string // version that the database has; "" before the first targets
}

// Times of a planned restart.
const (
	handOverTime = 500 * time.Millisecond
	restartTime  = 4 * time.Second // at most
)

// newDelivery completes a planned restart. If the new binary does not come up, the former one runs again.
func newDelivery(p *process) *delivery {
	n := p.n
	if t := n.planned; t != nil {
		n.planned, n.failure = nil, nil
		if t.Binary != "" && !n.install(&n.binary, t.Binary) {
			n.failure = &metapb.RestartFailure{OpId: t.OpId, Binary: t.Binary, Reason: "could not start " + t.Binary}
		}
	}
	return &delivery{p: p, core: rollout.NewNode(n.incarnation)}
}

// install replaces a version, unless the new one is refused.
func (n *node) install(current *string, version string) bool {
	n.w.rollouts.checkCanary(n, version)
	if n.w.rollouts.flaws[version] == refused {
		return false
	}
	*current = version
	n.w.tracef("%s has %s", n.id, version)
	n.w.rollouts.checkVersions()
	return true
}

func (d *delivery) report() *metapb.NodeReport {
	if d == nil {
		return nil
	}
	n, r := d.p.n, d.p.n.w.rollouts
	report := &metapb.NodeReport{Revision: d.core.Targets().GetRevision(), CanRestart: true, Binaries: r.binaries, Restarting: d.core.Restarting(), RestartFailure: n.failure}
	for _, t := range d.core.Targets().GetDocuments() {
		status := d.core.Status(t)
		if r.flaws[d.settings] == halfApplied {
			status.Differences = []string{"cache=1GB"}
		}
		report.Documents = append(report.Documents, status)
	}
	if r.flaws[d.settings] == unhealthy || r.flaws[n.binary] == unhealthy {
		report.Problem = "out of memory"
	}
	return report
}

// onTargets handles the answer to a heartbeat that was sent age ago.
func (d *delivery) onTargets(targets *metapb.Targets, age time.Duration) {
	if d == nil {
		return
	}
	if t := d.core.Accept(targets, age); t != nil {
		d.restart(t)
	}
	for _, t := range d.core.Targets().GetDocuments() {
		switch {
		case !d.core.Needs(t):
		case d.p.n.install(&d.settings, settingsVersion(t.Version)):
			d.core.OnApplied(t)
		default:
			d.core.OnFailed(t, "unknown setting", true)
		}
	}
}

// restart hands over the leaders, ends the process, and starts the next one.
func (d *delivery) restart(t *metapb.RestartTarget) {
	p, n, w := d.p, d.p.n, d.p.n.w
	for _, r := range p.rangeReports() {
		id, to := base.RangeID(r.descriptor.RangeId), r.descriptor.Replicas[n.rand.Int63n(int64(len(r.descriptor.Replicas)))]
		switch s := p.shardOf(id); {
		case base.NodeID(to.NodeId) == n.id: // not every hand-over succeeds
		case s != nil:
			s.handOver(base.ReplicaID(to.ReplicaId))
		default:
			p.store.Transfer(id, base.ReplicaID(to.ReplicaId))
		}
	}
	due := w.now + handOverTime
	p.later(handOverTime, func() {
		if w.now == due { // otherwise it was paused, and is away already
			w.rollouts.checkStop(n, t)
		}
		n.planned = t
		n.crash(0)
		w.queue.put(w.now+between(n.rand, 0, restartTime), func() {
			if n.planned == t { // otherwise the end of a fault has started it
				n.start()
			}
		})
	})
}
