package operations

import (
	"context"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/node/router"
)

// Explain returns what the range's scheduler would decide now, and the scheduler's node. The argument from selects the
// voter whose replacement is explained, and 0 leaves that choice to the planner. Explain works even if the range has no
// leader. If ctx allows stale reads, this node runs the planner itself, and returns node 0.
func (m *Manager) Explain(
	ctx context.Context, id base.RangeID, from base.NodeID,
) (*metapb.Explanation, base.NodeID, error) {
	d, err := m.surveyor.requireIndexed(ctx, id)
	switch {
	case err != nil:
		return nil, 0, err
	case !router.StaleAllowed(ctx):
		return m.cfg.Cluster.Explain(ctx, d, from)
	}
	r, err := m.ledger.readRecords(ctx)
	if err != nil {
		return nil, 0, err
	}
	c, err := m.surveyor.sample(ctx, r)
	if err != nil {
		return nil, 0, err
	}
	x := scheduler.Explain(c.snapshot(), d, from)
	x.Advice = append(x.Advice, "nothing moves while the index has no quorum: start the nodes that cairn status names")
	return x, 0, nil
}
