package console

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/scheduler"
)

// addNodes adds the members of the cluster. A node keeps the load figures of the previous view, unless refreshLoad is
// set or its state has changed.
func (s *sample) addNodes(refreshLoad bool) {
	for _, info := range s.members.Nodes {
		r := info.Record
		if liveness.IsFinal(r.State) {
			continue
		}
		n := s.describeNode(r, info.Health)
		before, _ := s.previous[key("node", r.NodeId)].(nodeEntry)
		changed := n.Down != before.Down || n.Slow != before.Slow || n.State != before.State
		switch {
		case !n.Down && !n.Slow:
		case r.State == metapb.NodeState_NODE_STATE_SUSPECT || r.State == metapb.NodeState_NODE_STATE_FAILED:
			n.Since = r.SinceUnixMicros / 1000
		case changed:
			n.Since = s.now.UnixMilli()
		default:
			n.Since = before.Since
		}
		s.view[key("node", r.NodeId)], s.nodes[r.NodeId] = n, n

		load := key("load", r.NodeId)
		if old, ok := s.previous[load]; ok && (info.Health == nil || !refreshLoad && !changed) {
			s.view[load] = old
		} else if info.Health != nil {
			s.view[load] = describeLoad(info.Health, n.Down)
		}
	}
}

func (s *sample) describeNode(r *metapb.NodeRecord, h *metapb.NodeHealth) nodeEntry {
	n := nodeEntry{
		Name:       cmp.Or(r.Name, base.NodeID(r.NodeId).String()),
		Address:    r.Address,
		Attributes: r.Attributes,
		Version:    r.Version,
		State:      enumName("NODE_STATE_", r.State),
		Cordoned:   r.Cordoned,
		Draining:   r.Draining,
		Slow:       h.GetSlow() != "",
		Down: r.State == metapb.NodeState_NODE_STATE_SUSPECT ||
			r.State == metapb.NodeState_NODE_STATE_FAILED || h.GetSuspectedMicros() > 0,
	}
	for _, tier := range r.Locality {
		n.Locality = append(n.Locality, tier.Key+"="+tier.Value)
	}
	for _, agent := range r.Agents {
		n.Groups = append(n.Groups, agent.Group)
	}
	status := s.survey.nodes[r.NodeId]
	n.addStatus(status, s.survey.agents[r.NodeId])
	peers := h.GetHears()
	if s.members.ToldBy == 0 {
		// Without a report from the leader of `sys`, a node counts as up only if this node has heard from it.
		supports := status.GetSupports()
		if r.NodeId == s.self {
			supports = s.supports
		}
		for _, e := range supports {
			peers = append(peers, &metapb.PeerReport{NodeId: e.Node, Supports: e.Promised})
		}
		n.Down = r.NodeId != s.self && !s.isReachable(r.NodeId)
	}
	for _, p := range peers {
		if !p.Supports {
			n.UnsupportedPeers = append(n.UnsupportedPeers, p.NodeId)
		} else if len(s.members.Nodes) <= maxPeerLists {
			n.SupportedPeers = append(n.SupportedPeers, p.NodeId)
		}
	}
	slices.Sort(n.UnsupportedPeers)
	slices.Sort(n.SupportedPeers)
	return n
}

// isReachable reports whether a peer supports this node, or, if they share no range, whether it has answered the
// survey.
func (s *sample) isReachable(node uint64) bool {
	if i := slices.IndexFunc(s.supports, func(e *clusterpb.SupportEntry) bool { return e.Node == node }); i >= 0 {
		return s.supports[i].LeftMicros > 0
	}
	return s.survey.nodes[node] != nil
}

func (n *nodeEntry) addStatus(status *clusterpb.NodeStatusResponse, agents []*clusterpb.AgentStatus) {
	n.Problem = status.GetReport().GetProblem()
	for _, agent := range agents {
		if agent.Problem != "" {
			n.Problem = fmt.Sprintf("the agent of %s does not answer: %s", agent.Group, agent.Problem)
		}
	}
	for _, d := range status.GetReport().GetDocuments() {
		n.Documents = append(n.Documents, documentState{
			Name:        d.Name,
			Version:     d.Version,
			Differences: d.Differences,
			Problem:     cmp.Or(d.Refusal, d.Pending),
		})
	}
}

func describeLoad(h *metapb.NodeHealth, down bool) loadEntry {
	millis := func(micros int64) float64 { return round(float64(micros) / 1000) }
	l := loadEntry{
		Evidence:   h.Slow,
		Rate:       round(h.Load.GetRequestsPerSecond()),
		SyncMillis: millis(h.Load.GetSyncMicros()),
		LateMillis: millis(h.Load.GetLateMicros()),
	}
	if down {
		l.Evidence = h.Why
	}
	if disk := scheduler.FullestDisk(scheduler.Pools(h.Load)); disk != nil {
		l.DiskPercent = round(100 * float64(disk.Used) / float64(disk.Capacity))
	}
	var trips []int64
	for _, p := range h.Hears {
		if p.RoundTripMicros > 0 {
			trips = append(trips, p.RoundTripMicros)
		}
	}
	slices.Sort(trips)
	if len(trips) > 0 {
		l.TripMillis = millis(trips[len(trips)/2])
	}
	return l
}

// round keeps two significant digits, and at most two decimals, so that noise causes few changes. NaN and infinities,
// which JSON cannot represent, become 0.
func round(x float64) float64 {
	if math.IsNaN(x) || math.IsInf(x, 0) {
		return 0
	}
	x, _ = strconv.ParseFloat(strconv.FormatFloat(x, 'g', 2, 64), 64)
	return math.Round(x*100) / 100
}

// enumName returns the name of a protobuf enum's value in lower case, without its prefix.
func enumName(prefix string, value fmt.Stringer) string {
	return strings.ToLower(strings.TrimPrefix(value.String(), prefix))
}

func key(kind string, id uint64) string { return kind + "/" + strconv.FormatUint(id, 10) }
