package server

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/lockpb"
)

// lockService implements etcd's Lock service. Its responses include the fencing token (docs/fencing.md).
type lockService struct {
	lockpb.UnimplementedLockServer
	queueService
}

func lockHeader(h *pb.ResponseHeader) *lockpb.ResponseHeader {
	return &lockpb.ResponseHeader{ClusterId: h.GetClusterId(), MemberId: h.GetMemberId(), Revision: h.GetRevision(), RaftTerm: h.GetRaftTerm()}
}

// Lock waits until the lease's key is the oldest.
func (s *lockService) Lock(ctx context.Context, req *lockpb.LockRequest) (*lockpb.LockResponse, error) {
	lease, err := s.session(ctx, req.Lease)
	if err != nil {
		return nil, err
	}
	c := s.queue(ctx, req.Name, lease)
	header, was, owns, err := c.enqueue(ctx, nil)
	if err == nil && !owns {
		header, err = c.waitOwned(ctx)
	}
	if err == nil && was != nil {
		header, err = c.adopt(ctx, was)
	}
	if err != nil {
		return nil, err
	}
	return &lockpb.LockResponse{Header: lockHeader(header), Key: c.key, Rev: c.createRev}, nil
}

// Unlock deletes the key.
func (s *lockService) Unlock(ctx context.Context, req *lockpb.UnlockRequest) (*lockpb.UnlockResponse, error) {
	resp, err := s.kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: req.Key})
	if err != nil {
		return nil, err
	}
	return &lockpb.UnlockResponse{Header: lockHeader(resp.Header)}, nil
}
