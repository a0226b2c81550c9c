package server

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/etcdapi"
	"github.com/cairndb/cairn/node/lease"
)

// fakeLeases implements Leases. Its leases last until they are revoked.
type fakeLeases struct {
	mu         sync.Mutex
	ttls       map[int64]int64
	keyspaces  []base.KeyspaceID       // the keyspace of each granted lease
	taken      int                     // number of grants that fail, because the id exists
	batches    [][]int64               // ids of each call of KeepAlive
	hold       chan struct{}           // if set, KeepAlive waits until it is closed
	ending     map[int64]chan struct{} // expired leases, whose keys exist until the channel is closed
	leaderless map[int64]bool          // leases whose range does not respond
	attached   []*kvpb.Command         // passed to WriteAttached
	response   proto.Message           // returned by WriteAttached
	err        error                   // returned by every call
}

func newFakeLeases() *fakeLeases { return &fakeLeases{ttls: make(map[int64]int64)} }

func (f *fakeLeases) Grant(_ context.Context, ks base.KeyspaceID, id, ttl int64) (*kvpb.LeaseGrantResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.taken--
	if f.taken >= 0 || f.ttls[id] != 0 {
		return nil, rpctypes.ErrGRPCLeaseExist
	}
	f.ttls[id], f.keyspaces = ttl, append(f.keyspaces, ks)
	return &kvpb.LeaseGrantResponse{Lease: &kvpb.LeaseRecord{Id: id, Ttl: ttl}, Revision: fakeRevision}, f.err
}

func (f *fakeLeases) Revoke(_ context.Context, _ base.KeyspaceID, id int64, _ *kvpb.LeaseSpans) (int64, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.ttls[id] == 0 {
		return 0, rpctypes.ErrGRPCLeaseNotFound
	}
	delete(f.ttls, id)
	return fakeRevision, f.err
}

func (f *fakeLeases) KeepAlive(
	ctx context.Context, _ base.KeyspaceID, ids []int64, answered func(int, lease.KeepAliveResult) error,
) error {
	f.mu.Lock()
	f.batches = append(f.batches, slices.Clone(ids))
	hold := f.hold
	f.mu.Unlock()
	if hold != nil {
		<-hold
	}
	unanswered := false
	for i, id := range ids {
		f.mu.Lock()
		kept, err := lease.KeepAliveResult{TTL: f.ttls[id], Revision: fakeRevision, Ending: f.ending[id] != nil}, f.err
		f.mu.Unlock()
		if f.leaderless[id] {
			unanswered = true
			continue
		}
		if err == nil {
			err = answered(i, kept)
		}
		if err != nil {
			return err
		}
	}
	if unanswered {
		<-ctx.Done()
		return ctx.Err()
	}
	return nil
}

func (f *fakeLeases) AwaitEnd(ctx context.Context, _ base.KeyspaceID, id int64) (lease.KeepAliveResult, error) {
	select {
	case <-f.ending[id]:
		return lease.KeepAliveResult{Revision: fakeRevision}, nil
	case <-ctx.Done():
		return lease.KeepAliveResult{}, ctx.Err()
	}
}

func (f *fakeLeases) TimeToLive(_ context.Context, _ base.KeyspaceID, id int64) (*kvpb.QueryLeasesResponse, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.ttls[id] == 0 {
		return &kvpb.QueryLeasesResponse{RemainingSeconds: -1, Revision: fakeRevision}, f.err
	}
	return &kvpb.QueryLeasesResponse{
		RemainingSeconds: f.ttls[id] - 1,
		Lease:            &kvpb.LeaseRecord{Id: id, Ttl: f.ttls[id]},
		Revision:         fakeRevision,
	}, f.err
}

func (f *fakeLeases) Keys(context.Context, base.KeyspaceID, *kvpb.LeaseRecord) ([][]byte, error) {
	return [][]byte{[]byte("a"), []byte("b")}, f.err
}

func (f *fakeLeases) List(context.Context, base.KeyspaceID) (ids []int64, revision int64, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for id := range f.ttls {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	return ids, fakeRevision, f.err
}

func (f *fakeLeases) WriteAttached(
	_ context.Context, _ base.KeyspaceID, _ []byte, cmd *kvpb.Command,
) (proto.Message, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.attached = append(f.attached, cmd)
	return f.response, f.err
}

func leaseClient(t *testing.T) (*fakeLeases, pb.LeaseClient) {
	t.Helper()
	n := newFakeNode()
	return n.leases, pb.NewLeaseClient(serveFake(t, n))
}

// requestKeepAlives opens a stream, and sends a request for each lease.
func requestKeepAlives(t *testing.T, c pb.LeaseClient, ids ...int64) pb.Lease_LeaseKeepAliveClient {
	t.Helper()
	stream, err := c.LeaseKeepAlive(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	sendKeepAlives(t, stream, ids...)
	return stream
}

func sendKeepAlives(t *testing.T, stream pb.Lease_LeaseKeepAliveClient, ids ...int64) {
	t.Helper()
	for _, id := range ids {
		if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: id}); err != nil {
			t.Fatal(err)
		}
	}
}

func wantKept(t *testing.T, stream pb.Lease_LeaseKeepAliveClient, id, ttl int64) {
	t.Helper()
	if resp, err := stream.Recv(); err != nil || resp.ID != id || resp.TTL != ttl ||
		resp.Header.Revision != fakeRevision {
		t.Fatalf("keep-alive: got %v, %v; want lease %d with a TTL of %d at revision %d",
			resp, err, id, ttl, fakeRevision)
	}
}

func wantEnd(t *testing.T, stream pb.Lease_LeaseKeepAliveClient) {
	t.Helper()
	if resp, err := stream.Recv(); !errors.Is(err, io.EOF) {
		t.Errorf("after the last keep-alive: got %v, %v; want the end of the stream", resp, err)
	}
}

// TestLeaseGrantChoosesID: the server chooses a positive id if the client gives none, as etcd does, and raises a short
// TTL.
func TestLeaseGrantChoosesID(t *testing.T) {
	f, c := leaseClient(t)
	f.taken = etcdapi.LeaseIDTries - 1
	resp, err := c.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: -5})
	if err != nil || resp.ID <= 0 || resp.TTL != base.LeaseMinTTL ||
		resp.Header.Revision != fakeRevision || resp.Header.MemberId != 1 {
		t.Errorf("no id given: got %v, %v; want a positive id and a TTL of %d", resp, err, base.LeaseMinTTL)
	}
	f.taken = etcdapi.LeaseIDTries
	if _, err := c.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 5}); !sameStatus(err,
		rpctypes.ErrGRPCLeaseExist) {
		t.Errorf("all ids exist: got %v, want %v", err, rpctypes.ErrGRPCLeaseExist)
	}
	f.taken = 1
	if _, err := c.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: -7, TTL: 5}); !sameStatus(err,
		rpctypes.ErrGRPCLeaseExist) {
		t.Errorf("the given id exists: got %v, want %v", err, rpctypes.ErrGRPCLeaseExist)
	}
	if resp, err := c.LeaseGrant(inShards(t.Context()), &pb.LeaseGrantRequest{ID: -7, TTL: 5}); err != nil ||
		resp.ID != -7 || resp.TTL != 5 {
		t.Errorf("id -7 given: got %v, %v; want that id and a TTL of 5", resp, err)
	}
	if want := []base.KeyspaceID{base.KeyspaceDefault, shards}; !slices.Equal(f.keyspaces, want) {
		t.Errorf("keyspaces of the leases: got %v, want %v", f.keyspaces, want)
	}
}

func TestLeaseTimeToLive(t *testing.T) {
	f, c := leaseClient(t)
	f.ttls[7] = 30
	resp, err := c.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: 7})
	if err != nil || resp.TTL != 29 || resp.GrantedTTL != 30 || resp.Keys != nil ||
		resp.Header.Revision != fakeRevision {
		t.Errorf("got %v, %v; want 29 of 30 seconds, without keys", resp, err)
	}
	resp, err = c.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: 7, Keys: true})
	if err != nil || len(resp.Keys) != 2 {
		t.Errorf("with keys: got %v, %v; want 2 keys", resp, err)
	}
	resp, err = c.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: 8, Keys: true})
	if err != nil || resp.ID != 8 || resp.TTL != -1 || resp.GrantedTTL != 0 || resp.Keys != nil {
		t.Errorf("lease that does not exist: got %v, %v; want a TTL of -1", resp, err)
	}
}

// TestKeepAliveOrder: responses have the order of the requests, although these are batched. A lease that does not exist
// has a TTL of 0, and does not end the stream.
func TestKeepAliveOrder(t *testing.T) {
	f, c := leaseClient(t)
	f.hold = make(chan struct{})
	const leases = 500
	var ids []int64
	for id := int64(1); id <= leases; id++ {
		ids = append(ids, id)
		if id%7 != 0 {
			f.ttls[id] = id
		}
	}
	stream := requestKeepAlives(t, c, ids...)
	if err := stream.CloseSend(); err != nil {
		t.Fatal(err)
	}
	close(f.hold)
	for _, id := range ids {
		wantKept(t, stream, id, f.ttls[id])
	}
	wantEnd(t, stream)
	if got := slices.Concat(f.batches...); len(got) != leases || len(f.batches) == leases {
		t.Errorf("renewed %d leases in %d batches, want %d in fewer batches", len(got), len(f.batches), leases)
	}
}

// TestKeepAliveOfExpiringLease: the response follows when the lease has ended. Other leases of the stream do not wait
// for it.
func TestKeepAliveOfExpiringLease(t *testing.T) {
	f, c := leaseClient(t)
	f.ending = map[int64]chan struct{}{1: make(chan struct{}), 3: make(chan struct{})}
	f.ttls[2], f.ttls[4] = 20, 40
	stream := requestKeepAlives(t, c, 1, 2, 3, 4)
	if err := stream.CloseSend(); err != nil {
		t.Fatal(err)
	}
	for _, id := range []int64{2, 4, 3, 1} {
		if end := f.ending[id]; end != nil {
			close(end)
		}
		wantKept(t, stream, id, f.ttls[id])
	}
	wantEnd(t, stream)
}

// TestKeepAliveWithUnresponsiveRange: leases of another range are renewed, whether they were requested together with
// the unresponsive one's or later.
func TestKeepAliveWithUnresponsiveRange(t *testing.T) {
	f, c := leaseClient(t)
	f.leaderless = map[int64]bool{1: true}
	f.ttls[2] = 20
	start := time.Now()
	stream := requestKeepAlives(t, c, 1, 2)
	wantKept(t, stream, 2, 20)
	sendKeepAlives(t, stream, 2)
	wantKept(t, stream, 2, 20)
	if took := time.Since(start); took >= base.RequestTimeout {
		t.Errorf("took %s, want less than %s", took, base.RequestTimeout)
	}
}

// TestKeepAliveEndsStream: as in etcd, the stream ends if a lease cannot be renewed, and the client opens another one.
func TestKeepAliveEndsStream(t *testing.T) {
	for _, c := range []struct {
		name  string
		setUp func(*fakeLeases)
		want  error
	}{
		{"an expired lease does not end in time",
			func(f *fakeLeases) { f.ending = map[int64]chan struct{}{1: make(chan struct{})} },
			rpctypes.ErrGRPCTimeout},
		{"no leader", func(f *fakeLeases) { f.err = &base.NotLeader{Range: 4} }, rpctypes.ErrGRPCNoLeader},
	} {
		n := newFakeNode()
		c.setUp(n.leases)
		conn := connect(t, newServer(t, n, Config{RequestTimeout: 20 * time.Millisecond}), listen(t))
		if resp, err := requestKeepAlives(t, pb.NewLeaseClient(conn), 1).Recv(); !sameStatus(err, c.want) {
			t.Errorf("%s: got %v, %v; want %v", c.name, resp, err, c.want)
		}
	}
}

// TestLeasesWithoutSpace: the alarm NOSPACE forbids granting leases, but not revoking them.
func TestLeasesWithoutSpace(t *testing.T) {
	n := newFakeNode()
	n.alarms = []*pb.AlarmMember{{Alarm: pb.AlarmType_NOSPACE}}
	n.leases.ttls[7] = 30
	c := pb.NewLeaseClient(serveFake(t, n))
	if _, err := c.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 5}); !sameStatus(err, rpctypes.ErrGRPCNoSpace) {
		t.Errorf("LeaseGrant: got %v, want %v", err, rpctypes.ErrGRPCNoSpace)
	}
	if _, err := c.LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: 7}); err != nil {
		t.Errorf("LeaseRevoke: got %v, want no error", err)
	}
}
