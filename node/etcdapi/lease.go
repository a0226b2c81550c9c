package etcdapi

import (
	"context"
	"errors"
	"math/rand/v2"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/lessor"
	"github.com/cairndb/cairn/node/service"
)

// leaseService implements etcd's Lease service. A lease belongs to the keyspace in which it was granted.
type leaseService struct {
	pb.UnimplementedLeaseServer
	api *API
}

// leases returns the leases, and the request's keyspace.
func (s *leaseService) leases(ctx context.Context) (service.Leases, base.KeyspaceID) {
	return s.api.node.Parts().Leases, Keyspace(ctx)
}

func (s *leaseService) header(ks base.KeyspaceID, revision int64) *pb.ResponseHeader {
	return s.api.fillHeader(ks, &pb.ResponseHeader{Revision: revision})
}

// LeaseGrant grants a lease. As in etcd, a TTL too short to survive a leader change is raised.
func (s *leaseService) LeaseGrant(ctx context.Context, req *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	ttl, err := lessor.GrantTTL(req.TTL)
	if err != nil {
		return nil, err
	}
	leases, ks := s.leases(ctx)
	if err := s.api.node.Parts().Maintenance.Admit(ctx, true /* addsData */); err != nil {
		return nil, err // as in etcd, a full store refuses new leases, because they take space
	}
	resp, err := grantLease(ctx, leases, ks, req.ID, ttl)
	if err != nil {
		return nil, err
	}
	return &pb.LeaseGrantResponse{Header: s.header(ks, resp.Revision), ID: resp.Lease.Id, TTL: resp.Lease.Ttl}, nil
}

// grantLease grants a lease. If id is 0, it chooses a random ID.
func grantLease(
	ctx context.Context, leases service.Leases, ks base.KeyspaceID, id, ttl int64,
) (resp *kvpb.LeaseGrantResponse, err error) {
	if id != 0 {
		return leases.Grant(ctx, ks, id, ttl)
	}
	for range LeaseIDTries {
		resp, err = leases.Grant(ctx, ks, 1+rand.Int64N(1<<63-1), ttl) // positive, as in etcd
		if !errors.Is(err, rpctypes.ErrGRPCLeaseExist) {
			break
		}
	}
	return resp, err
}

// LeaseRevoke revokes a lease and deletes its keys.
func (s *leaseService) LeaseRevoke(ctx context.Context, req *pb.LeaseRevokeRequest) (*pb.LeaseRevokeResponse, error) {
	leases, ks := s.leases(ctx)
	if err := s.api.node.Parts().Maintenance.Admit(ctx, false /* addsData */); err != nil {
		return nil, err
	}
	revision, err := leases.Revoke(ctx, ks, req.ID, service.PassOf(ctx).Writable())
	if err != nil {
		return nil, err
	}
	return &pb.LeaseRevokeResponse{Header: s.header(ks, revision)}, nil
}

// LeaseTimeToLive returns the remaining time of a lease and, on request, its keys. The TTL of a missing lease is -1.
func (s *leaseService) LeaseTimeToLive(
	ctx context.Context, req *pb.LeaseTimeToLiveRequest,
) (*pb.LeaseTimeToLiveResponse, error) {
	leases, ks := s.leases(ctx)
	a, err := leases.TimeToLive(ctx, ks, req.ID)
	if err != nil {
		return nil, err
	}
	resp := &pb.LeaseTimeToLiveResponse{Header: s.header(ks, a.Revision), ID: req.ID, TTL: -1}
	if a.Lease == nil {
		return resp, nil
	}
	resp.TTL, resp.GrantedTTL = a.RemainingSeconds, a.Lease.Ttl
	if req.Keys {
		resp.Keys, err = leases.Keys(ctx, ks, a.Lease)
	}
	return resp, err
}

// LeaseLeases lists the leases of the keyspace in the order of expiry.
func (s *leaseService) LeaseLeases(ctx context.Context, _ *pb.LeaseLeasesRequest) (*pb.LeaseLeasesResponse, error) {
	leases, ks := s.leases(ctx)
	ids, revision, err := leases.List(ctx, ks)
	if err != nil {
		return nil, err
	}
	resp := &pb.LeaseLeasesResponse{Header: s.header(ks, revision), Leases: make([]*pb.LeaseStatus, len(ids))}
	for i, id := range ids {
		resp.Leases[i] = &pb.LeaseStatus{ID: id}
	}
	return resp, nil
}
