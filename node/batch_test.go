package node

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/batch"
)

// batchedCalls sends all calls that a batch can carry over streams. Unlike the client, it keeps each stream open, so
// that changes of users and roles meet streams that are older than they are.
type batchedCalls struct {
	t                  *testing.T
	streams            sync.Map // of *batch.Stream, by connection and headers
	succeeded, refused atomic.Int64
}

// batchingTests maps each subtest of TestPermissionsHoldInBatches to its *batchedCalls.
var batchingTests sync.Map

// TestPermissionsHoldInBatches repeats the tests of unary calls.
func TestPermissionsHoldInBatches(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]func(*testing.T){
		"MeaningOfPermissions":         TestMeaningOfPermissions,
		"AuthEnableOnPlainConnections": TestAuthEnableOnPlainConnections,
		"LimitsAndAudit":               TestLimitsAndAudit,
	} {
		t.Run(name, func(t *testing.T) {
			b := &batchedCalls{t: t}
			batchingTests.Store(t, b)
			test(t)
			t.Logf("in batches, %d calls succeeded and %d were refused", b.succeeded.Load(), b.refused.Load())
			if b.succeeded.Load() == 0 || b.refused.Load() == 0 {
				t.Error("want at least one of each")
			}
		})
	}
}

// batchOptions returns the dial options of a test that runs with batches, and otherwise nil.
func (c *testCluster) batchOptions() []grpc.DialOption {
	if b, ok := batchingTests.Load(c.t); ok {
		return []grpc.DialOption{grpc.WithChainUnaryInterceptor(b.(*batchedCalls).intercept)}
	}
	return nil
}

func (b *batchedCalls) intercept(
	ctx context.Context, method string, req, reply any,
	conn *grpc.ClientConn, unary grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	if !strings.HasPrefix(method, "/etcdserverpb.KV/") {
		return unary(ctx, method, req, reply, conn, opts...)
	}
	headers, _ := metadata.FromOutgoingContext(ctx)
	key, err := fmt.Sprintf("%p %v", conn, headers), batch.ErrNotBatched
	if stream, ok := b.streams.Load(key); ok {
		err = stream.(*batch.Stream).Invoke(ctx, method, req, reply, opts...)
	}
	if err == batch.ErrNotBatched {
		stream, refusal := batch.Open(metadata.NewOutgoingContext(b.t.Context(), headers), conn)
		if refusal != nil {
			return unary(ctx, method, req, reply, conn, opts...)
		}
		b.streams.Store(key, stream)
		err = stream.Invoke(ctx, method, req, reply, opts...)
	}
	if err == nil {
		b.succeeded.Add(1)
	} else if isRefusal(err) || status.Code(err) == codes.ResourceExhausted {
		b.refused.Add(1)
	}
	return err
}

// openBatches opens a stream, and returns a function that puts a key over it.
func (c *testCluster) openBatches(conn *grpc.ClientConn) (stream *batch.Stream, put func() error) {
	c.t.Helper()
	check(c.t, c.settled(func() (err error) { stream, err = batch.Open(c.t.Context(), conn); return err }))
	return stream, func() error {
		req := &pb.PutRequest{Key: []byte("k")}
		return stream.Invoke(c.t.Context(), pb.KV_Put_FullMethodName, req, &pb.PutResponse{})
	}
}

func TestOpenStreamOfBatchesGrantsNothing(t *testing.T) {
	t.Parallel()
	c := newSecureNode(t, Config{})
	admin := c.admin(0)
	users := clusterpb.NewUsersClient(admin)
	c.grant(admin, "app", "readwrite", "")
	cfg, record := c.certificate(admin, "app", 0)
	revoked, put := c.openBatches(c.dial(0, credentials.NewTLS(cfg)))

	var expiring *batch.Stream
	c.eventually("a stream before its certificate expires", func() (err error) {
		expiring, err = batch.Open(t.Context(), c.dial(0, credentials.NewTLS(c.tls(admin, "app", 3*time.Second))))
		return err
	})

	// Only requests count against the limit.
	limits := &clusterpb.Limits{Streams: proto.Uint64(1)}
	retry(c, users.SetLimits, &clusterpb.SetLimitsRequest{User: "app", Limits: limits})
	check(t, c.settled(put))
	c.ensure(errorOf(t.Context(), c, users.RevokeRole, &clusterpb.RevokeRoleRequest{User: "app", Role: "readwrite"}))
	wantError(t, c.settled(put), "permission denied")
	c.grant(admin, "app", "readwrite", "")
	check(t, c.settled(put))

	revoke := clusterpb.NewTrustClient(admin).RevokeCertificates
	err := errorOf(t.Context(), c, revoke, &clusterpb.RevokeCertificatesRequest{
		Which: &clusterpb.RevokeCertificatesRequest_Serial{Serial: record.Serial},
	})
	if status.Code(err) != codes.NotFound { // an earlier attempt has worked
		check(t, err)
	}
	wantError(t, revoked.Wait(), "has broken")
	wantError(t, expiring.Wait(), "has broken")
	if err := put(); !errors.Is(err, batch.ErrNotBatched) {
		t.Errorf("put with a revoked certificate: got %v, want %v", err, batch.ErrNotBatched)
	}
}
