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
	Window time.Duration // how long evidence must last, and the maximum age of a heartbeat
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
// Nodes judge each other. A node's reporters share a range with it. One is against the node if it does not support it,
// because the node's requests for support do not arrive, or its disk has stalled (raftgroup/support). A node is suspect
// when a majority of its reporters has been against it for a window. With only one reporter, that may be a broken link,
// so the node's own heartbeats must be missing too. For a node that shares no range, only its heartbeats count.
//
// Suspect nodes cannot report. And no node is declared failed unless most members are healthy: the leader of `sys` may
// be on the smaller side of a partition and must not give up the larger side.
type Table struct {
	cfg     Config
	nodes   map[uint64]*node
	policy  Policy       // of the last step
	stepped base.Instant // time of the last step; 0 before the first
}

// node is a row of the table.
type node struct {
	record *metapb.NodeRecord
	since  base.Instant // its silence counts from then on: when it was added, or restarted
	beat   *metapb.HeartbeatRequest
	heard  base.Instant // when beat arrived

	reports   reports
	against   base.Instant // since when a majority is against it; Never if none is
	well      base.Instant // since when none is
	suspected base.Instant // since when it is suspect; Never if it is not
	slow      slowness
}

// reports are the nodes that could support a node, and those that do.
type reports struct {
	reporters, supporters []uint64
	silent                bool // its own heartbeats are missing
}

// against reports whether the reports justify suspicion.
func (v *reports) against() bool {
	no := len(v.reporters) - len(v.supporters)
	switch len(v.reporters) {
	case 0:
		return v.silent
	case 1:
		return no == 1 && v.silent
	}
	return 2*no > len(v.reporters)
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
	there := make(map[uint64]bool, len(records))
	for _, r := range records {
		there[r.NodeId] = true
		n := t.nodes[r.NodeId]
		switch {
		case n == nil:
			n = &node{}
			t.nodes[r.NodeId] = n
			n.restart(now)
		case r.Generation < n.record.Generation:
			continue
		case r.Incarnation > n.record.Incarnation || !member(n.record) && member(r):
			n.restart(now) // it announced itself: earlier evidence no longer counts
		}
		n.record = r
		n.syncSuspicion(now)
	}
	maps.DeleteFunc(t.nodes, func(id uint64, _ *node) bool { return !there[id] })
}

func (n *node) restart(now base.Instant) {
	n.since, n.against, n.well, n.suspected = now, base.Never, now, base.Never
}

// syncSuspicion aligns the time of suspicion with the record. Leaving nodes have no suspect state; only the table
// knows.
func (n *node) syncSuspicion(now base.Instant) {
	switch n.record.State {
	case metapb.NodeState_NODE_STATE_SUSPECT:
		n.suspected = min(n.suspected, now)
	case metapb.NodeState_NODE_STATE_LEAVING:
	default:
		n.suspected = base.Never
	}
}

// member reports whether the node's silence matters.
func member(r *metapb.NodeRecord) bool {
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
	if b := n.beat; b != nil && (h.Incarnation < b.Incarnation || h.Incarnation == b.Incarnation && h.Seq <= b.Seq) {
		return
	}
	n.beat, n.heard = h, now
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
	if t.stepped != 0 && now.Sub(t.stepped) > t.cfg.Window/2 {
		t.restartWindows(now)
	}
	t.stepped = now
	ids := slices.Sorted(maps.Keys(t.nodes))
	reports := t.collectReports(now)
	for _, id := range ids {
		t.nodes[id].update(now, reports[id])
	}
	t.updateSlow(now)
	members, well := t.count(now)
	for _, id := range ids {
		n := t.nodes[id]
		e, reason, ok := t.transition(now, n, 2*well > members)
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
		suspected := n.suspected
		n.restart(now)
		n.suspected = suspected
	}
}

// collectReports gathers the reports about every member. Suspect nodes, nodes without a recent heartbeat, and nodes
// with an old epoch have no say.
func (t *Table) collectReports(now base.Instant) map[uint64]*reports {
	out := make(map[uint64]*reports, len(t.nodes))
	for id, n := range t.nodes {
		out[id] = &reports{silent: !t.fresh(now, n)}
	}
	for id, n := range t.nodes {
		if !member(n.record) || n.suspected != base.Never || !t.fresh(now, n) || n.beat.Epoch < n.record.Epoch {
			continue
		}
		for _, h := range n.beat.Heard {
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

func (t *Table) fresh(now base.Instant, n *node) bool {
	return n.beat != nil && n.beat.Incarnation >= n.record.GetIncarnation() && now.Sub(n.heard) < t.cfg.Window
}

// update records since when the reports are against the node. Without reporters, silence counts from the last
// heartbeat.
func (n *node) update(now base.Instant, v *reports) {
	n.reports = *v
	if !member(n.record) || !v.against() {
		if n.against != base.Never {
			n.against, n.well = base.Never, now
		}
		return
	}
	since := now
	if len(v.reporters) == 0 {
		since = max(n.since, min(n.heard, now))
	}
	n.against = min(n.against, since)
}

// count returns the number of members, and of healthy ones.
func (t *Table) count(now base.Instant) (members, well int) {
	for _, n := range t.nodes {
		if !member(n.record) {
			continue
		}
		members++
		if n.suspected == base.Never && n.against == base.Never && t.fresh(now, n) {
			well++
		}
	}
	return members, well
}

// transition returns the event that is due for the node, if any.
func (t *Table) transition(now base.Instant, n *node, majority bool) (e Event, reason string, ok bool) {
	if !member(n.record) {
		return 0, "", false
	}
	held := n.against != base.Never && now.Sub(n.against) >= t.cfg.Window
	calm := n.against == base.Never && now.Sub(n.well) >= t.cfg.Window
	leaving := n.record.State == metapb.NodeState_NODE_STATE_LEAVING
	switch {
	case n.suspected == base.Never && held && leaving:
		n.suspected = now
	case n.suspected == base.Never && held:
		return Suspected, n.evidence(now), true
	case n.suspected != base.Never && calm && leaving:
		n.suspected = base.Never
	case n.suspected != base.Never && calm:
		return Cleared, n.evidence(now), true
	case n.suspected != base.Never && held && !leaving && majority && now.Sub(n.suspected) >= t.policy.FailedAfter:
		return Failed, fmt.Sprintf("suspect for %s: %s", formatDuration(now.Sub(n.suspected)), n.evidence(now)), true
	}
	return 0, "", false
}
