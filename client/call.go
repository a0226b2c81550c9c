package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/meta/route"
)

// call is a request to one range. The field effect tells reads from writes, which decides whether the request may be
// sent again after a failure.
type call struct {
	keyspace string
	key      []byte // the request's first key, which determines the range
	effect   effect
	// invoke sends the RPC. It is called once per attempt, and must keep no state from a failed one.
	invoke func(context.Context, *grpc.ClientConn, ...grpc.CallOption) error
}

// do sends a request to the presumed leader of the key's range, and then to other nodes, until it succeeds, fails
// permanently, may have taken effect, or ctx ends. See outcome and route.Retry.
func (c *Client) do(ctx context.Context, r *call) error {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	return c.retry(ctx, func(t *retryState) error { return c.attempt(ctx, r, t) })
}

// withDeadline limits ctx to Config.RequestTimeout if it has no deadline.
func (c *Client) withDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, has := ctx.Deadline(); has {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.cfg.RequestTimeout)
}

// retryState is what a request remembers between its attempts.
type retryState struct {
	failures int
	lastAddr string // address of the node tried last
}

// retry calls try until it succeeds, fails permanently, or ctx ends.
func (c *Client) retry(ctx context.Context, try func(*retryState) error) error {
	var (
		retry route.Retry
		next  route.Try
		t     retryState
	)
	for {
		err := try(&t)
		if err == nil {
			return nil
		}
		retry, next = retry.After(retryReason(err))
		if next.GiveUp {
			return c.countAmbiguous(err)
		}
		_, isAmbiguous := errors.AsType[*Ambiguous](err)
		assert.Debug(!isAmbiguous, "a write is sent again although it may have taken effect")
		pause(ctx, next.Wait)
		if ctx.Err() != nil {
			return timeoutError(ctx, err)
		}
		t.failures++
		c.stats.retried.Add(1)
	}
}

func (c *Client) countAmbiguous(err error) error {
	var ambiguous *Ambiguous
	if errors.As(err, &ambiguous) {
		c.stats.ambiguous.Add(1)
	}
	return err
}

// timeoutError returns the error of a request that was not executed before ctx ended. The last attempt failed with err.
func timeoutError(ctx context.Context, err error) error {
	var unavailable *Unavailable
	switch {
	case errors.Is(err, ctx.Err()):
		return err
	case errors.As(err, &unavailable):
		return &Unavailable{Cause: fmt.Errorf("%w (%w)", ctx.Err(), unavailable.Cause)}
	}
	return fmt.Errorf("%w (%w)", ctx.Err(), err)
}

// attempt sends the request once.
func (c *Client) attempt(ctx context.Context, r *call, t *retryState) error {
	loc := c.routes.find(r.keyspace, r.key)
	n, err := c.pickConn(ctx, loc, t.lastAddr)
	if err != nil {
		return err
	}
	defer c.conns.release(n)
	t.lastAddr = n.addr
	if r.effect == reads {
		// Limit each attempt, so that a read moves on from a stalled node. The limit grows with each attempt, so that
		// slow reads can complete.
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, firstReadTimeout<<min(t.failures, readDoublings))
		defer cancel()
	}
	var (
		trailer metadata.MD
		from    peer.Peer // set once the request has a stream on a connection, and may take effect
	)
	ctx = metadata.AppendToOutgoingContext(ctx, base.KeyspaceHeader, r.keyspace, base.RouteHeader, loc.hint())
	err = r.invoke(ctx, n.grpcConn, grpc.Trailer(&trailer), grpc.Peer(&from), dial.NoReplay)
	reported := c.updateRoutes(r.keyspace, loc, trailer)
	if from.Addr != nil {
		c.stats.sent.Add(1)
	}
	if err == nil {
		if n.addr == loc.Addr && (reported == nil || reported.Leads) {
			c.stats.direct.Add(1)
		}
		return nil
	}
	err = outcome(err, from.Addr != nil, r.effect)
	_, isAmbiguous := errors.AsType[*Ambiguous](err)
	assert.Debug(!isAmbiguous || r.effect == writes, "a read is ambiguous")
	c.invalidate(r.keyspace, loc, n, err)
	return err
}

// updateRoutes updates the route cache from the trailer of a response. It returns the route in the trailer, or nil.
func (c *Client) updateRoutes(keyspace string, assumed location, trailer metadata.MD) *clusterpb.Route {
	raw := trailer.Get(base.RouteTrailer)
	if len(raw) == 0 {
		return nil
	}
	reported := &clusterpb.Route{}
	if proto.Unmarshal([]byte(raw[len(raw)-1]), reported) != nil {
		return nil // another protocol version: ignore the hint, keep the response
	}
	c.routes.learn(keyspace, assumed, reported)
	return reported
}

// invalidate updates the route cache after a failed request.
func (c *Client) invalidate(keyspace string, loc location, n *conn, err error) {
	var (
		unavailable *Unavailable
		ambiguous   *Ambiguous
		several     *base.SeveralRanges
		noKeyspace  *NoKeyspace
	)
	switch {
	case errors.As(err, &unavailable), errors.As(err, &ambiguous):
		if n.addr == loc.Addr {
			c.routes.forgetLeader(loc)
		}
		c.routes.markSuspect(loc.Range)
	case errors.As(err, &several):
		c.routes.put(several.Descriptors)
	case errors.As(err, &noKeyspace):
		c.routes.forgetName(keyspace)
	}
}

// pickConn returns a usable connection: to the leader if it is known and reachable, else to another replica of the
// range, else to any node. It avoids lastAddr, the node of the previous attempt. The caller must release the
// connection.
func (c *Client) pickConn(ctx context.Context, loc location, lastAddr string) (*conn, error) {
	if loc.Addr != "" && loc.Addr != lastAddr {
		n, err := c.conns.acquire(loc.Addr)
		if err != nil {
			return nil, err
		}
		if n.readyOrConnect() || !n.down.Load() && c.awaitReady(ctx, n) {
			return n, nil
		}
		c.conns.release(n)
		c.routes.forgetLeader(loc)
	}
	addrs := c.candidates(loc, lastAddr)
	assert.Debug(len(addrs) > 0, "the client has no node to try")
	// The first pass takes only a connection that is ready. The second pass waits for each connection in turn.
	for _, mayWait := range []bool{false, true} {
		for _, a := range addrs {
			n, err := c.conns.acquire(a)
			if err != nil {
				return nil, err
			}
			if n.readyOrConnect() || mayWait && c.awaitReady(ctx, n) {
				return n, nil
			}
			c.conns.release(n)
			if ctx.Err() != nil {
				return nil, &Unavailable{Cause: ctx.Err()}
			}
		}
	}
	return nil, &Unavailable{
		Cause: fmt.Errorf("none of %d nodes is reachable%s", len(addrs), c.whyUnreachable(ctx, addrs[0])),
	}
}

// whyUnreachable returns a suffix for an error message, with the reason why the last attempt to connect to addr failed.
// It returns "" if the reason is unknown. gRPC reveals the reason only in the error of a call, so whyUnreachable sends
// a health check.
func (c *Client) whyUnreachable(ctx context.Context, addr string) string {
	n, err := c.conns.acquire(addr)
	if err != nil {
		return ""
	}
	defer c.conns.release(n)
	if n.grpcConn.GetState() != connectivity.TransientFailure {
		return ""
	}
	ctx, cancel := context.WithTimeout(ctx, c.cfg.DialTimeout)
	defer cancel()
	_, err = healthpb.NewHealthClient(n.grpcConn).Check(ctx, &healthpb.HealthCheckRequest{})
	if status.Code(err) != codes.Unavailable {
		return ""
	}
	why := fmt.Sprintf(": %s: %s", addr, status.Convert(err).Message())
	// A secure node accepts a plain connection and then closes it, so the failure comes after dialing.
	if c.cfg.Credentials.Info().SecurityProtocol == "insecure" && !strings.Contains(why, "while dialing") {
		why += ": if the cluster is secure, set Config.Credentials"
	}
	return why
}

// awaitReady waits until a connection is ready, for at most the dial timeout.
func (c *Client) awaitReady(ctx context.Context, n *conn) bool {
	ctx, cancel := context.WithTimeout(ctx, c.cfg.DialTimeout)
	defer cancel()
	return n.wait(ctx)
}

// candidates returns the addresses to try if the leader is unknown or unreachable: the range's other replicas, starting
// after the one that failed last; the endpoints in turn; some other nodes; and finally the node that failed last.
func (c *Client) candidates(loc location, lastAddr string) (out []string) {
	seen := map[string]bool{lastAddr: true}
	add := func(addrs ...string) {
		for _, a := range addrs {
			if a != "" && !seen[a] {
				seen[a] = true
				out = append(out, a)
			}
		}
	}
	if loc.Range != nil {
		addrs := c.routes.replicas(loc.Range)
		afterLast := slices.Index(addrs, lastAddr) + 1
		add(addrs[afterLast:]...)
		add(addrs[:afterLast]...)
	}
	e := c.cfg.Endpoints
	first := int(c.nextEndpoint.Add(1) % uint64(len(e)))
	add(e[first:]...)
	add(e[:first]...)
	add(c.routes.anyNodes(maxFallbacks)...)
	if lastAddr != "" {
		out = append(out, lastAddr)
	}
	return out
}
