package jepsen

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
)

const (
	// requestTimeout is well above the duration of an election, so that slow responses are not lost, and well below
	// that of a fault, so that clients notice faults.
	requestTimeout = 2 * time.Second
	// dialTimeout is the timeout of a connection attempt.
	dialTimeout = time.Second
	// maxResponseBytes limits the size of a response. Reads of a whole prefix are large.
	maxResponseBytes = 64 << 20
)

// errNoConnection means that no request was sent.
var errNoConnection = errors.New("no connection")

// dialer connects to the nodes of a cluster, and scales timeouts to the cluster's latency. The zero value suits an
// insecure cluster on one machine.
type dialer struct {
	credentials credentials.TransportCredentials // nil without TLS
	roundTrip   time.Duration                    // latency between zones
}

// scaleTimeout scales a timeout to the latency of the cluster: timeout * (1 + roundTrip/100ms).
func (d dialer) scaleTimeout(timeout time.Duration) time.Duration {
	return timeout + timeout/100*time.Duration(d.roundTrip.Milliseconds())
}

func (d dialer) withTimeout(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, d.scaleTimeout(timeout))
}

func (d dialer) transport() credentials.TransportCredentials {
	if d.credentials == nil {
		return insecure.NewCredentials()
	}
	return d.credentials
}

// nodeConn is a connection to one node. It sends each request once: gRPC's retries are disabled.
type nodeConn struct {
	dialer
	address  string
	conn     *grpc.ClientConn
	kv       pb.KVClient
	keyspace keyspace
}

// dial opens a connection and waits until it is ready. A stopped node is thus detected before a request is sent, which
// avoids an unknown outcome.
func (d dialer) dial(ctx context.Context, address string, ks keyspace, options ...grpc.DialOption) (*nodeConn, error) {
	conn, err := grpc.NewClient("passthrough:///"+address, append(options,
		grpc.WithTransportCredentials(d.transport()),
		grpc.WithNoProxy(),
		grpc.WithDisableRetry(),
		grpc.WithDisableServiceConfig(),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: dialTimeout}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseBytes)),
	)...)
	if err != nil {
		return nil, fmt.Errorf("%w to %s: %w", errNoConnection, address, err)
	}
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	conn.Connect()
	for {
		state := conn.GetState()
		switch {
		case state == connectivity.Ready:
			return &nodeConn{d, address, conn, pb.NewKVClient(conn), ks}, nil
		case state == connectivity.TransientFailure || !conn.WaitForStateChange(ctx, state):
			_ = conn.Close() // no request was sent on the connection
			return nil, fmt.Errorf("%w to %s", errNoConnection, address)
		}
	}
}

func (c *nodeConn) close() { _ = c.conn.Close() } // pending calls end with an error

// call sends a request once, and returns the response.
func (c *nodeConn) call(ctx context.Context, req proto.Message) (proto.Message, error) {
	ctx, cancel := c.withTimeout(ctx, requestTimeout)
	defer cancel()
	if c.keyspace.name != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, base.KeyspaceHeader, c.keyspace.name)
	}
	switch r := req.(type) {
	case *pb.RangeRequest:
		return asMessage(c.kv.Range(ctx, r))
	case *pb.PutRequest:
		return asMessage(c.kv.Put(ctx, r))
	case *pb.DeleteRangeRequest:
		return asMessage(c.kv.DeleteRange(ctx, r))
	case *pb.TxnRequest:
		return asMessage(c.kv.Txn(ctx, r))
	case *pb.CompactionRequest:
		return asMessage(c.kv.Compact(ctx, r))
	}
	return c.callCluster(ctx, req)
}

// asMessage converts the response of a typed call. It avoids a non-nil interface with a nil pointer.
func asMessage[M proto.Message](m M, err error) (proto.Message, error) {
	if err != nil {
		return nil, err
	}
	return m, nil
}
