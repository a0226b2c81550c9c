package service

import (
	"context"
	"fmt"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// AskNode requests the status of another node. It fails if a different node answers at its address.
func (n *Node) AskNode(
	ctx context.Context, peer *metapb.NodeRecord, req *clusterpb.NodeStatusRequest,
) (*clusterpb.NodeStatusResponse, error) {
	conn, err := n.Dial(peer.Address)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()
	resp, err := clusterpb.NewClusterClient(conn).NodeStatus(ctx, req)
	if err != nil {
		return nil, err
	}
	if resp.Node.GetNodeId() != peer.NodeId {
		return nil, fmt.Errorf("unexpected node %s at address %s", base.NodeID(resp.Node.GetNodeId()), peer.Address)
	}
	return resp, nil
}

// LeaderOf returns the replica that r considers the leader, or 0.
func LeaderOf(r *clusterpb.ReplicaStatus) uint64 {
	if r.Leader {
		return r.ReplicaId
	}
	return r.LeaderReplica
}

// NodeOf returns the node of a replica, or 0 if the descriptor lacks the replica.
func NodeOf(d *metapb.RangeDescriptor, replica uint64) uint64 {
	return desc.Replica(d, base.ReplicaID(replica)).GetNodeId()
}
