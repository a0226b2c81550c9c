package server

import (
	"context"
	"errors"
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/node/operations"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
)

// opsNode is a node with an operations.Manager. It implements the manager's cluster and store: the only range is that
// of the keyspace default, with the voters n2 and n3.
type opsNode struct {
	*fakeNode
	leader    base.NodeID
	transfers []base.NodeID // targets of the requested leadership transfers
}

// newOpsNode returns the node with this id. `sys` has the records of the nodes, and operation 7, which is done.
func newOpsNode(t *testing.T, id, leader base.NodeID, nodes []*metapb.NodeRecord) *opsNode {
	t.Helper()
	o := &opsNode{fakeNode: newFakeNode(), leader: leader}
	o.id.NodeID, o.records = id, nodes
	put := func(key []byte, m proto.Message) {
		raw, err := proto.Marshal(m)
		if err != nil {
			t.Fatal(err)
		}
		o.sys = append(o.sys, &mvccpb.KeyValue{Key: key, Value: raw, ModRevision: 1})
	}
	for _, r := range nodes {
		put(sysrecords.NodeKey(r.NodeId), r)
	}
	put(sysrecords.OperationKey(7), &metapb.Operation{
		OpId:       7,
		Generation: 1,
		State:      metapb.OperationState_OPERATION_STATE_DONE,
	})
	o.operations = operations.New(operations.Config{
		Node:       id,
		Cluster:    o,
		Store:      o,
		UnixMicros: func() int64 { return 1 },
	})
	return o
}

func (o *opsNode) Descriptor(context.Context, base.KeyspaceID, []byte) (*metapb.RangeDescriptor, error) {
	return descriptor(5, 12, 13), nil
}
func (o *opsNode) NodeStatus(context.Context, base.NodeID, bool) (*clusterpb.NodeStatusResponse, error) {
	return &clusterpb.NodeStatusResponse{}, nil
}
func (o *opsNode) Report(context.Context, base.NodeID, *kvpb.ReportRequest) (*kvpb.ReportResponse, error) {
	return nil, base.ErrStopped
}
func (o *opsNode) Explain(
	context.Context, *metapb.RangeDescriptor, base.NodeID,
) (*metapb.Explanation, base.NodeID, error) {
	return nil, 0, base.ErrStopped
}

func (o *opsNode) State(base.RangeID) (raftgroup.StateChange, bool) {
	return raftgroup.StateChange{LeaderNode: o.leader, Descriptor: descriptor(5, 12, 13)}, true
}
func (o *opsNode) Has(base.RangeID) bool { return true }
func (o *opsNode) Now() base.Instant     { return 1 }

func (o *opsNode) Obstacle(context.Context, base.RangeID, base.NodeID) string { return "" }

func (o *opsNode) Lags(context.Context, base.RangeID, base.NodeID) bool { return false }

func (o *opsNode) Transfer(_ context.Context, _ base.RangeID, to base.ReplicaID, _ bool) {
	o.leader = base.NodeID(to - 10) // as in descriptor
	o.transfers = append(o.transfers, o.leader)
}

// TestForwardToLeader: n1 has no replica and forwards to n2, which forwards to the leader, n3.
func TestForwardToLeader(t *testing.T) {
	l1, l2, l3 := listen(t), listen(t), listen(t)
	members := []*metapb.NodeRecord{
		{NodeId: 1, Address: l1.Addr().String()},
		{NodeId: 2, Address: l2.Addr().String()},
		{NodeId: 3, Address: l3.Addr().String()},
	}
	n1, n2, n3 := newOpsNode(t, 1, 3, members), newOpsNode(t, 2, 3, members), newOpsNode(t, 3, 3, members)
	d := descriptor(5, 12, 13)
	n1.location = router.Location{Range: d}
	n2.location, n3.location = router.Location{
		Range:  d,
		Local:  true,
		Leader: 3,
	}, router.Location{Range: d, Local: true, Leader: 3}
	cl := clusterpb.NewClusterClient(connect(t, newServer(t, n1.fakeNode, Config{}), l1))
	connect(t, newServer(t, n2.fakeNode, Config{}), l2)
	connect(t, newServer(t, n3.fakeNode, Config{}), l3)

	transfer := &clusterpb.TransferRangeRequest{RangeId: uint64(base.RangeDefault), ToNode: 2, DryRun: true}
	if resp, err := cl.TransferRange(t.Context(), transfer); err != nil ||
		resp.FromNode != 3 || len(n3.transfers) != 0 {
		t.Errorf("dry run: got %v, %v, transfers to %v; want a response from n3 and no transfer",
			resp, err, n3.transfers)
	}
	transfer.DryRun = false
	resp, err := cl.TransferRange(t.Context(), transfer)
	if want := []base.NodeID{2}; err != nil || resp.FromNode != 3 || resp.ToNode != 2 ||
		!slices.Equal(n3.transfers, want) || len(n1.transfers)+len(n2.transfers) != 0 {
		t.Errorf("transfer: got %v, %v, transfers to %v by n3; want from n3 to n2, by n3 only", resp, err, n3.transfers)
	}
	if _, err = cl.TransferRange(t.Context(), &clusterpb.TransferRangeRequest{
		RangeId: uint64(base.RangeDefault),
		ToNode:  1,
	}); status.Code(err) != codes.FailedPrecondition {
		t.Errorf("transfer to a node without a replica: got %v, want FailedPrecondition", err)
	}

	// Two nodes that each consider the other the leader.
	n2.location.Leader, n3.location.Leader = 3, 2
	if _, err = cl.TransferRange(t.Context(), transfer); status.Code(err) != codes.Unavailable {
		t.Errorf("circular forwarding: got %v, want Unavailable", err)
	}
}

// TestForwardWatchOperation: n1 has no replica of `sys` and forwards to n2.
func TestForwardWatchOperation(t *testing.T) {
	l1, l2 := listen(t), listen(t)
	members := []*metapb.NodeRecord{{NodeId: 1, Address: l1.Addr().String()}, {NodeId: 2, Address: l2.Addr().String()}}
	n1, n2 := newOpsNode(t, 1, 2, members), newOpsNode(t, 2, 2, members)
	n1.location = router.Location{Range: descriptor(5, 12)}
	n2.location = router.Location{Range: descriptor(5, 12), Local: true, Leader: 2}
	cl := clusterpb.NewClusterClient(connect(t, newServer(t, n1.fakeNode, Config{}), l1))
	connect(t, newServer(t, n2.fakeNode, Config{}), l2)
	for id, want := range map[uint64]codes.Code{7: codes.OK, 8: codes.NotFound} {
		watch, err := cl.WatchOperation(t.Context(), &clusterpb.WatchOperationRequest{OpId: id})
		if err != nil {
			t.Fatal(err)
		}
		if got, err := watch.Recv(); status.Code(err) != want || want == codes.OK && got.Operation.GetOpId() != id {
			t.Errorf("operation %d: got %v, %v; want %v", id, got, err, want)
		}
	}
}

func (*opsNode) MarkReplacement(
	context.Context, *metapb.RangeDescriptor, *kvpb.MarkReplacement,
) (*metapb.RangeDescriptor, error) {
	return nil, errors.ErrUnsupported
}

func (*opsNode) Replace(context.Context, base.NodeID, *nodepb.ReplaceRequest) (*nodepb.ReplaceResponse, error) {
	return nil, errors.ErrUnsupported
}
