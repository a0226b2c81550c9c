package etcdapi

import (
	"bytes"
	"context"
	"errors"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/electionpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/watchhub"
)

// electionService implements etcd's Election service: the owner of a lock queue is the leader, and publishes a value.
type electionService struct {
	electionpb.UnimplementedElectionServer
	queueService
}

// These errors have the same texts as in etcd.
var (
	errLeaderMissing = errors.New(`"leader" field must be provided`)
	errNotElected    = errors.New("election: not leader")
	errNoLeader      = errors.New("election: no leader")
)

func electionHeader(h *pb.ResponseHeader) *electionpb.ResponseHeader {
	return &electionpb.ResponseHeader{
		ClusterId: h.GetClusterId(),
		MemberId:  h.GetMemberId(),
		Revision:  h.GetRevision(),
		RaftTerm:  h.GetRaftTerm(),
	}
}

func electionKV(kv *mvccpb.KeyValue) *electionpb.KeyValue {
	return &electionpb.KeyValue{
		Key:            kv.Key,
		CreateRevision: kv.CreateRevision,
		ModRevision:    kv.ModRevision,
		Version:        kv.Version,
		Value:          kv.Value,
		Lease:          kv.Lease,
	}
}

// queueOf returns the lock queue of an elected leader.
func (s *electionService) queueOf(ctx context.Context, l *electionpb.LeaderKey) *lockQueue {
	c := s.queue(ctx, l.Name, l.Lease)
	c.key, c.createRev = l.Key, l.Rev
	return c
}

// Campaign adds a key for the caller's lease to the election's queue, and waits until that key is the oldest.
func (s *electionService) Campaign(
	ctx context.Context, req *electionpb.CampaignRequest,
) (*electionpb.CampaignResponse, error) {
	lease, err := s.ensureLease(ctx, req.Lease)
	if err != nil {
		return nil, err
	}
	c := s.queue(ctx, req.Name, lease)
	adopt := func(ctx context.Context, existing *mvccpb.KeyValue) (*pb.ResponseHeader, error) {
		if bytes.Equal(existing.Value, req.Value) {
			return c.adopt(ctx, existing)
		}
		return c.proclaim(ctx, req.Value)
	}
	header, err := c.acquire(ctx, req.Value, adopt)
	if err != nil {
		return nil, err
	}
	return &electionpb.CampaignResponse{
		Header: electionHeader(header),
		Leader: &electionpb.LeaderKey{Name: req.Name, Key: c.key, Rev: c.createRev, Lease: lease},
	}, nil
}

// proclaim changes the value if the key still has the same create revision.
func (c *lockQueue) proclaim(ctx context.Context, value []byte) (*pb.ResponseHeader, error) {
	resp, err := c.kv.txnWithTimeout(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{c.compareCreated(pb.Compare_EQUAL, c.createRev)},
		Success: []*pb.RequestOp{opPut(&pb.PutRequest{Key: c.key, Value: value, Lease: c.lease})},
	})
	if err == nil && !resp.Succeeded {
		err = errNotElected
	}
	return resp.GetHeader(), err
}

// Proclaim changes the leader's value.
func (s *electionService) Proclaim(
	ctx context.Context, req *electionpb.ProclaimRequest,
) (*electionpb.ProclaimResponse, error) {
	if req.Leader == nil {
		return nil, errLeaderMissing
	}
	lease, err := s.ensureLease(ctx, req.Leader.Lease)
	if err != nil {
		return nil, err
	}
	c := s.queueOf(ctx, req.Leader)
	c.lease = lease
	header, err := c.proclaim(ctx, req.Value)
	if err != nil {
		return nil, err
	}
	return &electionpb.ProclaimResponse{Header: electionHeader(header)}, nil
}

// Resign gives up leadership. As in etcd, it succeeds if the caller is no longer the leader.
func (s *electionService) Resign(
	ctx context.Context, req *electionpb.ResignRequest,
) (*electionpb.ResignResponse, error) {
	if req.Leader == nil {
		return nil, errLeaderMissing
	}
	header, err := s.queueOf(ctx, req.Leader).release(ctx, true /* matchCreateRev */)
	if err != nil {
		return nil, err
	}
	return &electionpb.ResignResponse{Header: electionHeader(header)}, nil
}

// Leader returns the current leader's key and value.
func (s *electionService) Leader(
	ctx context.Context, req *electionpb.LeaderRequest,
) (*electionpb.LeaderResponse, error) {
	c := s.queue(ctx, req.Name, 0 /* lease */)
	resp, err := s.kv.rangeWithTimeout(ctx, c.oldestKeyRequest())
	switch {
	case err != nil:
		return nil, err
	case len(resp.Kvs) == 0:
		return nil, errNoLeader
	}
	return &electionpb.LeaderResponse{Header: electionHeader(resp.Header), Kv: electionKV(resp.Kvs[0])}, nil
}

// Observe sends every leader and every value that a leader publishes, in order. It may miss a leader that resigned
// quickly.
func (s *electionService) Observe(
	req *electionpb.LeaderRequest, stream grpc.ServerStreamingServer[electionpb.LeaderResponse],
) error {
	ctx := stream.Context()
	c := s.queue(ctx, req.Name, 0 /* lease */)
	send := func(h *pb.ResponseHeader, kv *mvccpb.KeyValue) error {
		return stream.Send(&electionpb.LeaderResponse{Header: electionHeader(h), Kv: electionKV(kv)})
	}
	for {
		resp, err := s.kv.rangeWithTimeout(ctx, c.oldestKeyRequest())
		if err != nil {
			return err
		}
		if len(resp.Kvs) == 0 {
			err = c.waitForCandidate(ctx, resp.Header.Revision+1)
		} else if err = send(resp.Header, resp.Kvs[0]); err == nil {
			err = c.streamValues(ctx, resp.Kvs[0].Key, resp.Header.Revision+1, send)
		}
		if err != nil {
			return err
		}
	}
}

// waitForCandidate returns when a key is written under the prefix.
func (c *lockQueue) waitForCandidate(ctx context.Context, from int64) error {
	spec := watchhub.Spec{
		Keyspace: c.keyspace,
		Start:    c.prefix,
		End:      prefixEnd(c.prefix),
		From:     base.Revision(from),
		NoDelete: true,
	}
	return ignoreCompacted(c.kv.api.watchUntil(ctx, spec, func(*watchhub.Out) (bool, error) { return false, nil }))
}

// streamValues sends the values of a leader until its key is deleted.
func (c *lockQueue) streamValues(
	ctx context.Context, key []byte, from int64, send func(*pb.ResponseHeader, *mvccpb.KeyValue) error,
) error {
	return ignoreCompacted(c.kv.api.watchUntil(ctx,
		keySpec(c.keyspace, key, from), func(o *watchhub.Out) (bool, error) {
			for _, e := range o.Events {
				if e.Delete {
					return false, nil
				}
				ev := &mvccpb.Event{}
				if err := proto.Unmarshal(e.Wire, ev); err != nil {
					return false, &base.Corruption{Where: "watch event", Cause: err}
				}
				if err := send(c.kv.api.fillHeader(c.keyspace, &pb.ResponseHeader{Revision: int64(o.Revision)}),
					ev.Kv); err != nil {
					return false, err
				}
			}
			return true, nil
		}))
}

// ignoreCompacted returns nil if events were compacted: Observe then skips them and reads the current leader.
func ignoreCompacted(err error) error {
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return nil
	}
	return err
}
