package membership

import (
	"fmt"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// recordEvent records a change of a node's health. reason may be empty.
func (m *Monitor) recordEvent(node uint64, what, reason string) {
	message := strings.TrimSuffix(fmt.Sprintf("%s %s: %s", base.NodeID(node), what, reason), ": ")
	m.cfg.Events.Record(&clusterpb.Event{Kind: clusterpb.Kind_KIND_HEALTH, PeerNodeId: node, Message: message})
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
			m.recordEvent(h.NodeId, "is slow", h.Slow)
		} else if !slow && wasSlow[h.NodeId] {
			m.recordEvent(h.NodeId, "is no longer slow", "" /* reason */)
		}
	}
	return current
}
