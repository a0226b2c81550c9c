package liveness

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Config configures a Table. Zero fields get defaults.
type Config struct {
	Window time.Duration // see HeartbeatWindow
}

// EnsureDefaults sets fields that are zero.
func (c *Config) EnsureDefaults() { c.Window = cmp.Or(c.Window, HeartbeatWindow) }

// Validate returns an error for an invalid field.
func (c *Config) Validate() error {
	if c.Window <= 0 {
		return errors.New("window must be positive")
	}
	return nil
}

// Policy is the part of the cluster policy that concerns liveness.
type Policy struct {
	FailedAfter time.Duration // how long a node is suspect before it counts as failed
}

// PolicyOf converts the record in `sys`, which may be nil.
func PolicyOf(r *metapb.PolicyRecord) Policy {
	p := Policy{FailedAfter: failedAfter}
	if ms := r.GetCluster().GetFailedAfterMillis(); ms > 0 {
		p.FailedAfter = time.Duration(min(ms, uint64(maxFailedAfter/time.Millisecond))) * time.Millisecond
	}
	return p
}

// maxFailedAfter prevents overflows, whatever the policy says.
const maxFailedAfter = 100_000 * time.Hour

// Transition is a change to a node's record.
type Transition struct {
	Before, After *metapb.NodeRecord
	Event         Event
	Reason        string
}

// Table is the failure detector on the leader of `sys`. It starts empty with each leadership, and suspects no node
// before a whole window has passed.
//
// The evidence about a node comes from its reporters, the nodes that share a range with it. A reporter stops supporting
// the node when the node's requests for support do not arrive, or when the node's disk has stalled (raftgroup/support).
// The node becomes suspect when a majority of its reporters has not supported it for a whole window. If there is only
// one reporter, the cause may be a broken link, so the node's own heartbeats must be missing too. For a node without
// reporters, only its heartbeats count.
//
// The reports of suspect nodes are ignored. No node is declared failed unless most members are healthy: the leader of
// `sys` may be on the smaller side of a partition and must not give up the larger side.
type Table struct {
	cfg      Config
	nodes    map[uint64]*node
	policy   Policy       // of the last step
	lastStep base.Instant // time of the last step; 0 before the first
}

// node is a row of the table.
type node struct {
	record       *metapb.NodeRecord
	watchedSince base.Instant // when the node was added or restarted; earlier silence does not count
	heartbeat    *metapb.HeartbeatRequest
	heardAt      base.Instant // when heartbeat arrived

	reports        reports
	unhealthySince base.Instant // when the reports began to justify suspicion; Never if they do not
	healthySince   base.Instant // when the reports ceased to justify suspicion
	suspectSince   base.Instant // Never if the node is not suspect
	slow           slowness
}

// reports is the evidence about one node. Its reporters share a range with it, and its supporters are the reporters
// that support it.
type reports struct {
	reporters, supporters []uint64
	silent                bool // its own heartbeats are missing
}

// justifySuspicion reports whether the node seems to have failed, by the rules in the comment of Table.
func (v *reports) justifySuspicion() bool {
	nonSupporters := len(v.reporters) - len(v.supporters)
	switch len(v.reporters) {
	case 0:
		return v.silent
	case 1:
		return nonSupporters == 1 && v.silent
	}
	return 2*nonSupporters > len(v.reporters)
}

// New returns an empty table.
func New(cfg Config) (*Table, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("liveness: %w", err)
	}
	return &Table{cfg: cfg, nodes: make(map[uint64]*node), policy: PolicyOf(nil)}, nil
}

// SetRecords replaces the records of all nodes. They must not be modified afterwards.
func (t *Table) SetRecords(now base.Instant, records []*metapb.NodeRecord) {
	listed := make(map[uint64]bool, len(records))
	for _, r := range records {
		listed[r.NodeId] = true
		n := t.nodes[r.NodeId]
		switch {
		case n == nil:
			n = &node{}
			t.nodes[r.NodeId] = n
			n.resetEvidence(now)
		case r.Generation < n.record.Generation:
			continue
		case r.Incarnation > n.record.Incarnation || !isMember(n.record) && isMember(r):
			n.resetEvidence(now) // it announced itself: earlier evidence no longer counts
		}
		n.record = r
		n.syncSuspicion(now)
	}
	maps.DeleteFunc(t.nodes, func(id uint64, _ *node) bool { return !listed[id] })
}

// Inherit continues the suspicions in the last report of an earlier leader. Otherwise a dead node would never be
// declared failed while the leader changes more often than Policy.FailedAfter. Call it after the first SetRecords.
//
// The report may describe an earlier suspicion, and the record's time may come from a wrong clock, so the shorter of
// the two durations counts. This table must still see the node unhealthy for a whole window.
func (t *Table) Inherit(now base.Instant, unixMicros int64, report []*metapb.NodeHealth) {
	for _, h := range report {
		if n := t.nodes[h.NodeId]; n != nil && n.record.State == metapb.NodeState_NODE_STATE_SUSPECT {
			micros := min(h.SuspectedMicros, unixMicros-n.record.SinceUnixMicros)
			n.suspectSince = min(n.suspectSince, now.Add(-time.Duration(micros)*time.Microsecond))
		}
	}
}

func (n *node) resetEvidence(now base.Instant) {
	n.watchedSince, n.unhealthySince, n.healthySince, n.suspectSince = now, base.Never, now, base.Never
}

// syncSuspicion updates suspectSince to match the record. It skips a node in the state LEAVING, whose record cannot
// also show SUSPECT. Only the table tracks the suspicion of such a node.
func (n *node) syncSuspicion(now base.Instant) {
	switch n.record.State {
	case metapb.NodeState_NODE_STATE_SUSPECT:
		n.suspectSince = min(n.suspectSince, now)
	case metapb.NodeState_NODE_STATE_LEAVING:
	default:
		n.suspectSince = base.Never
	}
}

// isMember reports whether the node is expected to run, so that the failure detector watches it.
func isMember(r *metapb.NodeRecord) bool {
	switch r.GetState() {
	case metapb.NodeState_NODE_STATE_ACTIVE, metapb.NodeState_NODE_STATE_SUSPECT, metapb.NodeState_NODE_STATE_LEAVING:
		return true
	}
	return false
}

// Heartbeat records a heartbeat. It drops old ones, and those of unknown nodes.
func (t *Table) Heartbeat(now base.Instant, h *metapb.HeartbeatRequest) {
	n := t.nodes[h.GetNodeId()]
	if n == nil {
		return
	}
	if b := n.heartbeat; b != nil &&
		(h.Incarnation < b.Incarnation || h.Incarnation == b.Incarnation && h.Seq <= b.Seq) {
		return
	}
	n.heartbeat, n.heardAt = h, now
}

// Record returns the record of a node, or nil.
func (t *Table) Record(id uint64) *metapb.NodeRecord {
	if n := t.nodes[id]; n != nil {
		return n.record
	}
	return nil
}

// Step returns the transitions that are due. Only SetRecords changes the records, so a transition that was not written
// is returned again.
func (t *Table) Step(now base.Instant, unixMicros int64, p Policy) (out []Transition) {
	t.policy = p
	if t.lastStep != 0 && now.Sub(t.lastStep) > t.cfg.Window/2 {
		t.restartWindows(now)
	}
	t.lastStep = now
	ids := slices.Sorted(maps.Keys(t.nodes))
	reports := t.collectReports(now)
	for _, id := range ids {
		t.nodes[id].update(now, reports[id])
	}
	t.updateSlow(now)
	members, healthy := t.countMembers(now)
	for _, id := range ids {
		n := t.nodes[id]
		e, reason, ok := t.transition(now, n, 2*healthy > members)
		if !ok {
			continue
		}
		if after, err := Apply(n.record, e, reason, unixMicros); err == nil && after != n.record {
			out = append(out, Transition{Before: n.record, After: after, Event: e, Reason: reason})
		}
	}
	return out
}

// restartWindows begins all windows anew, because this leader itself was paused and may have missed heartbeats.
func (t *Table) restartWindows(now base.Instant) {
	for _, n := range t.nodes {
		suspected := n.suspectSince
		n.resetEvidence(now)
		n.suspectSince = suspected
	}
}

// collectReports gathers the reports about every member. It ignores the reports of suspect nodes, of nodes without a
// recent heartbeat, and of nodes with an old epoch.
func (t *Table) collectReports(now base.Instant) map[uint64]*reports {
	out := make(map[uint64]*reports, len(t.nodes))
	for id, n := range t.nodes {
		out[id] = &reports{silent: !t.hasRecentHeartbeat(now, n)}
	}
	for id, n := range t.nodes {
		if !isMember(n.record) || n.suspectSince != base.Never || !t.hasRecentHeartbeat(now, n) ||
			n.heartbeat.Epoch < n.record.Epoch {
			continue
		}
		for _, h := range n.heartbeat.Heard {
			v := out[h.NodeId]
			if v == nil || h.NodeId == id {
				continue
			}
			v.reporters = append(v.reporters, id)
			if h.Supports {
				v.supporters = append(v.supporters, id)
			}
		}
	}
	for _, v := range out {
		slices.Sort(v.reporters)
		slices.Sort(v.supporters)
	}
	return out
}

func (t *Table) hasRecentHeartbeat(now base.Instant, n *node) bool {
	return n.heartbeat != nil && n.heartbeat.Incarnation >= n.record.GetIncarnation() &&
		now.Sub(n.heardAt) < t.cfg.Window
}

// update stores the reports about the node, and tracks for how long they have justified suspicion. For a node without
// reporters, that time is its last heartbeat.
func (n *node) update(now base.Instant, v *reports) {
	n.reports = *v
	if !isMember(n.record) || !v.justifySuspicion() {
		if n.unhealthySince != base.Never {
			n.unhealthySince, n.healthySince = base.Never, now
		}
		return
	}
	since := now
	if len(v.reporters) == 0 {
		since = max(n.watchedSince, min(n.heardAt, now))
	}
	n.unhealthySince = min(n.unhealthySince, since)
}

// countMembers returns the number of members, and of healthy ones.
func (t *Table) countMembers(now base.Instant) (members, healthy int) {
	for _, n := range t.nodes {
		if !isMember(n.record) {
			continue
		}
		members++
		if n.suspectSince == base.Never && n.unhealthySince == base.Never && t.hasRecentHeartbeat(now, n) {
			healthy++
		}
	}
	return members, healthy
}

// transition returns the event that is due for the node, if any.
func (t *Table) transition(now base.Instant, n *node, majorityHealthy bool) (e Event, reason string, ok bool) {
	if !isMember(n.record) {
		return 0, "", false
	}
	unhealthy := n.unhealthySince != base.Never && now.Sub(n.unhealthySince) >= t.cfg.Window
	recovered := n.unhealthySince == base.Never && now.Sub(n.healthySince) >= t.cfg.Window
	leaving := n.record.State == metapb.NodeState_NODE_STATE_LEAVING
	switch {
	case n.suspectSince == base.Never && unhealthy && leaving:
		n.suspectSince = now
	case n.suspectSince == base.Never && unhealthy:
		return Suspected, n.evidence(now), true
	case n.suspectSince != base.Never && recovered && leaving:
		n.suspectSince = base.Never
	case n.suspectSince != base.Never && recovered:
		return Cleared, n.evidence(now), true
	case n.suspectSince != base.Never && unhealthy && !leaving && majorityHealthy &&
		now.Sub(n.suspectSince) >= t.policy.FailedAfter:
		return Failed, fmt.Sprintf("suspect for %s: %s", formatDuration(now.Sub(n.suspectSince)), n.evidence(now)), true
	}
	return 0, "", false
}
