package server

import (
	"context"
	"errors"
	"io"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/lease"
)

// Keep-alives of a stream are batched: a client with ten thousand leases waits for a few responses, not ten thousand. A
// lease that is ending (RFC 6) is answered once it has ended. Neither such leases nor those of a range without a leader
// delay the others.

// keepStream is a stream of keep-alives.
type keepStream struct {
	s      *leaseService
	stream pb.Lease_LeaseKeepAliveServer
	leases Leases
	ks     base.KeyspaceID
	work   *errgroup.Group // the first error ends the stream
	sends  sync.Mutex
}

// LeaseKeepAlive renews a lease for each message. Responses for leases of one range keep the order of the messages,
// except for ending leases. As in etcd, the stream ends if a lease cannot be answered in time.
func (s *leaseService) LeaseKeepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	leases, ks := s.leases(stream.Context())
	work, ctx := errgroup.WithContext(stream.Context())
	work.SetLimit(1 + leaseStreamQueue)
	k := &keepStream{s: s, stream: stream, leases: leases, ks: ks, work: work}
	work.Go(func() error { return k.run(ctx) })
	return work.Wait()
}

func (k *keepStream) run(ctx context.Context) error {
	asked, ended := make(chan int64, leaseStreamQueue), make(chan error, 1)
	go receiveLeases(k.stream, asked, ended) // returns when the stream ends, which it does when LeaseKeepAlive returns
	for {
		select {
		case id, ok := <-asked:
			if !ok {
				if err := <-ended; !errors.Is(err, io.EOF) {
					return err
				}
				return nil
			}
			k.renew(ctx, batch(id, asked))
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
	}
}

func receiveLeases(stream pb.Lease_LeaseKeepAliveServer, asked chan<- int64, ended chan<- error) {
	defer close(asked)
	for {
		req, err := stream.Recv()
		if err != nil {
			ended <- err
			return
		}
		select {
		case asked <- req.ID:
		case <-stream.Context().Done():
			ended <- stream.Context().Err()
			return
		}
	}
}

// batch returns first and the ids queued behind it.
func batch(first int64, asked <-chan int64) []int64 {
	ids := []int64{first}
	for len(ids) < leaseStreamQueue {
		select {
		case id, ok := <-asked:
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

// renew renews leases, and answers for them. It returns when it is done, or after leaseStreamPatience. It then
// continues in the background, so that a range without a leader does not delay the stream's next messages.
func (k *keepStream) renew(ctx context.Context, ids []int64) {
	done := make(chan struct{})
	k.work.Go(func() error {
		defer close(done)
		asked, cancel := context.WithTimeoutCause(ctx, k.s.services.RequestTimeout, errServerTimeout)
		defer cancel()
		var ending []int64
		err := k.leases.KeepAlive(asked, k.ks, ids, func(at int, kept lease.Kept) error {
			if kept.Ending {
				ending = append(ending, ids[at])
				return nil
			}
			return k.send(ids[at], kept)
		})
		if err != nil {
			return timedOut(asked, err)
		}
		for _, id := range ending {
			// blocks at the limit of work, and thereby the stream
			k.work.Go(func() error { return k.answerEnded(ctx, id) })
		}
		return nil
	})
	patience := time.NewTimer(leaseStreamPatience)
	defer patience.Stop()
	select {
	case <-done:
	case <-patience.C:
	case <-ctx.Done():
	}
}

// answerEnded answers for an ending lease, once its outcome is known.
func (k *keepStream) answerEnded(ctx context.Context, id int64) error {
	ctx, cancel := context.WithTimeoutCause(ctx, k.s.services.RequestTimeout, errServerTimeout)
	defer cancel()
	kept, err := k.leases.AwaitEnd(ctx, k.ks, id)
	if err != nil {
		return timedOut(ctx, err)
	}
	return k.send(id, kept)
}

func (k *keepStream) send(id int64, kept lease.Kept) error {
	k.sends.Lock()
	defer k.sends.Unlock()
	return k.stream.Send(&pb.LeaseKeepAliveResponse{Header: k.s.header(k.ks, kept.Revision), ID: id, TTL: kept.TTL})
}
