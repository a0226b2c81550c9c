package cluster

import (
	"context"
	"math/rand/v2"
	"net"
	"syscall"
	"time"

	"google.golang.org/grpc"

	goclient "github.com/cairndb/cairn/client"
)

const (
	AppKeyspaceName = "application" // the keyspace that application clients use
	// AppPause is the pause between two calls of an application.
	AppPause = 10 * time.Millisecond
)

type gatewayKey struct{}

// NewClient returns a Go client of the cluster.
func (c *Cluster) NewClient(
	ctx context.Context, keyspace string, dialTimeout time.Duration, extra ...grpc.DialOption,
) (*goclient.Client, error) {
	addresses, options := c.ClientEndpoints(ctx)
	rand.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	return goclient.New(goclient.Config{
		Endpoints:      addresses,
		DialOptions:    append(options, extra...),
		Batching:       goclient.BatchingOn,
		Keyspace:       keyspace,
		DialTimeout:    dialTimeout,
		RequestTimeout: c.ScaleTimeout(ChangeTimeout),
		Credentials:    c.credentials,
	})
}

// OnlyError drops the first result of a call.
func OnlyError[T any](_ T, err error) error { return err }

// WithGateway returns a context in which new clients can reach only the gateway. If gateway is nil, they reach all
// nodes.
func WithGateway(ctx context.Context, gateway *Node) context.Context {
	return context.WithValue(ctx, gatewayKey{}, gateway)
}

// ClientEndpoints returns the endpoints and the options for a new client.
func (c *Cluster) ClientEndpoints(ctx context.Context) ([]string, []grpc.DialOption) {
	gateway, _ := ctx.Value(gatewayKey{}).(*Node)
	if gateway == nil {
		return c.Endpoints(), nil
	}
	firewall := func(ctx context.Context, address string) (net.Conn, error) {
		if address != gateway.ClientAddr {
			return nil, syscall.ECONNREFUSED
		}
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	}
	return []string{gateway.ClientAddr}, []grpc.DialOption{grpc.WithContextDialer(firewall)}
}

// CallKV calls do with a new connection to a node.
func (c *Cluster) CallKV(ctx context.Context, n *Node, do func(context.Context, *NodeConn) error) error {
	ctx, cancel := c.WithTimeout(ctx, ChangeTimeout)
	defer cancel()
	k, err := c.Dial(ctx, n.ClientAddr, DefaultKeyspace())
	if err != nil {
		return err
	}
	defer k.Close()
	return do(ctx, k)
}

// Endpoints returns the addresses of the nodes, without the spare node.
func (c *Cluster) Endpoints() []string {
	var out []string
	for _, n := range c.All() {
		out = append(out, n.ClientAddr)
	}
	return out
}
