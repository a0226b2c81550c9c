package sim

import (
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/operation"
)

// Rules of rollouts. meta/rollout checks them too, with more kinds of flaws and requests, but in a model of the ranges and the scheduler.

const (
	// unnoticed is how long a failure may precede a planned stop: a survey, a permit, an answer and a hand-over.
	unnoticed = 7 * time.Second
	// rolloutLimit is the time for three rollouts of seven nodes, one node at a time.
	rolloutLimit = 15 * time.Minute
)

// checkDomains checks that all reserved members are in one zone. The other rules confine planned stops and bad versions to reserved nodes.
func (r *rollouts) checkDomains() {
	var zones []string
	for _, id := range operation.NodesOnHold(r.w.sys.ops) {
		if rec := r.w.sys.record(base.NodeID(id)); !liveness.IsFinal(rec.State) {
			zones = append(zones, rec.Locality[0].Value)
		}
	}
	if len(slices.Compact(zones)) > 1 {
		r.w.violate("one failure domain at a time", "reserved: %v", operation.NodesOnHold(r.w.sys.ops))
	}
	r.checkVersions()
}

// accountedFor reports whether a node is reserved, has left, or was reported as not rolled back.
func (r *rollouts) accountedFor(n *node) bool {
	return slices.Contains(operation.NodesOnHold(r.w.sys.ops), uint64(n.id)) || liveness.IsFinal(r.w.sys.record(n.id).GetState()) ||
		slices.ContainsFunc(r.w.sys.ops, func(op *metapb.Operation) bool { return slices.Contains(op.Rollout.GetUnreverted(), uint64(n.id)) })
}

// checkVersions checks that no other node has a bad or half-applied version, or is down for a restart.
func (r *rollouts) checkVersions() {
	for _, n := range r.w.nodes {
		switch bad := r.flaws[n.binary] != flawless || n.process != nil && r.flaws[n.process.delivery.settings] != flawless; {
		case r.accountedFor(n):
		case bad:
			r.w.violate("bad versions stay on reserved nodes", "%s is not reserved", n.id)
		case n.planned != nil:
			r.w.violate("one failure domain at a time", "%s is down for a restart, and is not reserved", n.id)
		}
	}
}

func (r *rollouts) checkCanary(n *node, version string) {
	if first := r.canaries[version]; first == nil {
		r.canaries[version] = n
	} else if first != n && r.flaws[version] != flawless {
		r.w.violate("bad versions reach only the canary", "%s has reached %s and %s", version, first.id, n.id)
	}
}

// checkStop checks a planned stop. Voters that have failed too recently to be known count as live.
func (r *rollouts) checkStop(n *node, t *metapb.RestartTarget) {
	w := r.w
	w.count("planned restarts")
	w.tracef("%s restarts for operation %d", n.id, t.OpId)
	if !r.accountedFor(n) {
		w.violate("one failure domain at a time", "%s stops, and is not reserved", n.id)
	}
	for _, info := range w.ranges {
		d := w.rules.tiling.committed[info.id]
		if d == nil || desc.ReplicaOn(d, n.id) == nil {
			continue
		}
		live := func(id base.NodeID) bool {
			other := w.node(id)
			return other.process != nil || other.planned == nil && w.now-other.died < unnoticed
		}
		if hasQuorum(d, live) && !hasQuorum(d, func(id base.NodeID) bool { return id != n.id && live(id) }) {
			w.violate("planned stops keep a quorum", "%s stops, and takes the quorum of %s", n.id, desc.Format(d))
		}
	}
}

// checkStep checks that a rollout which has ended tells the truth about the binaries.
func (r *rollouts) checkStep(op *metapb.Operation) {
	if operation.Active(op) {
		return
	}
	r.w.count(fmt.Sprintf("rollouts %s", operation.State(op.State)))
	for _, id := range op.Rollout.Passed {
		if n := r.w.node(base.NodeID(id)); op.Rollout.Binary != "" && !op.Rollout.Reverting && n.binary != op.Rollout.Binary && !r.accountedFor(n) {
			r.w.violate("rollouts complete", "%s runs %s after the upgrade to %s", n.id, n.binary, op.Rollout.Binary)
		}
	}
}

// whyNotEnded describes an active rollout, or a member without the stable settings; "" if there is none.
func (r *rollouts) whyNotEnded() string {
	if r == nil {
		return ""
	}
	active := r.state().Rollouts()
	for _, rec := range r.state().Members() {
		switch n := r.w.node(base.NodeID(rec.NodeId)); {
		case n.process == nil:
			return fmt.Sprintf("%s is down", n.id)
		case len(active) > 0:
			return fmt.Sprintf("rollouts are active: %v", n.process.delivery.core.Targets().GetRollouts())
		case n.process.delivery.settings != settingsVersion(r.document.Stable):
			return fmt.Sprintf("%s has the settings %s, but v%d is stable", n.id, n.process.delivery.settings, r.document.Stable)
		}
	}
	return ""
}
