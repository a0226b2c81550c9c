package membership

import (
	"fmt"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
)

// recordEvent records a change of a node's health. reason may be empty.
func (m *Monitor) recordEvent(node uint64, detail clusterpb.Detail, what, reason string) {
	message := strings.TrimSuffix(fmt.Sprintf("%s %s: %s", base.NodeID(node), what, reason), ": ")
	m.cfg.Events.Record(&clusterpb.Event{
		Kind:       clusterpb.Kind_KIND_HEALTH,
		Detail:     detail,
		PeerNodeId: node,
		Message:    message,
	})
}

// recordState records that a node has a new state.
func (m *Monitor) recordState(r *metapb.NodeRecord, reason string) {
	var detail clusterpb.Detail
	switch r.State {
	case metapb.NodeState_NODE_STATE_SUSPECT, metapb.NodeState_NODE_STATE_FAILED:
		detail = clusterpb.Detail_DETAIL_SUSPECT
	case metapb.NodeState_NODE_STATE_ACTIVE:
		detail = clusterpb.Detail_DETAIL_CLEARED
	}
	m.recordEvent(r.NodeId, detail, "is "+liveness.StateName(r.State), reason)
}

// recordSlow records the nodes that have become slow or have recovered, and returns current.
func (m *Monitor) recordSlow(before, current []*metapb.NodeHealth) []*metapb.NodeHealth {
	wasSlow := map[uint64]bool{}
	for _, h := range before {
		if h.Slow != "" {
			wasSlow[h.NodeId] = true
		}
	}
	for _, h := range current {
		if slow := h.Slow != ""; slow && !wasSlow[h.NodeId] {
			m.recordEvent(h.NodeId, clusterpb.Detail_DETAIL_UNSPECIFIED, "is slow", h.Slow)
		} else if !slow && wasSlow[h.NodeId] {
			m.recordEvent(h.NodeId, clusterpb.Detail_DETAIL_UNSPECIFIED, "is no longer slow", "" /* reason */)
		}
	}
	return current
}
