package placement

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/scheduler"
)

// Explain implements nodepb.SchedulerServer. It returns what would be decided now for a range in an index range that
// this node leads.
func (p *Placement) Explain(ctx context.Context, req *nodepb.ExplainRequest) (*nodepb.ExplainResponse, error) {
	index, d := base.RangeID(req.IndexRangeId), req.Descriptor_
	if err := p.router.CheckLeads(index); err != nil {
		return nil, err
	}
	r := p.runner(index)
	if r == nil {
		return nil, &base.NotLeader{Range: index, HintNode: p.cfg.Node} // the scheduler is about to start
	}
	var out *metapb.Explanation
	explain := func(s *scheduler.Scheduler) {
		out = s.Explain(base.RangeID(d.GetRangeId()), base.NodeID(req.FromNode))
	}
	if !r.call(ctx, explain) {
		return nil, &base.NotLeader{Range: index}
	}
	if out == nil {
		return nil, status.Errorf(codes.NotFound,
			"%s is not in the range index %s: it was merged or dropped, or is not published yet",
			base.RangeID(d.GetRangeId()), index)
	}
	return &nodepb.ExplainResponse{Explanation: out}, nil
}
