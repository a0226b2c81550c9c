package etcdapi

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/node/service"
)

// lockQueue is the protocol by which etcd's clients agree on an owner: each candidate writes a key with its lease under
// a common prefix, and the candidate with the oldest key is the owner. Locks and elections both use it. etcd's own
// client implements it too, and can take part in the same queue.
//
// The create revision of the owner's key is its fencing token: later owners have higher ones. That also holds if the
// queue spans several ranges, because the transaction that writes the key also reads the prefix, so its revision is
// above those of all ranges of the queue.
//
// Calls with the same lease share a key. A deletion that one call has sent may take effect long after a later call has
// acquired the lock. To make that harmless, each deletion is conditional on the version of the key that its call has
// seen, and a call that finds an existing key raises the version before it succeeds (see adopt).
type lockQueue struct {
	kv       *kvService
	keyspace base.KeyspaceID

	prefix []byte
	lease  int64

	key       []byte
	createRev int64 // create revision of key, the fencing token
	created   bool  // this call has created the key
}

var errSessionExpired = errors.New("mutex: session is expired") // etcd's text

// queue returns the lock queue with this name in the request's keyspace.
func (s *queueService) queue(ctx context.Context, name []byte, lease int64) *lockQueue {
	prefix := append(name[:len(name):len(name)], '/')
	return &lockQueue{
		kv:       &s.kv,
		keyspace: Keyspace(ctx),
		prefix:   prefix,
		lease:    lease,
		key:      fmt.Appendf(nil, "%s%x", prefix, lease),
	}
}

// queueService is shared by the services for locks and elections.
type queueService struct {
	api *API
	kv  kvService
}

// ensureLease returns the lease of a call. If the call names none, it grants a lease that is never kept alive.
func (s *queueService) ensureLease(ctx context.Context, lease int64) (int64, error) {
	if lease != 0 {
		return lease, nil
	}
	resp, err := (&leaseService{api: s.api}).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: orphanLeaseTTL})
	return resp.GetID(), err
}

func (c *lockQueue) compareCreated(is pb.Compare_CompareResult, rev int64) *pb.Compare {
	return &pb.Compare{
		Result:      is,
		Target:      pb.Compare_CREATE,
		Key:         c.key,
		TargetUnion: &pb.Compare_CreateRevision{CreateRevision: rev},
	}
}

func opPut(req *pb.PutRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: req}}
}

func opRange(req *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: req}}
}

func opDelete(key []byte) *pb.RequestOp {
	return &pb.RequestOp{
		Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key}},
	}
}

// oldestKeyRequest returns the request that reads the owner's key.
func (c *lockQueue) oldestKeyRequest() *pb.RangeRequest {
	return &pb.RangeRequest{
		Key:        c.prefix,
		RangeEnd:   prefixEnd(c.prefix),
		Limit:      1,
		SortTarget: pb.RangeRequest_CREATE,
		SortOrder:  pb.RangeRequest_ASCEND,
	}
}

// acquire adds the lease's key to the queue, and waits until it is the oldest key. If an earlier call had created the
// key, acquire finally passes it to adopt.
func (c *lockQueue) acquire(ctx context.Context, value []byte, adopt adoptFunc) (*pb.ResponseHeader, error) {
	for mayRetry := true; ; mayRetry = false {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		// A write that was sent takes effect even if the client disconnects. So wait for the response in any case:
		// abandon needs the create revision from it.
		h, existing, owns, err := c.enqueue(context.WithoutCancel(ctx), value)
		if err != nil {
			return nil, err
		}
		if !owns {
			h, err = c.waitOwned(ctx)
		}
		if err = cmp.Or(err, ctx.Err()); err != nil {
			c.abandon(ctx)
			return nil, err
		}
		if existing == nil {
			return h, nil
		}
		h, err = adopt(ctx, existing)
		deleted := errors.Is(err, errSessionExpired) || errors.Is(err, errNotElected)
		if !deleted || !owns || !mayRetry {
			return h, err
		}
		// A delayed deletion from an earlier call has just removed the key. Try once more.
	}
}

// adoptFunc rewrites a key that another call created, and that is first in the queue.
type adoptFunc func(ctx context.Context, was *mvccpb.KeyValue) (*pb.ResponseHeader, error)

// enqueue writes the key unless the lease has one already. It returns the existing key, if any, and whether the lease's
// key is the oldest.
func (c *lockQueue) enqueue(
	ctx context.Context, value []byte,
) (h *pb.ResponseHeader, existing *mvccpb.KeyValue, owns bool, err error) {
	resp, err := c.kv.txnWithTimeout(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{c.compareCreated(pb.Compare_EQUAL, 0)},
		Success: []*pb.RequestOp{
			opPut(&pb.PutRequest{Key: c.key, Value: value, Lease: c.lease}),
			opRange(c.oldestKeyRequest()),
		},
		Failure: []*pb.RequestOp{opRange(&pb.RangeRequest{Key: c.key}), opRange(c.oldestKeyRequest())},
	})
	if err != nil {
		return nil, nil, false, err
	}
	c.createRev, c.created = resp.Header.Revision, resp.Succeeded
	if !resp.Succeeded {
		existing = resp.Responses[0].GetResponseRange().Kvs[0]
		c.createRev = existing.CreateRevision
	}
	owner := resp.Responses[1].GetResponseRange().Kvs
	return resp.Header, existing, len(owner) == 0 || owner[0].CreateRevision == c.createRev, nil
}

// wait returns when no older key is left. Each candidate waits for its predecessor only, so a deletion wakes only one
// candidate.
func (c *lockQueue) wait(ctx context.Context) error {
	for {
		resp, err := c.kv.rangeWithTimeout(ctx, &pb.RangeRequest{
			Key: c.prefix, RangeEnd: prefixEnd(c.prefix), MaxCreateRevision: c.createRev - 1, KeysOnly: true,
			Limit: 1, SortTarget: pb.RangeRequest_CREATE, SortOrder: pb.RangeRequest_DESCEND,
		})
		if err != nil || len(resp.Kvs) == 0 {
			return err
		}
		older := keySpec(c.keyspace, resp.Kvs[0].Key, resp.Header.Revision+1)
		older.NoPut = true
		err = c.kv.api.watchUntil(ctx, older, func(*watchhub.Out) (bool, error) { return false, nil })
		if err != nil && !errors.Is(err, rpctypes.ErrGRPCCompacted) { // if compacted, read again
			return err
		}
	}
}

// waitOwned waits until the key is the oldest, and returns the header of a read that confirms it.
func (c *lockQueue) waitOwned(ctx context.Context) (*pb.ResponseHeader, error) {
	if err := c.wait(ctx); err != nil {
		return nil, err
	}
	return c.readOwned(ctx) // the lease may have expired meanwhile
}

// abandon deletes the key if this call created it and no other has adopted it, even if the client has gone.
func (c *lockQueue) abandon(ctx context.Context) {
	if c.created {
		_, _ = c.deleteIf(context.WithoutCancel(ctx), c.atVersion(1)...) // on failure the key is deleted with its lease
	}
}

func (c *lockQueue) deleteIf(ctx context.Context, all ...*pb.Compare) (*pb.TxnResponse, error) {
	return c.kv.txnWithTimeout(ctx, &pb.TxnRequest{Compare: all, Success: []*pb.RequestOp{opDelete(c.key)}})
}

// atVersion returns comparisons that succeed if the key still has the same create revision, and has the given version.
func (c *lockQueue) atVersion(version int64) []*pb.Compare {
	return []*pb.Compare{
		c.compareCreated(pb.Compare_EQUAL, c.createRev),
		{
			Result: pb.Compare_EQUAL, Target: pb.Compare_VERSION, Key: c.key,
			TargetUnion: &pb.Compare_Version{Version: version},
		},
	}
}

// adopt rewrites a key that another call created, with the same value, which raises its version, so that a delayed
// deletion from an earlier call fails. The key must be first in the queue: if a waiting call adopted it and then failed
// too, no call would delete it.
func (c *lockQueue) adopt(ctx context.Context, existing *mvccpb.KeyValue) (*pb.ResponseHeader, error) {
	rewrite := []*pb.RequestOp{opPut(&pb.PutRequest{Key: c.key, Value: existing.Value, Lease: c.lease})}
	resp, err := c.kv.txnWithTimeout(ctx, &pb.TxnRequest{Compare: c.atVersion(existing.Version), Success: rewrite})
	if err != nil || resp.Succeeded {
		return resp.GetHeader(), err
	}
	return c.readOwned(ctx) // rewritten already, or deleted
}

// release deletes the key. If matchCreateRev is set, it does so only if the key's create revision is c.createRev. After
// an error the deletion may still take effect, but it cannot release a lock that the same lease acquires later.
func (c *lockQueue) release(ctx context.Context, matchCreateRev bool) (*pb.ResponseHeader, error) {
	read, err := c.kv.rangeWithTimeout(ctx, &pb.RangeRequest{Key: c.key, KeysOnly: true})
	if err != nil {
		return nil, err
	}
	if len(read.Kvs) == 0 || matchCreateRev && c.createRev != read.Kvs[0].CreateRevision {
		return read.Header, nil
	}
	c.createRev = read.Kvs[0].CreateRevision
	resp, err := c.deleteIf(ctx, c.atVersion(read.Kvs[0].Version)...)
	if err != nil || resp.Succeeded {
		return resp.GetHeader(), err
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	// The key was rewritten after the read. The client is still waiting for this call, so that write was concurrent,
	// such as a Proclaim, and not a later acquisition. Delete the key at any version.
	resp, err = c.deleteIf(ctx, c.compareCreated(pb.Compare_EQUAL, c.createRev))
	return resp.GetHeader(), err
}

// readOwned returns the header of a read that found the key, or errSessionExpired if the key was deleted with its lease
// or replaced.
func (c *lockQueue) readOwned(ctx context.Context) (*pb.ResponseHeader, error) {
	resp, err := c.kv.rangeWithTimeout(ctx, &pb.RangeRequest{Key: c.key, KeysOnly: true})
	if err != nil {
		return nil, err
	}
	if len(resp.Kvs) == 0 || resp.Kvs[0].CreateRevision != c.createRev {
		return nil, errSessionExpired
	}
	return resp.Header, nil
}

// prefixEnd returns the end of the span of keys with prefix, which must end with a slash.
func prefixEnd(prefix []byte) []byte {
	end := bytes.Clone(prefix)
	end[len(end)-1]++
	return end
}

// txnWithTimeout runs Txn with the time-out of a request. A call that waits for a lock has no time-out, but each of its
// steps has.
func (s *kvService) txnWithTimeout(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, s.api.node.RequestTimeout, service.ErrServerTimeout)
	defer cancel()
	resp, err := s.Txn(ctx, req)
	return resp, service.MapServerTimeout(ctx, err)
}

func (s *kvService) rangeWithTimeout(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, s.api.node.RequestTimeout, service.ErrServerTimeout)
	defer cancel()
	resp, err := s.Range(ctx, req)
	return resp, service.MapServerTimeout(ctx, err)
}
