package etcdapi

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/lockpb"
)

// lockService implements etcd's Lock service. Its responses include the fencing token (docs/explanation/fencing.md).
type lockService struct {
	lockpb.UnimplementedLockServer
	queueService
}

func lockHeader(h *pb.ResponseHeader) *lockpb.ResponseHeader {
	return &lockpb.ResponseHeader{
		ClusterId: h.GetClusterId(),
		MemberId:  h.GetMemberId(),
		Revision:  h.GetRevision(),
		RaftTerm:  h.GetRaftTerm(),
	}
}

// Lock adds a key for the caller's lease to the lock's queue, and waits until that key is the oldest.
func (s *lockService) Lock(ctx context.Context, req *lockpb.LockRequest) (*lockpb.LockResponse, error) {
	lease, err := s.ensureLease(ctx, req.Lease)
	if err != nil {
		return nil, err
	}
	c := s.queue(ctx, req.Name, lease)
	header, err := c.acquire(ctx, nil /* value */, c.adopt)
	if err != nil {
		return nil, err
	}
	return &lockpb.LockResponse{Header: lockHeader(header), Key: c.key, Rev: c.createRev}, nil
}

// Unlock deletes the key. If the request has a create revision, which etcd's clients never send, the key is deleted
// only if that revision matches.
func (s *lockService) Unlock(ctx context.Context, req *lockpb.UnlockRequest) (*lockpb.UnlockResponse, error) {
	c := &lockQueue{kv: &s.kv, key: req.Key, createRev: req.Rev}
	header, err := c.release(ctx, req.Rev != 0 /* matchCreateRev */)
	if err != nil {
		return nil, err
	}
	return &lockpb.UnlockResponse{Header: lockHeader(header)}, nil
}
