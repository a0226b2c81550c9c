package placement

import (
	"context"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/scheduler"
)

// Judge implements nodepb.SchedulerServer. It returns the verdicts on the ranges in an index range that this node
// leads. The reports of the nodes may be seconds old. So if a promise is broken, Judge asks for new reports first, and
// it waits briefly for those of a new scheduler or a new range. A new scheduler also waits briefly for a broken promise
// to be kept, because it excuses no hand-over, not even that of the root range which has started it.
func (p *Placement) Judge(ctx context.Context, req *nodepb.JudgeRequest) (*nodepb.JudgeResponse, error) {
	index := base.RangeID(req.IndexRangeId)
	for poll := 0; ; poll++ {
		if err := p.router.CheckLeads(index); err != nil {
			return nil, err
		}
		r := p.runner(index)
		if r == nil {
			return nil, &base.NotLeader{Range: index, HintNode: p.cfg.Node} // the scheduler is about to start
		}
		var verdicts *kvpb.Verdicts
		isFinal := false
		judge := func(s *scheduler.Scheduler) {
			verdicts = s.Verdicts()
			isFinal = poll == judgePolls || !slices.ContainsFunc(verdicts.Totals, func(t *kvpb.VerdictTotal) bool {
				return t.Unknown || (poll == 0 || s.IsNew()) && !scheduler.VerdictOf(t).Kept()
			})
			if !isFinal {
				s.PollReports()
			}
		}
		if !r.call(ctx, judge) {
			return nil, &base.NotLeader{Range: index}
		}
		if isFinal {
			return &nodepb.JudgeResponse{Verdicts: verdicts}, nil
		}
		select {
		case <-time.After(judgePollInterval):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}
