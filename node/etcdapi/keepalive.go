package etcdapi

import (
	"context"
	"errors"
	"io"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/lease"
	"github.com/cairndb/cairn/node/service"
)

// Keep-alives of a stream are batched: a client with ten thousand leases waits for a few responses, not ten thousand. A
// lease that is ending, which means that it has expired but may still have keys (docs/design/client-leases.md), is
// answered once it has ended. Neither such leases nor those of a range without a leader delay the others.

// keepAliveStream is a stream of keep-alives.
type keepAliveStream struct {
	service  *leaseService
	stream   pb.Lease_LeaseKeepAliveServer
	leases   service.Leases
	keyspace base.KeyspaceID
	work     *errgroup.Group // the first error ends the stream
	sendMu   sync.Mutex
}

// LeaseKeepAlive renews a lease for each message. Responses for leases of one range keep the order of the messages,
// except for ending leases. As in etcd, the stream ends if a lease cannot be answered in time.
func (s *leaseService) LeaseKeepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	leases, ks := s.leases(stream.Context())
	work, ctx := errgroup.WithContext(stream.Context())
	work.SetLimit(1 + leaseStreamQueue)
	k := &keepAliveStream{service: s, stream: stream, leases: leases, keyspace: ks, work: work}
	work.Go(func() error { return k.run(ctx) })
	return work.Wait()
}

func (k *keepAliveStream) run(ctx context.Context) error {
	requests, ended := make(chan int64, leaseStreamQueue), make(chan error, 1)
	// This goroutine does not leak: gRPC ends the stream when LeaseKeepAlive returns, and Recv then fails.
	go receiveLeases(k.stream, requests, ended)
	for {
		select {
		case id, ok := <-requests:
			if !ok {
				if err := <-ended; !errors.Is(err, io.EOF) {
					return err
				}
				return nil
			}
			k.renew(ctx, keepAliveBatch(id, requests))
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
	}
}

func receiveLeases(stream pb.Lease_LeaseKeepAliveServer, requests chan<- int64, ended chan<- error) {
	defer close(requests)
	for {
		req, err := stream.Recv()
		if err != nil {
			ended <- err
			return
		}
		select {
		case requests <- req.ID:
		case <-stream.Context().Done():
			ended <- stream.Context().Err()
			return
		}
	}
}

// keepAliveBatch returns first and the ids queued behind it.
func keepAliveBatch(first int64, requests <-chan int64) []int64 {
	ids := []int64{first}
	for len(ids) < leaseStreamQueue {
		select {
		case id, ok := <-requests:
			if !ok {
				return ids
			}
			ids = append(ids, id)
		default:
			return ids
		}
	}
	return ids
}

// renew renews leases, and sends a response for each. It returns when it is done, or after keepAliveBatchWait. In the
// latter case, the renewal continues in the background, so that a range without a leader does not delay the stream's
// next messages.
func (k *keepAliveStream) renew(ctx context.Context, ids []int64) {
	done := make(chan struct{})
	k.work.Go(func() error {
		defer close(done)
		renewCtx, cancel := context.WithTimeoutCause(ctx, k.service.api.node.RequestTimeout, service.ErrServerTimeout)
		defer cancel()
		var ending []int64
		err := k.leases.KeepAlive(renewCtx, k.keyspace, ids, func(at int, kept lease.KeepAliveResult) error {
			if kept.Ending {
				ending = append(ending, ids[at])
				return nil
			}
			return k.send(ids[at], kept)
		})
		if err != nil {
			return service.MapServerTimeout(renewCtx, err)
		}
		for _, id := range ending {
			if k.work.TryGo(func() error { return k.answerEnded(ctx, id) }) {
				continue
			}
			// The group is at its limit. Waiting for a slot would deadlock if all slots belonged to renewals that wait.
			if err := k.answerEnded(ctx, id); err != nil {
				return err
			}
		}
		return nil
	})
	timeout := time.NewTimer(keepAliveBatchWait)
	defer timeout.Stop()
	select {
	case <-done:
	case <-timeout.C:
	case <-ctx.Done():
	}
}

// answerEnded waits until an expired lease has ended or was renewed after all, and then sends its response.
func (k *keepAliveStream) answerEnded(ctx context.Context, id int64) error {
	ctx, cancel := context.WithTimeoutCause(ctx, k.service.api.node.RequestTimeout, service.ErrServerTimeout)
	defer cancel()
	kept, err := k.leases.AwaitEnd(ctx, k.keyspace, id)
	if err != nil {
		return service.MapServerTimeout(ctx, err)
	}
	return k.send(id, kept)
}

func (k *keepAliveStream) send(id int64, kept lease.KeepAliveResult) error {
	k.sendMu.Lock()
	defer k.sendMu.Unlock()
	return k.stream.Send(&pb.LeaseKeepAliveResponse{
		Header: k.service.header(k.keyspace, kept.Revision),
		ID:     id,
		TTL:    kept.TTL,
	})
}
