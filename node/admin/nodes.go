package admin

import (
	"context"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/sysrecords"
)

// ListNodes lists the node records in `sys`, or those known to this node if `sys` is not readable, with the latest
// health report of the leader of `sys`. It omits reports older than inspect.MaxHealthAge, which may be obsolete.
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
	return s.node.Parts().Inspector.WithHealth(records, fromMemory), nil
}
