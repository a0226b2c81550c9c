package etcdapi

import (
	"context"
	"io"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/lease"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/service"
)

// endingLeases reports every lease as ending, once the channel available is closed.
type endingLeases struct {
	service.Leases
	available chan struct{}
}

func (l endingLeases) KeepAlive(
	_ context.Context, _ base.KeyspaceID, ids []int64, onResult func(int, lease.KeepAliveResult) error,
) error {
	<-l.available
	for at := range ids {
		if err := onResult(at, lease.KeepAliveResult{Ending: true}); err != nil {
			return err
		}
	}
	return nil
}

func (endingLeases) AwaitEnd(context.Context, base.KeyspaceID, int64) (lease.KeepAliveResult, error) {
	return lease.KeepAliveResult{}, nil
}

// slowKeepAlives is a stream whose requests are so far apart that each forms a batch. It closes sent after the last.
type slowKeepAlives struct {
	pb.Lease_LeaseKeepAliveServer
	ctx       context.Context
	pause     func()
	left      int
	sent      chan struct{}
	responses int
}

func (s *slowKeepAlives) Context() context.Context { return s.ctx }

func (s *slowKeepAlives) Recv() (*pb.LeaseKeepAliveRequest, error) {
	s.pause()
	if s.left == 0 {
		close(s.sent)
		return nil, io.EOF
	}
	s.left--
	return &pb.LeaseKeepAliveRequest{ID: int64(s.left + 1)}, nil
}

func (s *slowKeepAlives) Send(*pb.LeaseKeepAliveResponse) error {
	s.responses++
	return nil
}

func TestEndingLeasesAreAnsweredWhenRenewalsFillStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newFakeNode()
		api := n.api(n)
		requests := leaseStreamQueue + 1 // the last batch keeps the stream's loop from freeing its slot
		ctx := service.WithPass(t.Context(), &authz.Pass{Keyspace: base.KeyspaceDefault})
		pause := func() { time.Sleep(2 * keepAliveBatchWait) }
		stream := &slowKeepAlives{ctx: ctx, pause: pause, left: requests, sent: make(chan struct{})}
		api.node.Parts().Leases = endingLeases{available: stream.sent}
		err := (&leaseService{api: api}).LeaseKeepAlive(stream)
		if err != nil || stream.responses != requests {
			t.Errorf("got %d responses, error %v; want %d", stream.responses, err, requests)
		}
	})
}
