package inspect

import (
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

// Members returns the nodes and their health from this node's memory.
func (in *Inspector) Members() *clusterpb.ListNodesResponse {
	return in.WithHealth(in.cfg.Members.Nodes(), true /* fromMemory */)
}

// WithHealth lists nodes with the health that this node has last heard of. fromMemory is set if the records are this
// node's cached copies, and were not read from `sys`.
func (in *Inspector) WithHealth(records []*metapb.NodeRecord, fromMemory bool) *clusterpb.ListNodesResponse {
	resp := &clusterpb.ListNodesResponse{Remembered: fromMemory}
	healths, reporter, age := in.cfg.Members.Health()
	byID := make(map[uint64]*metapb.NodeHealth, len(healths))
	if reporter != 0 && age <= MaxHealthAge {
		resp.ToldBy = uint64(reporter)
		for _, h := range healths {
			byID[h.NodeId] = h
		}
	}
	for _, r := range records {
		resp.Nodes = append(resp.Nodes, &clusterpb.NodeInfo{Record: r, Health: withAge(byID[r.NodeId], age)})
	}
	return resp
}

// withAge returns a health report with its durations extended by age.
func withAge(h *metapb.NodeHealth, age time.Duration) *metapb.NodeHealth {
	if h == nil {
		return nil
	}
	h = proto.CloneOf(h)
	if h.HeardMicros >= 0 {
		h.HeardMicros += age.Microseconds()
	}
	if h.SuspectedMicros > 0 {
		h.SuspectedMicros += age.Microseconds()
	}
	return h
}
