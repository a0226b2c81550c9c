package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"

	"google.golang.org/grpc/balancer"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/assert"
)

// This file has the gRPC resolver and balancer behind Router.DialOption. The Router chooses a copy for each attempt,
// and the balancer provides the connection to that copy. The resolver lists no addresses, because a redirect may name a
// copy before the map does.

// grpcName is the scheme of the resolver, and the name of the balancer.
const grpcName = "cairn"

func init() {
	resolver.Register(shardResolver{})
	balancer.Register(balancerBuilder{})
}

// shardResolver selects the shardBalancer for a connection.
type shardResolver struct{}

// Scheme implements resolver.Builder.
func (shardResolver) Scheme() string { return grpcName }

// Build implements resolver.Builder.
func (r shardResolver) Build(
	_ resolver.Target, cc resolver.ClientConn, o resolver.BuildOptions,
) (resolver.Resolver, error) {
	if o.DisableServiceConfig {
		return nil, errors.New("routing to shards needs a service config: remove grpc.WithDisableServiceConfig")
	}
	config := cc.ParseServiceConfig(`{"loadBalancingConfig": [{"` + grpcName + `": {}}]}`)
	return r, cc.UpdateState(resolver.State{ServiceConfig: config})
}

// ResolveNow implements resolver.Resolver.
func (shardResolver) ResolveNow(resolver.ResolveNowOptions) {}

// Close implements resolver.Resolver.
func (shardResolver) Close() {}

type balancerBuilder struct{}

// Name implements balancer.Builder.
func (balancerBuilder) Name() string { return grpcName }

// Build implements balancer.Builder.
func (balancerBuilder) Build(cc balancer.ClientConn, _ balancer.BuildOptions) balancer.Balancer {
	return &shardBalancer{cc: cc, conns: map[string]*copyConn{}}
}

// shardBalancer keeps a connection to each endpoint that a call has needed, until that connection ends. It does not use
// gRPC's backoff, which grows to two minutes, because a restarted copy may lead again within a second.
type shardBalancer struct {
	cc balancer.ClientConn

	mu    sync.Mutex
	conns map[string]*copyConn // by endpoint; nil after Close
}

// copyConn is one attempt to connect to an endpoint. shardBalancer.mu guards its fields.
type copyConn struct {
	sub   balancer.SubConn
	ready bool
	err   error // why calls must not wait for the connection
}

// Pick implements balancer.Picker.
func (b *shardBalancer) Pick(info balancer.PickInfo) (balancer.PickResult, error) {
	endpoint, err := endpointOf(info.Ctx)
	if err != nil {
		return balancer.PickResult{}, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	switch c := b.conns[endpoint]; {
	case b.conns == nil:
	case c == nil:
		err = b.connect(endpoint)
	case c.ready:
		return balancer.PickResult{SubConn: c.sub}, nil
	default:
		err = c.err
	}
	if err != nil { // a status also ends a call with grpc.WaitForReady, so that the Router can try another copy
		return balancer.PickResult{}, status.Error(codes.Unavailable, err.Error())
	}
	return balancer.PickResult{}, balancer.ErrNoSubConnAvailable
}

// endpointOf returns the endpoint to which a call goes.
func endpointOf(ctx context.Context) (string, error) {
	if to, ok := ctx.Value(targetKey{}).(routedTarget); ok {
		return to.Endpoint, nil
	}
	req, ok := ctx.Value(requestKey{}).(routedRequest)
	if !ok {
		return "", errNoKey
	}
	route, err := req.router.routeOf(req.Request)
	if err != nil {
		return "", status.Error(codes.Internal, err.Error())
	}
	if endpoint := route.Leader.Endpoint; endpoint != "" {
		return endpoint, nil
	}
	return "", status.Errorf(codes.Unavailable, "shard %d has no leader", route.ID)
}

// connect starts to connect to an endpoint. b.mu is held.
func (b *shardBalancer) connect(endpoint string) (err error) {
	assert.Debug(b.conns[endpoint] == nil, "an endpoint gets a second connection")
	c := &copyConn{}
	forget := func() {
		if b.conns[endpoint] == c {
			delete(b.conns, endpoint)
			c.sub.Shutdown()
		}
	}
	onState := func(s balancer.SubConnState) {
		b.update(func() {
			switch {
			case s.ConnectivityState == connectivity.Ready:
				c.ready = true
			case c.ready:
				forget()
			case s.ConnectivityState != connectivity.Connecting:
				c.err = cmp.Or(s.ConnectionError, c.err, errors.New("the connection was closed"))
				afterFunc(redialPause, func() { b.update(forget) })
			}
		})
	}
	address := []resolver.Address{{Addr: endpoint, ServerName: endpoint}}
	//lint:ignore SA1019 Only passing several addresses is deprecated, and there is no other way to connect.
	c.sub, err = b.cc.NewSubConn(address, balancer.NewSubConnOptions{StateListener: onState})
	if err != nil {
		return err
	}
	b.conns[endpoint] = c
	c.sub.Connect()
	afterFunc(connectWait, func() {
		b.update(func() { c.err = cmp.Or(c.err, fmt.Errorf("not connected after %s", connectWait)) })
	})
	return nil
}

// update makes a change under b.mu, and lets the waiting calls pick again.
func (b *shardBalancer) update(change func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.conns != nil {
		change()
		b.cc.UpdateState(balancer.State{ConnectivityState: connectivity.Ready, Picker: b})
	}
}

// UpdateClientConnState implements balancer.Balancer.
func (b *shardBalancer) UpdateClientConnState(balancer.ClientConnState) error {
	b.update(func() {})
	return nil
}

// Close implements balancer.Balancer. gRPC closes the connections.
func (b *shardBalancer) Close() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.conns = nil
}

// ResolverError implements balancer.Balancer.
func (*shardBalancer) ResolverError(error) {}

// UpdateSubConnState implements balancer.Balancer.
func (*shardBalancer) UpdateSubConnState(balancer.SubConn, balancer.SubConnState) {}

// ExitIdle implements balancer.Balancer.
func (*shardBalancer) ExitIdle() {}
