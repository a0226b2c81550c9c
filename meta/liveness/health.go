package liveness

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Health returns what is known about every node besides its record, ordered by id, as of the last step.
func (t *Table) Health(now base.Instant) []*metapb.NodeHealth {
	out := make([]*metapb.NodeHealth, 0, len(t.nodes))
	members, healthy := t.countMembers(now)
	failovers := t.failovers(now)
	for _, id := range slices.Sorted(maps.Keys(t.nodes)) {
		n := t.nodes[id]
		h := &metapb.NodeHealth{
			NodeId:      id,
			HeardMicros: -1,
			Reporters:   n.reports.reporters,
			Supporters:  n.reports.supporters,
			Load:        n.heartbeat.GetLoad(),
			Hears:       n.heartbeat.GetHeard(),
			Slow:        n.slow.reason(now),
			Failovers:   failovers[id],
		}
		if n.heartbeat != nil {
			h.HeardMicros = now.Sub(n.heardAt).Microseconds()
		}
		if n.suspectSince != base.Never {
			h.SuspectedMicros = max(1, now.Sub(n.suspectSince).Microseconds())
		}
		h.Why = t.explain(now, n, members, healthy)
		out = append(out, h)
	}
	return out
}

// HasProblem reports whether a node is suspect or slow, or has copies that serve nothing. All nodes need to know that;
// the health of other nodes matters only to schedulers and operators.
func HasProblem(h *metapb.NodeHealth) bool {
	hasUnhealthyCopies := func(s *metapb.StorageVitals) bool { return len(s.UnhealthyShards) > 0 || ServesNothing(s) }
	return h.SuspectedMicros > 0 || h.Slow != "" || slices.ContainsFunc(h.Load.GetStorages(), hasUnhealthyCopies)
}

// ServesNothing reports whether clients should avoid all copies of a storage. Either a condition keeps all of them from
// serving requests, or too many are unhealthy to list them.
func ServesNothing(storage *metapb.StorageVitals) bool {
	stopsRequests := func(c *metapb.Condition) bool { return c.Effect >= metapb.Effect_EFFECT_BLOCKED }
	return storage.TooManyUnhealthy || slices.ContainsFunc(storage.Conditions, stopsRequests)
}

// explain tells an operator why the node is in its state.
func (t *Table) explain(now base.Instant, n *node, members, healthy int) string {
	switch n.record.State {
	case metapb.NodeState_NODE_STATE_JOINING:
		return "joined, but has not announced itself yet"
	case metapb.NodeState_NODE_STATE_FAILED:
		return n.record.Reason + "; it returns when it announces itself"
	case metapb.NodeState_NODE_STATE_LEFT, metapb.NodeState_NODE_STATE_REPLACED:
		return n.record.Reason
	}
	s := n.evidence(now)
	switch {
	case n.suspectSince == base.Never && n.unhealthySince != base.Never:
		s += fmt.Sprintf(", for %s: suspect after %s", formatDuration(now.Sub(n.unhealthySince)), t.cfg.Window)
	case n.suspectSince != base.Never:
		s = fmt.Sprintf("suspect for %s: %s", formatDuration(now.Sub(n.suspectSince)), s)
		if n.record.State == metapb.NodeState_NODE_STATE_LEAVING || n.unhealthySince == base.Never {
			break
		}
		s += fmt.Sprintf("; counts as failed after %s", t.policy.FailedAfter)
		if 2*healthy <= members {
			s += fmt.Sprintf(
				", but not while only %d of %d members are healthy: this side may be the one that is cut off",
				healthy, members)
		}
	}
	if n.record.State == metapb.NodeState_NODE_STATE_LEAVING {
		s = "leaving; " + s
	}
	return s
}

// evidence describes what the reports say about the node.
func (n *node) evidence(now base.Instant) string {
	heartbeats := "heartbeats arrive"
	if n.reports.silent {
		heartbeats = "no heartbeat since the leader of sys was elected"
		if n.heartbeat != nil {
			heartbeats = "last heartbeat " + formatDuration(now.Sub(n.heardAt)) + " ago"
		}
	}
	reporters, supporters := n.reports.reporters, n.reports.supporters
	if len(reporters) == 0 {
		return heartbeats + ", and no reachable node shares a range with it"
	}
	if len(supporters) == len(reporters) {
		return fmt.Sprintf("supported by %d of %d nodes that share ranges with it; %s",
			len(supporters), len(reporters), heartbeats)
	}
	var nonSupporters []string
	for _, id := range reporters {
		if !slices.Contains(supporters, id) {
			nonSupporters = append(nonSupporters, base.NodeID(id).String())
		}
	}
	const maxNamed = 5
	if len(nonSupporters) > maxNamed {
		nonSupporters = append(nonSupporters[:maxNamed], "…")
	}
	return fmt.Sprintf("supported by %d of %d nodes that share ranges with it, not by %s; %s",
		len(supporters), len(reporters), strings.Join(nonSupporters, ", "), heartbeats)
}

// formatDuration rounds a duration for display.
func formatDuration(d time.Duration) string {
	if d < 10*time.Second {
		return d.Round(100 * time.Millisecond).String()
	}
	return d.Round(time.Second).String()
}
