package client

import (
	"context"
	"encoding/binary"
	"errors"
	"time"

	"google.golang.org/grpc"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
)

// Lease is a granted lease. The keys attached to it are deleted when it ends.
type Lease struct {
	ID  int64
	TTL time.Duration // the lease lives at least this long after the last keep-alive
}

// LeaseState is the current state of a lease.
type LeaseState struct {
	Lease
	Left time.Duration // time until it expires without a keep-alive
	Keys []string
}

// Grant creates a lease in the keyspace. The TTL is rounded up to whole seconds, and is at least two seconds. If the
// grant is Ambiguous, a lease that was created expires after its TTL.
func (k KV) Grant(ctx context.Context, ttl time.Duration) (Lease, error) {
	var resp *pb.LeaseGrantResponse
	req := &pb.LeaseGrantRequest{TTL: int64((ttl + time.Second - 1) / time.Second)}
	invoke := func(ctx context.Context, cc *grpc.ClientConn, opts ...grpc.CallOption) (err error) {
		resp, err = pb.NewLeaseClient(cc).LeaseGrant(ctx, req, opts...)
		return err
	}
	err := k.client.do(ctx, k.newCall(nil /* key */, writes, invoke))
	if err != nil {
		return Lease{}, err
	}
	return Lease{ID: resp.ID, TTL: time.Duration(resp.TTL) * time.Second}, nil
}

// Revoke ends a lease and deletes its keys. It returns ErrLeaseNotFound if the lease has ended or never existed. An
// Ambiguous Revoke is safe to repeat.
func (k KV) Revoke(ctx context.Context, id int64) error {
	req := &pb.LeaseRevokeRequest{ID: id}
	invoke := func(ctx context.Context, cc *grpc.ClientConn, opts ...grpc.CallOption) error {
		_, err := pb.NewLeaseClient(cc).LeaseRevoke(ctx, req, opts...)
		return err
	}
	return k.client.do(ctx, k.newCall(leaseAnchor(id), writes, invoke))
}

// TimeToLive returns the state of a lease, with its keys if requested. It returns ErrLeaseNotFound if the lease does
// not exist.
func (k KV) TimeToLive(ctx context.Context, id int64, keys bool) (*LeaseState, error) {
	var resp *pb.LeaseTimeToLiveResponse
	req := &pb.LeaseTimeToLiveRequest{ID: id, Keys: keys}
	invoke := func(ctx context.Context, cc *grpc.ClientConn, opts ...grpc.CallOption) (err error) {
		resp, err = pb.NewLeaseClient(cc).LeaseTimeToLive(ctx, req, opts...)
		return err
	}
	err := k.client.do(ctx, k.newCall(leaseAnchor(id), reads, invoke))
	if err != nil {
		return nil, err
	}
	if resp.TTL < 0 { // etcd's encoding of a missing lease
		return nil, ErrLeaseNotFound
	}
	s := &LeaseState{
		Lease: Lease{ID: id, TTL: time.Duration(resp.GrantedTTL) * time.Second},
		Left:  time.Duration(resp.TTL) * time.Second,
	}
	for _, key := range resp.Keys {
		s.Keys = append(s.Keys, string(key))
	}
	return s, nil
}

// Leases returns the IDs of all leases in the keyspace.
func (k KV) Leases(ctx context.Context) (ids []int64, err error) {
	var resp *pb.LeaseLeasesResponse
	invoke := func(ctx context.Context, cc *grpc.ClientConn, opts ...grpc.CallOption) (err error) {
		resp, err = pb.NewLeaseClient(cc).LeaseLeases(ctx, &pb.LeaseLeasesRequest{}, opts...)
		return err
	}
	err = k.client.do(ctx, k.newCall(nil /* key */, reads, invoke))
	for _, l := range resp.GetLeases() {
		ids = append(ids, l.ID)
	}
	return ids, err
}

// PutLeased writes a key attached to a lease. It returns ErrLeaseNotFound if the lease has ended; then nothing was
// written.
func (k KV) PutLeased(ctx context.Context, key string, value []byte, lease int64) (revision int64, err error) {
	r, err := k.Txn(ctx, Txn{Then: Do(PutLeasedOp(key, value, lease))})
	if err != nil {
		return 0, err
	}
	return r.Revision, nil
}

// PutLeasedOp returns an operation that writes a key attached to a lease.
func PutLeasedOp(key string, value []byte, lease int64) *pb.RequestOp {
	return &pb.RequestOp{
		Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: value, Lease: lease}},
	}
}

// leaseAnchor returns the routing key of a lease. The range that contains this key, the lease's anchor range, stores
// the lease.
func leaseAnchor(id int64) []byte { return binary.BigEndian.AppendUint64(nil, uint64(id)) }

// retryAmbiguous calls f, which must be idempotent, until its outcome is known or ctx ends. Without a deadline, ctx
// ends after Config.RequestTimeout.
func (c *Client) retryAmbiguous(ctx context.Context, f func(context.Context) error) error {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	for wait := base.ReconnectMin; ; wait = base.ReconnectBackoff.Next(wait) {
		err := f(ctx)
		var ambiguous *Ambiguous
		if !errors.As(err, &ambiguous) {
			return err
		}
		pause(ctx, wait)
		if ctx.Err() != nil {
			return err
		}
	}
}
