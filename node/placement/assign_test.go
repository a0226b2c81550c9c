package placement

import (
	"context"
	"fmt"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/node/router/routertest"
)

// ranges is the service Ranges of a node. It accepts every assignment, and reports two pages.
type ranges struct {
	nodepb.UnimplementedRangesServer
	node *routertest.Node
}

func (s ranges) Assign(_ context.Context, req *nodepb.AssignRequest) (*kvpb.AssignResponse, error) {
	id := base.RangeID(req.RangeId)
	if err := s.node.CheckLeads(id); err != nil {
		return nil, err
	}
	return &kvpb.AssignResponse{Doing: fmt.Sprintf("%s: %s for %s", s.node.ID, req.Assignment.Reason, id)}, nil
}

func (s ranges) Report(_ context.Context, req *kvpb.ReportRequest) (*kvpb.ReportResponse, error) {
	return &kvpb.ReportResponse{Version: req.After + uint64(s.node.ID), More: req.After == 40}, nil
}

// newCluster returns two nodes, and a runner of a scheduler on each.
func newCluster(t *testing.T) (*routertest.Cluster, map[base.NodeID]*runner) {
	runners := make(map[base.NodeID]*runner)
	c := routertest.New(t, 2, func(n *routertest.Node) {
		nodepb.RegisterRangesServer(&n.Services, ranges{node: n})
		runners[n.ID] = &runner{placement: &Placement{router: n.Router}}
	})
	return c, runners
}

// An assignment reaches the leader of its range from any node. It is repeated if the response is lost.
func TestAssignmentReachesLeader(t *testing.T) {
	c, runners := newCluster(t)
	d := routertest.FirstRange(base.RangeDefault)
	assign := func(from base.NodeID, reason string) {
		t.Helper()
		resp, by, err := runners[from].assign(c.Context(), d, &kvpb.Assignment{Reason: reason})
		if want := "n1: " + reason + " for r4"; err != nil || resp.Doing != want || by != 1 {
			t.Errorf("assignment through %s = %v by %s, %v; want %q by n1", from, resp, by, err, want)
		}
	}
	assign(1, "move")
	assign(2, "move")
	responses := 0
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if m.Response == nil {
			return routertest.Deliver
		}
		responses++
		if responses > 1 {
			return routertest.Deliver
		}
		return routertest.Break
	})
	assign(2, "again")
	if responses != 2 {
		t.Errorf("the leader responded %d times, want twice", responses)
	}
}

// An assignment for a range that was merged is refused, with the descriptor of the merged range.
func TestAssignmentForMergedRangeIsRefused(t *testing.T) {
	c, runners := newCluster(t)
	merged := &metapb.RangeDescriptor{
		RangeId:       77,
		KeyspaceId:    uint64(base.KeyspaceDefault),
		Start:         []byte("m"),
		Generation:    1,
		Replicas:      routertest.FirstRange(base.RangeDefault).Replicas,
		NextReplicaId: 2,
	}
	resp, _, err := runners[1].assign(c.Context(), merged, &kvpb.Assignment{})
	if err != nil || resp.Refused == "" || base.RangeID(resp.Descriptor_.GetRangeId()) != base.RangeDefault {
		t.Errorf("assign() = %v, %v; want a refusal with the descriptor of %s", resp, err, base.RangeDefault)
	}
}

// A report comes from the requested node, with all its pages.
func TestReportOfNode(t *testing.T) {
	c, runners := newCluster(t)
	for node := base.NodeID(1); node <= 2; node++ {
		resp, err := runners[1].report(c.Context(), node, &kvpb.ReportRequest{After: 40})
		if want := 40 + 2*uint64(node); err != nil || resp.Version != want {
			t.Errorf("report of %s = %v, %v; want version %d", node, resp, err, want)
		}
	}
}
