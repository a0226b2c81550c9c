package client

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/internal/base"
)

// Config configures a Client. Only Endpoints is required.
type Config struct {
	// Endpoints are the addresses (HOST:PORT) of some nodes. The client discovers the others.
	Endpoints []string
	// Keyspace is the keyspace of the Client's own KV methods. Default: `default`.
	Keyspace string
	// DialTimeout limits the wait for a connection before the client tries another node. Default: 3 s.
	DialTimeout time.Duration
	// RequestTimeout limits calls whose context has no deadline. Default: 7 s, as on the nodes.
	RequestTimeout time.Duration
	// Credentials secure the connections. LoadCredentials returns those of a user. Default: none, for an insecure
	// cluster.
	Credentials credentials.TransportCredentials
	// DialOptions are added to the client's own options, for example interceptors. The client's own take precedence.
	// With any such option, requests are sent in batches only if Batching is BatchingOn.
	DialOptions []grpc.DialOption
	// CachedRanges limits the cached descriptors, a few hundred bytes each. Default: 100,000.
	CachedRanges int
	// Batching selects whether concurrent requests to a node are sent in batches. Default: BatchingAuto.
	Batching Batching
}

// Batching is a value of Config.Batching.
type Batching int

const (
	// BatchingAuto is BatchingOn if Config.DialOptions is empty, and otherwise BatchingOff. The client cannot tell
	// whether an option needs a gRPC call for each request.
	BatchingAuto Batching = iota
	// BatchingOn sends concurrent requests in batches. Unary interceptors still see each request. Stats handlers and
	// per-RPC credentials see only the stream that carries the batches, and not the contexts of its requests.
	BatchingOn
	// BatchingOff sends each request as a separate gRPC call.
	BatchingOff
)

// EnsureDefaults sets fields that are zero.
func (c *Config) EnsureDefaults() {
	c.Keyspace = cmp.Or(c.Keyspace, base.KeyspaceDefault.String())
	c.DialTimeout = cmp.Or(c.DialTimeout, base.ConnectTimeout)
	c.RequestTimeout = cmp.Or(c.RequestTimeout, base.RequestTimeout)
	c.CachedRanges = cmp.Or(c.CachedRanges, base.MaxCachedDescriptors)
	if c.Credentials == nil {
		c.Credentials = insecure.NewCredentials()
	}
}

// Validate returns all problems, joined into one error.
func (c *Config) Validate() error {
	var errs []error
	if len(c.Endpoints) == 0 {
		errs = append(errs, errors.New("Endpoints is empty: add the address of at least one node"))
	}
	for _, e := range c.Endpoints {
		if _, _, err := net.SplitHostPort(e); err != nil {
			errs = append(errs, fmt.Errorf("endpoint %q is not HOST:PORT: %w", e, err))
		}
	}
	if c.DialTimeout < 0 || c.RequestTimeout < 0 {
		errs = append(errs, fmt.Errorf("negative timeout: DialTimeout %s, RequestTimeout %s",
			c.DialTimeout, c.RequestTimeout))
	}
	if c.CachedRanges < 0 {
		errs = append(errs, fmt.Errorf("negative CachedRanges %d", c.CachedRanges))
	}
	if c.Batching < BatchingAuto || c.Batching > BatchingOff {
		errs = append(errs, fmt.Errorf("unknown Batching %d", c.Batching))
	}
	return errors.Join(errs...)
}
