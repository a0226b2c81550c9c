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

// Leader is the node that leads a range, as far as the router knows. Its services refuse the call if it does not.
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
	return r.each(ctx, ks, key, func(to target) error {
		return call(ctx, Leader{to.desc, to.node, nodeConn{r.peers.Conn(to.node), r, to.node, to.id}})
	})
}

// Conn returns a connection for repeatable unary calls to a node. A call that the node does not answer fails with a
// *base.NotLeader, and so does every call as soon as the node is known to be silent.
func (r *Router) Conn(node base.NodeID) grpc.ClientConnInterface {
	return nodeConn{r.peers.Conn(node), r, node, 0}
}

// nodeConn ends calls that should be made elsewhere.
type nodeConn struct {
	grpc.ClientConnInterface
	r  *Router
	to base.NodeID
	id base.RangeID // the node is asked as the leader of this range; 0: of none
}

// Invoke implements grpc.ClientConnInterface.
func (c nodeConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	ctx, cancel := context.WithTimeoutCause(ctx, base.RequestTimeout, &base.NotLeader{Range: c.id})
	defer cancel()
	if c.to == c.r.cfg.Node {
		return c.ClientConnInterface.Invoke(ctx, method, args, reply, opts...)
	}
	if !c.r.answers(c.to) {
		c.r.ping(c.to)
		return &base.NotLeader{Range: c.id}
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
		return &base.NotLeader{Range: c.id}
	case errors.As(err, &notLeader) && notLeader.Range == 0:
		return &base.NotLeader{Range: c.id, HintNode: notLeader.HintNode, HintReplica: notLeader.HintReplica}
	case err == nil:
		c.r.answered(c.to)
	}
	return err
}

// watch pings the node during a call. It returns when ctx ends, or with the reason why the call should be made
// elsewhere.
func (c nodeConn) watch(ctx context.Context) error {
	tick := time.NewTicker(pingInterval)
	defer tick.Stop()
	for {
		changed := c.r.changes()
		if err := c.r.superseded(c.to, c.id, c.id != 0, pingTimeout); err != nil {
			return err
		}
		select {
		case <-changed:
		case <-tick.C:
			c.r.ping(c.to)
		case <-ctx.Done():
			return nil
		}
	}
}

// superseded returns a *base.NotLeader if a pending repeatable request to a range should be sent elsewhere: the node
// has been silent for the given time, or it must lead the range and the local replica knows another leader.
func (r *Router) superseded(to base.NodeID, id base.RangeID, leads bool, limit time.Duration) error {
	if !r.answersWithin(to, limit) {
		return &base.NotLeader{Range: id}
	}
	if !leads {
		return nil
	}
	if local := r.localReplica(id); local.Leader != 0 && local.Leader != to {
		return &base.NotLeader{Range: id, HintNode: local.Leader}
	}
	return nil
}
