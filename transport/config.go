package transport

import (
	"context"
	"errors"
	"log/slog"
	"net"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// ErrUnreachable reports that a node is unreachable, and nothing was sent. It is wrapped with the reason.
var ErrUnreachable = errors.New("node unreachable")

// ErrClosed is returned for requests after Close.
var ErrClosed = errors.New("transport closed")

// GRPCConfig configures a gRPC transport.
type GRPCConfig struct {
	ClusterID   uint64
	Node        base.NodeID
	Incarnation base.Incarnation
	Address     string          // advertised address of this node
	Lineage     *metapb.Lineage // the history of the starts of this node's store
	Starts      StartChecker    // if nil, stale copies of stores are not detected
	Resolver    Resolver
	// Dial opens a TCP connection to a HOST:PORT. Default: that of net.Dialer.
	Dial func(ctx context.Context, address string) (net.Conn, error)
	// Credentials secure the connections to other nodes. Default: none.
	Credentials credentials.TransportCredentials
	// OnRefused is called whenever a peer's machine refuses or resets the connection for Support frames, which suggests
	// that the peer's process has ended. It must not block.
	OnRefused func(base.NodeID)
	Logger    *slog.Logger
}

// EnsureDefaults sets the default values of empty fields.
func (c *GRPCConfig) EnsureDefaults() {
	if c.Dial == nil {
		c.Dial = func(ctx context.Context, address string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", address)
		}
	}
	if c.Credentials == nil {
		c.Credentials = insecure.NewCredentials()
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
}

// Validate returns all problems, joined into one error.
func (c *GRPCConfig) Validate() error {
	var errs []error
	if c.ClusterID == 0 {
		errs = append(errs, errors.New("no cluster id"))
	}
	if c.Node == 0 || c.Incarnation == 0 {
		errs = append(errs, errors.New("no node id or incarnation"))
	}
	if c.Resolver == nil {
		errs = append(errs, errors.New("no resolver"))
	}
	return errors.Join(errs...)
}
