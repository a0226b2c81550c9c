package cluster

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
)

const (
	// RequestTimeout is well above the duration of an election, so that slow responses are not lost, and well below
	// that of a fault, so that clients notice faults.
	RequestTimeout = 2 * time.Second
	// DialTimeout is the timeout of a connection attempt.
	DialTimeout = time.Second
	// maxResponseBytes limits the size of a response. Reads of a whole prefix are large.
	maxResponseBytes = 64 << 20
)

// errNoConnection means that no request was sent.
var errNoConnection = errors.New("no connection")

// Dialer connects to the nodes of a cluster, and scales timeouts to the cluster's latency. The zero value suits an
// insecure cluster on one machine.
type Dialer struct {
	credentials credentials.TransportCredentials // nil without TLS
	RoundTrip   time.Duration                    // latency between zones
}

// ScaleTimeout scales a timeout to the latency of the cluster: timeout * (1 + RoundTrip/100ms).
func (d Dialer) ScaleTimeout(timeout time.Duration) time.Duration {
	return timeout + timeout/100*time.Duration(d.RoundTrip.Milliseconds())
}

// WithTimeout is context.WithTimeout with a timeout that ScaleTimeout has scaled.
func (d Dialer) WithTimeout(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, d.ScaleTimeout(timeout))
}

func (d Dialer) transport() credentials.TransportCredentials {
	if d.credentials == nil {
		return insecure.NewCredentials()
	}
	return d.credentials
}

// NodeConn is a connection to one node. It sends each request once: gRPC's retries are disabled.
type NodeConn struct {
	Dialer
	Address  string
	Conn     *grpc.ClientConn
	kv       pb.KVClient
	Keyspace Keyspace
}

// Dial opens a connection and waits until it is ready. A stopped node is thus detected before a request is sent, which
// avoids an unknown outcome.
func (d Dialer) Dial(ctx context.Context, address string, ks Keyspace) (*NodeConn, error) {
	conn, err := grpc.NewClient("passthrough:///"+address,
		grpc.WithTransportCredentials(d.transport()),
		grpc.WithNoProxy(),
		grpc.WithDisableRetry(),
		grpc.WithDisableServiceConfig(),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: DialTimeout}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseBytes)),
	)
	if err != nil {
		return nil, fmt.Errorf("%w to %s: %w", errNoConnection, address, err)
	}
	ctx, cancel := context.WithTimeout(ctx, DialTimeout)
	defer cancel()
	conn.Connect()
	for {
		state := conn.GetState()
		switch {
		case state == connectivity.Ready:
			return &NodeConn{d, address, conn, pb.NewKVClient(conn), ks}, nil
		case state == connectivity.TransientFailure || !conn.WaitForStateChange(ctx, state):
			_ = conn.Close() // no request was sent on the connection
			return nil, fmt.Errorf("%w to %s", errNoConnection, address)
		}
	}
}

func (c *NodeConn) Close() { _ = c.Conn.Close() } // pending calls end with an error

// Call sends a request once, and returns the response.
func (c *NodeConn) Call(ctx context.Context, req proto.Message) (proto.Message, error) {
	ctx, cancel := c.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	if c.Keyspace.Name != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, base.KeyspaceHeader, c.Keyspace.Name)
	}
	switch r := req.(type) {
	case *pb.RangeRequest:
		return AsMessage(c.kv.Range(ctx, r))
	case *pb.PutRequest:
		return AsMessage(c.kv.Put(ctx, r))
	case *pb.DeleteRangeRequest:
		return AsMessage(c.kv.DeleteRange(ctx, r))
	case *pb.TxnRequest:
		return AsMessage(c.kv.Txn(ctx, r))
	case *pb.CompactionRequest:
		return AsMessage(c.kv.Compact(ctx, r))
	}
	return c.callCluster(ctx, req)
}

// AsMessage converts the response of a typed call. It avoids a non-nil interface with a nil pointer.
func AsMessage[M proto.Message](m M, err error) (proto.Message, error) {
	if err != nil {
		return nil, err
	}
	return m, nil
}
