package server

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/lockpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/inspect"
	"github.com/cairndb/cairn/node/router"
)

// requireLeader makes calls fail if the node knows no leader, as clientv3.WithRequireLeader does.
func requireLeader(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)
}

func isNoLeader(err error) bool { return sameStatus(err, rpctypes.ErrGRPCNoLeader) }

// keepAlive opens a stream, and renews lease 1 once.
func keepAlive(ctx context.Context, t *testing.T, c pb.LeaseClient) pb.Lease_LeaseKeepAliveClient {
	t.Helper()
	stream, err := c.LeaseKeepAlive(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: 1}); err != nil {
		t.Fatal(err)
	}
	if _, err := stream.Recv(); err != nil {
		t.Fatalf("keep-alive with a leader: %v", err)
	}
	return stream
}

func TestHasLeader(t *testing.T) {
	for _, c := range []struct {
		name     string
		location router.Location
		healthBy base.NodeID
		age      time.Duration
		want     bool
	}{
		{"local replica knows a leader", router.Location{Local: true, Leader: 2}, 1, time.Hour, true},
		{"local replica knows none", router.Location{Local: true}, 1, 0, false},
		{"no replica, connected to the cluster", router.Location{}, 1, inspect.MaxHealthAge, true},
		{"no replica, disconnected", router.Location{}, 1, inspect.MaxHealthAge + 1, false},
		{"no replica, no health report yet", router.Location{}, 0, 0, true},
	} {
		n := newFakeNode()
		n.location, n.healthBy, n.healthAge = c.location, c.healthBy, c.age
		if got := newServer(t, n, Config{}).etcd.HasLeader(base.KeyspaceDefault, nil); got != c.want {
			t.Errorf("%s: got %v, want %v", c.name, got, c.want)
		}
	}
	joining := newFakeNode()
	joining.notMember = func() error { return nil }
	if newServer(t, joining, Config{}).etcd.HasLeader(base.KeyspaceDefault, nil) {
		t.Error("node that is no member yet: got true, want false")
	}
}

func TestRequireLeaderFailsEveryCall(t *testing.T) {
	n := newFakeNode()
	conn, ctx := serveFake(t, n), requireLeader(t.Context())
	keepAlives := keepAlive(ctx, t, pb.NewLeaseClient(conn))
	n.leaderless.Store(true)
	for method, call := range map[string]func(context.Context) error{
		"Range": func(ctx context.Context) error {
			_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true})
			return err
		},
		"LeaseGrant": func(ctx context.Context) error {
			_, err := pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 5})
			return err
		},
		"MemberList": func(ctx context.Context) error {
			_, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{})
			return err
		},
	} {
		if err := call(ctx); !isNoLeader(err) {
			t.Errorf("%s that requires a leader: got %v, want %v", method, err, rpctypes.ErrGRPCNoLeader)
		}
		if err := call(t.Context()); err != nil {
			t.Errorf("%s that requires none: got %v, want no error", method, err)
		}
	}
	if _, err := keepAlives.Recv(); !isNoLeader(err) {
		t.Errorf("open keep-alive stream: got %v, want %v", err, rpctypes.ErrGRPCNoLeader)
	}
}

// Cairn transfers leaderships for balance, and neither clients nor load balancers may notice that.
func TestTransferOfLeadershipIsNoOutage(t *testing.T) {
	var lookups atomic.Int64
	inTransfer := func() bool { return lookups.Add(1) <= 2 }
	n := newFakeNode()
	n.noLeader = func(base.KeyspaceID, []byte) bool { return inTransfer() }
	conn := serveFake(t, n)
	if _, err := pb.NewKVClient(conn).Range(requireLeader(t.Context()),
		&pb.RangeRequest{Key: []byte("k")}); err != nil {
		t.Errorf("a read that requires a leader: %v", err)
	}
	lookups.Store(0)
	probe := &checker{&HTTPConfig{
		Conn:      conn,
		IsMember:  func() bool { return true },
		HasLeader: func() bool { return !inTransfer() },
	}}
	if err := probe.read(t.Context()); err != nil {
		t.Errorf("a health probe: %v", err)
	}
}

// TestRequireLeaderOfOneRange: in a sharded keyspace, a range without a leader fails only the calls that need it.
// etcd's client requires a leader for each stream of keep-alives, so all leases of the keyspace would expire with that
// range.
func TestRequireLeaderOfOneRange(t *testing.T) {
	n := newFakeNode()
	n.noLeader = func(ks base.KeyspaceID, key []byte) bool { return ks == shards && string(key) < "m" }
	conn, ctx := serveFake(t, n), requireLeader(inShards(t.Context()))
	keepAlives := keepAlive(ctx, t, pb.NewLeaseClient(conn))
	for key, refused := range map[string]bool{"a": true, "z": false} {
		if _, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte(key)}); isNoLeader(err) != refused {
			t.Errorf("Range of %q: got %v, want %v: %t", key, err, rpctypes.ErrGRPCNoLeader, refused)
		}
		if _, err := lockpb.NewLockClient(conn).Lock(ctx, &lockpb.LockRequest{
			Name:  []byte(key),
			Lease: 1,
		}); isNoLeader(err) != refused {
			t.Errorf("Lock of %q: got %v, want %v: %t", key, err, rpctypes.ErrGRPCNoLeader, refused)
		}
	}
	n.leaderless.Store(true)
	if _, err := keepAlives.Recv(); !isNoLeader(err) {
		t.Errorf("keep-alive stream without any leader: got %v, want %v", err, rpctypes.ErrGRPCNoLeader)
	}
}

// TestRefusedWriteIsRetriedByEtcdClient: etcd's client sends a write to another node only after the error that it
// returns itself if nothing was sent.
func TestRefusedWriteIsRetriedByEtcdClient(t *testing.T) {
	n := newFakeNode()
	kv := pb.NewKVClient(serveFake(t, n))
	etcd := metadata.AppendToOutgoingContext(t.Context(), rpctypes.MetadataClientAPIVersionKey, "3.6")
	notLeader, ambiguous := &base.NotLeader{Range: base.RangeDefault}, &base.Ambiguous{
		Cause: &base.NotLeader{Range: base.RangeDefault},
	}
	for _, c := range []struct {
		name string
		err  error
		ctx  context.Context
		want error
	}{
		{"etcd's client", notLeader, etcd, errNotSent},
		{"another client", notLeader, t.Context(), rpctypes.ErrGRPCNoLeader},
		{"etcd's client that requires a leader", notLeader, requireLeader(etcd), rpctypes.ErrGRPCNoLeader},
		{"etcd's client, ambiguous outcome", ambiguous, etcd, rpctypes.ErrGRPCTimeout},
	} {
		n.err = c.err
		if _, err := kv.Put(c.ctx, &pb.PutRequest{Key: []byte("k")}); !sameStatus(err, c.want) {
			t.Errorf("Put of %s: got %v, want %v", c.name, err, c.want)
		}
	}
	n.err = notLeader
	if _, err := kv.Range(etcd, &pb.RangeRequest{Key: []byte("k")}); !isNoLeader(err) {
		t.Errorf("Range of etcd's client: got %v, want %v", err, rpctypes.ErrGRPCNoLeader)
	}
}

func TestRequestTimeout(t *testing.T) {
	n := newFakeNode()
	n.hang = true
	conn := connect(t, newServer(t, n, Config{RequestTimeout: 10 * time.Millisecond}), listen(t))
	later, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	for deadline, ctx := range map[string]context.Context{"a later deadline": later, "no deadline": t.Context()} {
		if _, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("k")}); !sameStatus(err,
			rpctypes.ErrGRPCTimeout) {
			t.Errorf("Put with %s: got %v, want %v", deadline, err, rpctypes.ErrGRPCTimeout)
		}
	}
}

// TestRequestOverManyRangesLastsUntilDeadline: the server's time-out applies only if the client has no deadline.
func TestRequestOverManyRangesLastsUntilDeadline(t *testing.T) {
	n := newFakeNode()
	n.hang = true
	conn := connect(t, newServer(t, n, Config{RequestTimeout: 10 * time.Millisecond}), listen(t))
	for method, call := range map[string]func(context.Context) error{
		"Range": func(ctx context.Context) error {
			_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{
				Key:       []byte{0},
				RangeEnd:  []byte{0},
				CountOnly: true,
			})
			return err
		},
		"Compact": func(ctx context.Context) error {
			_, err := pb.NewKVClient(conn).Compact(ctx, &pb.CompactionRequest{Revision: 1})
			return err
		},
	} {
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		if err := call(ctx); status.Code(err) != codes.DeadlineExceeded {
			t.Errorf("%s with a deadline: got %v, want DeadlineExceeded", method, err)
		}
		if err := call(t.Context()); !sameStatus(err, rpctypes.ErrGRPCTimeout) {
			t.Errorf("%s without a deadline: got %v, want %v", method, err, rpctypes.ErrGRPCTimeout)
		}
	}
}

// TestNewWatchOutlastsLeaderChange: a node that stops hands over its ranges just when its clients reopen their watches
// elsewhere. etcd's client never retries a watch that was refused for want of a leader.
func TestNewWatchOutlastsLeaderChange(t *testing.T) {
	for name, elected := range map[string]bool{"a leader is elected": true, "none is elected": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var looks atomic.Int32
			n := newFakeNode()
			n.streams = make(chan *fakeStream, 1)
			// opening a stream takes more than one look
			n.noLeader = func(base.KeyspaceID, []byte) bool { return looks.Add(1) <= 4 || !elected }
			stream, err := pb.NewWatchClient(serveFake(t, n)).Watch(requireLeader(t.Context()))
			if err != nil {
				t.Fatal(err)
			}
			ended := make(chan error, 1)
			go func() { _, err := stream.Recv(); ended <- err }()
			select {
			case <-n.streams:
				if !elected {
					t.Errorf("got an open stream, want %v", rpctypes.ErrGRPCNoLeader)
				}
			case err := <-ended:
				if elected {
					t.Errorf("got %v, want an open stream", err)
				} else if !isNoLeader(err) {
					t.Errorf("got %v, want %v", err, rpctypes.ErrGRPCNoLeader)
				}
			}
		})
	}
}
