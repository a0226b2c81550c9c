package operations

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

// handingOver returns a status function in whose n-th result the followers of the range which(n) have not caught up, as
// while a shard is handed over.
func (w *world) handingOver(which func(n int) uint64) func(context.Context) *clusterpb.StatusResponse {
	n := 0
	return func(ctx context.Context) *clusterpb.StatusResponse {
		id := which(n)
		n++
		st := w.status(ctx)
		for _, e := range st.Ranges {
			for _, r := range e.Replicas {
				r.Copying = e.Descriptor_.RangeId == id && r.Node != e.LeaderNode
			}
		}
		return st
	}
}

// Requests are refused because of voters that stay behind, but not because some range or other is always being handed
// over.
func TestChecksWaitForVotersToCatchUp(t *testing.T) {
	begin := func(op *metapb.Operation) func(context.Context, *Manager) error {
		return func(ctx context.Context, m *Manager) error {
			_, _, err := m.Begin(ctx, op, true)
			return err
		}
	}
	for name, request := range map[string]func(context.Context, *Manager) error{
		"decommission": begin(&metapb.Operation{Kind: decommission, Nodes: []uint64{2}}),
		"move":         begin(&metapb.Operation{Kind: relocate, RangeId: 100, Voters: []uint64{1, 2, 5}}),
		"safe-to-stop": func(ctx context.Context, m *Manager) error {
			resp, err := m.SafeToStop(ctx, []uint64{2}, 0)
			for _, f := range resp.GetFindings() {
				err = errors.Join(err, errors.New(f.What))
			}
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t, 5, three...)
				m := w.manager(false)
				m.cfg.Status = w.handingOver(func(n int) uint64 { return 100 + uint64(n%2) })
				if err := request(t.Context(), m); err != nil {
					t.Errorf("r100 and r101 are handed over in turn: got %v, want no objection", err)
				}
				m.cfg.Status = w.handingOver(func(int) uint64 { return 100 })
				if request(t.Context(), m) == nil {
					t.Error("the followers of r100 stay behind: got no objection")
				}
			})
		})
	}
}

func TestNodeThatStopsDuringCheckCountsAsDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 5, three...)
		m := w.manager(false)
		m.cfg.Status = w.handingOver(func(n int) uint64 {
			w.down[4] = n > 0
			return 100 + 2*uint64(n) // only r100, and only at first
		})
		if resp, err := m.SafeToStop(t.Context(), []uint64{2}, 0); err != nil ||
			len(resp.Findings) != 1 || resp.Findings[0].RangeId != 101 {
			t.Errorf("got %v, error %v; want an objection because of r101, which has a voter on n4", resp, err)
		}
	})
}

// Checks and explanations must see the nodes as the schedulers do, whose shares depend on the sizes of the machines.
func TestPlannerSeesWeightsAndHolds(t *testing.T) {
	c := &cluster{onHold: []uint64{1}}
	for i, size := range []uint32{1, 1, 2} {
		c.nodes = append(c.nodes, &metapb.NodeRecord{
			NodeId:    uint64(i + 1),
			State:     metapb.NodeState_NODE_STATE_ACTIVE,
			DiskBytes: uint64(size) << 40,
			Cpus:      8 * size,
		})
	}
	nodes := c.snapshot().Nodes()
	if large := nodes[2]; large.Weight != 2 || large.LeadWeight != 2 {
		t.Errorf("got the weights %g and %g for a node of twice the size, want 2", large.Weight, large.LeadWeight)
	}
	if !nodes[0].Cordoned || nodes[1].Cordoned {
		t.Errorf("got %+v, want only the node on hold cordoned", nodes)
	}
}

// The stop of a node on hold is planned, so its replicas do not count as lost, however long it has been suspect.
func TestNodeOnHoldIsNotOverdue(t *testing.T) {
	c := &cluster{onHold: []uint64{1}, health: map[uint64]*metapb.NodeHealth{}}
	for _, id := range []uint64{1, 2} {
		c.nodes = append(c.nodes, &metapb.NodeRecord{NodeId: id, State: metapb.NodeState_NODE_STATE_SUSPECT})
		c.health[id] = &metapb.NodeHealth{NodeId: id, SuspectedMicros: time.Hour.Microseconds()}
	}
	if nodes := c.snapshot().Nodes(); nodes[0].Suspected != 0 || nodes[1].Suspected != time.Hour {
		t.Errorf("got %s with a hold and %s without, want 0s and 1h", nodes[0].Suspected, nodes[1].Suspected)
	}
}
