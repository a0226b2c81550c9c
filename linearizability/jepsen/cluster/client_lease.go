package cluster

import (
	"context"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// callLease executes a request to the Lease service. Each keep-alive uses a new stream, so that its response cannot be
// confused with that of another keep-alive.
func (c *NodeConn) callLease(ctx context.Context, req proto.Message) (proto.Message, error) {
	leases := pb.NewLeaseClient(c.Conn)
	switch r := req.(type) {
	case *pb.LeaseGrantRequest:
		return AsMessage(leases.LeaseGrant(ctx, r))
	case *pb.LeaseRevokeRequest:
		return AsMessage(leases.LeaseRevoke(ctx, r))
	case *pb.LeaseTimeToLiveRequest:
		return AsMessage(leases.LeaseTimeToLive(ctx, r))
	case *pb.LeaseLeasesRequest:
		return AsMessage(leases.LeaseLeases(ctx, r))
	case *pb.LeaseKeepAliveRequest:
		ctx, cancel := context.WithCancel(ctx) // ends the stream
		defer cancel()
		in, err := leases.LeaseKeepAlive(ctx)
		if err != nil {
			return nil, err
		}
		_ = in.Send(r) // if Send fails, Recv returns the error
		return AsMessage(in.Recv())
	}
	return nil, fmt.Errorf("unsupported request: %T", req)
}
