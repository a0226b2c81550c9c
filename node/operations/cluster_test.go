package operations

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/raftgroup"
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

// yieldingStore leads a range on n1. It reports an obstacle from the first request for a transfer, and n2 leads after
// the duration takes.
type yieldingStore struct {
	localStore
	takes       time.Duration
	requestedAt time.Time
}

func (s *yieldingStore) State(base.RangeID) (raftgroup.StateChange, bool) {
	d := &metapb.RangeDescriptor{Replicas: []*metapb.Replica{{NodeId: 1, ReplicaId: 1}, {NodeId: 2, ReplicaId: 2}}}
	if !s.requestedAt.IsZero() && time.Since(s.requestedAt) > s.takes {
		return raftgroup.StateChange{LeaderNode: 2, Descriptor: d}, true
	}
	return raftgroup.StateChange{LeaderNode: 1, Descriptor: d}, true
}

func (s *yieldingStore) Obstacle(context.Context, base.RangeID, base.NodeID) string {
	if s.requestedAt.IsZero() {
		return ""
	}
	return "no majority of the copies could follow it"
}

func (s *yieldingStore) Transfer(context.Context, base.RangeID, base.ReplicaID, bool) {
	s.requestedAt = time.Now()
}

func TestStartedTransferIsRefusedOnlyIfObstacleLasts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for takes, wantRefusal := range map[time.Duration]bool{time.Second: false, time.Minute: true} {
			m := &Manager{cfg: Config{Node: 1, Store: &yieldingStore{takes: takes}}}
			if err := m.Transfer(t.Context(), 100, 2, false /* force */); (err != nil) != wantRefusal {
				t.Errorf("after an obstacle of %s: got %v, want a refusal: %t", takes, err, wantRefusal)
			}
		}
	})
}
