package rollout_test

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/rollout"
)

// rules is what the invariants remember about the cluster. Each call of require is one invariant.
type rules struct {
	violation string                  // the first one
	trusted   map[string]bool         // versions that were rolled out completely
	canary    map[string]*node        // the first node that tried a version
	changed   map[uint64]base.Instant // when an operation was last written
	steps     int                     // committed by drivers
}

// history is what the invariants remember about a node.
type history struct {
	wellAt, troubledAt base.Instant
	planned            bool // the node has stopped as planned, and is not healthy yet
	abandoned          bool // a rollback has given up on the node
	// versions that have passed the gates here, or that the rollback could not take away
	judged map[string]bool
	stops  map[uint64]int // by operation
}

// unnoticed is how long a failure may precede a planned stop: a survey, a permit, an answer and a hand-over, each with
// its delay.
const unnoticed = 10 * time.Second

func newRules() rules {
	return rules{
		trusted: map[string]bool{firstBinary: true},
		canary:  map[string]*node{},
		changed: map[uint64]base.Instant{},
	}
}

func newHistory() history { return history{judged: map[string]bool{}, stops: map[uint64]int{}} }

func (w *world) require(ok bool, format string, args ...any) {
	if !ok && w.violation == "" {
		w.violation = fmt.Sprintf(format, args...)
		w.logf("VIOLATION: %s", w.violation)
	}
}

func (n *node) observe() {
	if !n.well() || n.muted {
		n.troubledAt = n.world.now
	}
	if n.well() {
		n.wellAt, n.planned = n.world.now, false
	}
}

func (n *node) member() bool { return !liveness.IsFinal(n.world.sys.Nodes[n.id-1].State) }

// checkDomains checks that planned outages and unproven versions are confined to reserved nodes, and those to one zone.
func (w *world) checkDomains() {
	reserved := operation.NodesOnHold(w.sys.Operations)
	members := slices.DeleteFunc(slices.Clone(reserved), func(id uint64) bool { return !w.node(id).member() })
	for _, id := range members {
		w.require(w.node(id).zone() == w.node(members[0]).zone(), "nodes of two zones are reserved: %v", members)
	}
	for _, n := range w.nodes {
		if slices.Contains(reserved, n.id) || !n.member() {
			continue
		}
		w.require(!n.planned, "%s is not reserved, and has not recovered from its restart", n)
		for _, version := range n.has {
			if !w.trusted[version] && !n.judged[version] {
				w.require(false, "%s is not reserved, and has the unproven %s", n, version)
			}
		}
	}
}

func (n *node) checkStop() {
	w, op := n.world, n.world.sys.Operations[n.restart.OpId-1]
	n.stops[op.OpId]++
	w.require(n.stops[op.OpId] == 1 || n.stops[op.OpId] == 2 && op.Rollout.Binary != "" && op.Rollout.Reverting,
		"%s restarts again for operation %d", n, op.OpId)
	if n.pausedUntil >= n.stopAt {
		return // the node was paused during its hand-over, so it is already unavailable
	}
	// A rollback may give up on the node while the order to restart is in flight.
	n.planned = !slices.Contains(op.Rollout.Unreverted, n.id)
	w.require(slices.Contains(op.Nodes, n.id) || !n.planned, "%s stops, and is not reserved", n)
	for i, voters := range w.ranges {
		left := slices.DeleteFunc(except(voters, []uint64{n.id}), func(id uint64) bool {
			other := w.node(id)
			return !other.well() && (other.planned || w.now.Sub(other.wellAt) > unnoticed)
		})
		w.require(len(left) >= 2 || !slices.Contains(voters, n.id), "r%d on %v loses its quorum when %s stops",
			i+1, voters, n)
	}
}

func (n *node) checkCanary(version string) {
	w := n.world
	if w.canary[version] == nil {
		w.canary[version] = n
	}
	w.require(w.flaws[version] == "" || w.canary[version] == n || w.hidesOnStandbys(version),
		"the bad %s has reached %s and %s", version, w.canary[version], n)
}

// hidesOnStandbys reports whether the cluster has standbys, on which the flaw of a version harms no client.
func (w *world) hidesOnStandbys(version string) bool {
	return len(w.primaries) > 0 && slices.Contains([]string{"slow", "errors", "locked"}, w.flaws[version])
}

// checkAdmitted checks that finalizing has not locked a node out. It exempts a node that a rollback has reported as
// given up, which the operator has to repair.
func (n *node) checkAdmitted() {
	if err := n.world.sys.Version.CheckRelease(n.has[binary]); err != nil {
		n.world.require(n.abandoned, "%s is locked out: %v", n, err)
		n.has[binary] = n.world.sys.Nodes[n.id-1].Version
	}
}

// goal returns the version that a rollout brings; "" for a restart.
func goal(r *metapb.Rollout) string {
	if r.Document != "" {
		return versionName(r.Document, r.To)
	}
	return r.Binary
}

// checkDecision checks a step that rests on the current records.
func (w *world) checkDecision(c *rollout.Change) {
	if c == nil {
		return
	}
	old, r := w.sys.Operations[c.Op.OpId-1], c.Op.Rollout
	if r.Failure != old.Rollout.Failure &&
		(strings.Contains(r.Failure, "latency") || strings.Contains(r.Failure, "requests")) {
		hasOtherCause := w.slowdown != 1 || w.load == 0 // only stories set these
		w.require(w.flaws[goal(r)] != "" || hasOtherCause, "false alarm: %s", r.Failure)
	}
	for _, id := range except(r.Unreverted, old.Rollout.Unreverted) {
		w.require(w.node(id).troubledAt >= w.changed[old.OpId], "%s is healthy, and the rollback gives it up",
			w.node(id))
	}
	if operation.Active(c.Op) {
		return
	}
	words := strings.Fields(strings.ReplaceAll(c.Op.Outcome[strings.LastIndex(c.Op.Outcome, ";")+1:], ",", " "))
	for _, n := range w.nodes {
		if !n.member() || r.Document == "" && !slices.Contains(r.Scope, n.id) {
			continue
		}
		named := strings.Contains(c.Op.Outcome, ";") && slices.Contains(words, n.String())
		switch {
		case named:
			w.require(slices.Contains(r.Unreverted, n.id) || w.now.Sub(n.troubledAt) < 2*unnoticed,
				"%s is healthy, and counts as down: %s", n, c.Op.Outcome)
		case !r.Reverting:
			w.require(slices.Contains(r.Passed, n.id) || r.Document != "" && r.From == r.To, "%s is forgotten: %s",
				n, c.Op.Outcome)
		case r.Binary != "":
			w.require(n.has[binary] == r.Former[n.id] || n.abandoned, "%s still runs %s: %s",
				n, n.has[binary], c.Op.Outcome)
		}
	}
}

func (w *world) onCommit(old, op *metapb.Operation) {
	w.steps++
	r, version := op.Rollout, goal(op.Rollout)
	if w.lossy && len(old.Rollout.Batch) == 0 && len(r.Batch) > 0 &&
		(len(r.Baselines) == 0 || !r.Baselines[0].Steady || r.Baselines[0].NodeId == 0 ||
			w.flaws[w.node(op.Nodes[0]).has[binary]] != "") {
		// The canary had no requests, or still has a bad binary, so the gates have nothing to compare with.
		delete(w.flaws, version)
	}
	overdue := w.now.Sub(w.changed[op.OpId]) >= time.Duration(r.Policy.DeadlineMillis)*time.Millisecond
	for _, id := range except(old.Nodes, op.Nodes) {
		switch n := w.node(id); {
		case !r.Reverting && slices.Contains(r.Passed, id):
			w.require(w.flaws[version] == "" || w.hidesOnStandbys(version) && n.isStandby(),
				"the bad %s has passed on %s", version, n)
			n.judged[version] = true
		case r.Reverting && overdue:
			n.planned, n.abandoned, n.judged[version] = false, true, true
		}
	}
	if op.State == metapb.OperationState_OPERATION_STATE_DONE {
		w.require(!w.hidesOnStandbys(version), "the bad %s has reached all nodes", version)
		w.trusted[version] = true
	}
}

// checkEnd checks a cluster that has had no faults for long.
func (w *world) checkEnd() {
	w.require(len(w.sys.Rollouts()) == 0, "rollouts do not end: %v", w.waiting())
	for _, n := range w.nodes {
		for _, d := range w.sys.Documents {
			w.require(!n.well() || n.has[d.Name] == versionName(d.Name, d.Stable), "%s ends with %s, but v%d is stable",
				n, n.has[d.Name], d.Stable)
		}
	}
}
