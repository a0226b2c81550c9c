package router

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/transport"
)

// Leader is the node that leads a range, as far as the router knows. If the node does not lead the range, it refuses
// the call.
type Leader struct {
	Range *metapb.RangeDescriptor
	Node  base.NodeID
	Conn  grpc.ClientConnInterface
}

// OnLeader makes a unary call to the leader of the range that holds key. While that fails without an effect, it repeats
// the call at the next likely leader. The call must be repeatable.
func (r *Router) OnLeader(
	ctx context.Context, ks base.KeyspaceID, key []byte, call func(context.Context, Leader) error,
) error {
	return r.withRetries(ctx, ks, key, func(to target) error {
		conn := nodeConn{r.peers.Conn(to.node), r, to.node, to.id, base.RequestTimeout}
		return call(ctx, Leader{to.desc, to.node, conn})
	})
}

// Conn returns a connection for repeatable unary calls to a node. A call that the node does not answer fails with a
// *base.NotLeader, and so does every call as soon as the node is known to be silent.
func (r *Router) Conn(node base.NodeID) grpc.ClientConnInterface {
	return r.ConnWithTimeout(node, base.RequestTimeout)
}

// ConnWithTimeout is like Conn, for calls that may take longer than base.RequestTimeout at a node that is healthy.
func (r *Router) ConnWithTimeout(node base.NodeID, timeout time.Duration) grpc.ClientConnInterface {
	return nodeConn{r.peers.Conn(node), r, node, noRange, timeout}
}

// nodeConn is a connection that cancels a call when its node falls silent or stops leading the range, so that the
// caller can retry on another node.
type nodeConn struct {
	grpc.ClientConnInterface
	router  *Router
	node    base.NodeID
	rangeID base.RangeID  // the range that the node is expected to lead; 0 if there is none
	timeout time.Duration // of each call
}

// Invoke implements grpc.ClientConnInterface.
func (c nodeConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	ctx, cancel := context.WithTimeoutCause(ctx, c.timeout, &base.NotLeader{Range: c.rangeID})
	defer cancel()
	if c.node == c.router.cfg.Node {
		return c.ClientConnInterface.Invoke(ctx, method, args, reply, opts...)
	}
	if !c.router.responsive(c.node) {
		c.router.ping(c.node)
		return &base.NotLeader{Range: c.rangeID}
	}
	ctx, end := context.WithCancelCause(ctx)
	watched := make(chan struct{})
	go func() {
		defer close(watched)
		end(c.watch(ctx))
	}()
	err := c.ClientConnInterface.Invoke(ctx, method, args, reply, opts...)
	end(nil)
	<-watched
	var notLeader *base.NotLeader
	switch {
	case errors.Is(err, transport.ErrUnreachable):
		return &base.NotLeader{Range: c.rangeID}
	case errors.As(err, &notLeader) && notLeader.Range == 0:
		return &base.NotLeader{Range: c.rangeID, HintNode: notLeader.HintNode, HintReplica: notLeader.HintReplica}
	case err == nil:
		c.router.recordAnswer(c.node)
	}
	return err
}

// watch pings the node during a call. It returns when ctx ends, or with the reason why the call should be made
// elsewhere.
func (c nodeConn) watch(ctx context.Context) error {
	tick := time.NewTicker(pingInterval)
	defer tick.Stop()
	for {
		changed := c.router.routeChanged()
		if err := c.router.checkReroute(c.node, c.rangeID, c.rangeID != 0, pingTimeout); err != nil {
			return err
		}
		select {
		case <-changed:
		case <-tick.C:
			c.router.ping(c.node)
		case <-ctx.Done():
			return nil
		}
	}
}

// checkReroute returns a *base.NotLeader if a pending repeatable request should be sent to another node. That is the
// case if the node has been silent for longer than limit, or if needsLeader is set and the local replica knows another
// leader.
func (r *Router) checkReroute(to base.NodeID, id base.RangeID, needsLeader bool, limit time.Duration) error {
	if !r.responsiveWithin(to, limit) {
		return &base.NotLeader{Range: id}
	}
	if !needsLeader {
		return nil
	}
	if local := r.localReplica(id); local.Leader != 0 && local.Leader != to {
		return &base.NotLeader{Range: id, HintNode: local.Leader}
	}
	return nil
}
