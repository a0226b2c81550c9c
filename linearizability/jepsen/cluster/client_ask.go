package cluster

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/historypb"
)

// errAnotherProcess means that the node was restarted during the request.
var errAnotherProcess = errors.New("the process changed during the request")

// ErrNotServed means that a node has refused a request in the final phase of a stage. The caller retries the request.
var ErrNotServed = errors.New("request refused")

// AskNode sends a read to the node that an AskRequest names, over a new connection, and reports whether the node served
// the read. A refusal by the node is part of the response. Network errors are returned as errors.
func (d Dialer) AskNode(ctx context.Context, req *historypb.AskRequest) (*historypb.AskResponse, error) {
	conn, err := d.Dial(ctx, req.Address, Keyspace{ID: base.KeyspaceID(req.KeyspaceId), Name: req.Keyspace})
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	cluster := clusterpb.NewClusterClient(conn.Conn)
	before, err := cluster.Identity(ctx, &clusterpb.IdentityRequest{})
	if err != nil {
		return nil, err
	}
	resp := &historypb.AskResponse{NodeId: before.NodeId, Incarnation: before.Incarnation}
	var trailer metadata.MD
	asking := metadata.AppendToOutgoingContext(ctx, base.KeyspaceHeader, req.Keyspace,
		base.RouteHeader, fmt.Sprintf("%d.%d", req.RangeId, req.Generation))
	_, err = conn.kv.Range(asking, &pb.RangeRequest{Key: req.Key, Serializable: req.Serializable},
		grpc.Trailer(&trailer))
	resp.Served = err == nil
	if !resp.Served {
		f := failureIn(err)
		if f == nil {
			return nil, err
		}
		resp.Fenced, resp.Refusal = f.Fenced, status.Convert(err).Message()
	}
	if raw := trailer.Get(base.RouteTrailer); len(raw) > 0 {
		resp.Route = &clusterpb.Route{}
		if err := proto.Unmarshal([]byte(raw[0]), resp.Route); err != nil {
			return nil, err
		}
	}
	after, err := cluster.Identity(ctx, &clusterpb.IdentityRequest{})
	if err != nil {
		return nil, err
	}
	if after.NodeId != before.NodeId || after.Incarnation != before.Incarnation {
		return nil, errAnotherProcess
	}
	resp.Provisional = after.Provisional
	return resp, nil
}

// failureIn returns the failure details that a node has attached to an error; nil if there are none.
func failureIn(err error) *clusterpb.Failure {
	for _, d := range status.Convert(err).Details() {
		if f, ok := d.(*clusterpb.Failure); ok {
			return f
		}
	}
	return nil
}

// callCluster executes requests to the Cluster service, and AskRequests.
func (c *NodeConn) callCluster(ctx context.Context, req proto.Message) (proto.Message, error) {
	cluster := clusterpb.NewClusterClient(c.Conn)
	switch r := req.(type) {
	case *clusterpb.ListNodesRequest:
		return AsMessage(cluster.ListNodes(ctx, r))
	case *clusterpb.ListRangesRequest:
		return AsMessage(cluster.ListRanges(ctx, r))
	case *historypb.AskRequest:
		return AsMessage(c.AskNode(ctx, r))
	}
	return c.callLease(ctx, req)
}
