package operations

import (
	"context"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/node/router/routertest"
)

// explainer is the service Scheduler of a node. Its explanation names the index range that it was asked about.
type explainer struct {
	nodepb.UnimplementedSchedulerServer
	node *routertest.Node
}

func (e explainer) Explain(_ context.Context, req *nodepb.ExplainRequest) (*nodepb.ExplainResponse, error) {
	index := base.RangeID(req.IndexRangeId)
	return &nodepb.ExplainResponse{Explanation: &metapb.Explanation{Reason: index.String()}}, e.node.CheckLeads(index)
}

// The leader of the index range that lists a range explains it. Root's own leader explains root.
func TestExplainAsksSchedulerOfRange(t *testing.T) {
	c := routertest.New(t, 2, func(n *routertest.Node) {
		nodepb.RegisterSchedulerServer(&n.Services, explainer{node: n})
	})
	for id, index := range map[base.RangeID]base.RangeID{
		base.RangeRoot:    base.RangeRoot,
		base.RangeMeta:    base.RangeRoot,
		base.RangeSys:     base.RangeMeta,
		base.RangeDefault: base.RangeMeta,
	} {
		e, by, err := NewCluster(c.Nodes[2].Router, nil).Explain(c.Context(), routertest.FirstRange(id), 0)
		if err != nil || by != 1 || e.Reason != index.String() {
			t.Errorf("%s is explained by the leader of %v on %s, %v; want that of %s on n1", id, e, by, err, index)
		}
	}
}
