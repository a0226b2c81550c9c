package admin

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/service"
	"github.com/cairndb/cairn/node/sysrecords"
)

// ListNodes lists the node records in `sys`, or those known to this node if `sys` is not readable, with the latest
// health report of the leader of `sys`. It omits reports older than service.MaxHealthAge, which may be obsolete.
func (s *Cluster) ListNodes(
	ctx context.Context, req *clusterpb.ListNodesRequest,
) (*clusterpb.ListNodesResponse, error) {
	records, fromMemory := s.node.Parts().Members.Nodes(), true
	if !req.Local {
		reading, cancel := context.WithTimeout(ctx, s.node.StatusTimeout)
		defer cancel()
		if read, err := sysrecords.Nodes(reading, s.node.Parts().Router); err == nil {
			records, fromMemory = read, false
		} else if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	s.node.Parts().Members.WantAllHealth(base.HeartbeatTimeout)
	return s.withHealth(records, fromMemory), nil
}

// withHealth lists nodes with the health that this node has last heard of. fromMemory is set if the records are this
// node's cached copies, and were not read from `sys`.
func (s *Cluster) withHealth(records []*metapb.NodeRecord, fromMemory bool) *clusterpb.ListNodesResponse {
	resp := &clusterpb.ListNodesResponse{Remembered: fromMemory}
	healths, reporter, age := s.node.Parts().Members.Health()
	byID := make(map[uint64]*metapb.NodeHealth, len(healths))
	if reporter != 0 && age <= service.MaxHealthAge {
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
