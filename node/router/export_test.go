package router

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/txn"
)

const (
	PingTimeout    = pingTimeout
	LeaderPatience = noLeaderTimeout
)

// Call sends a single request to a node.
func (r *Router) Call(
	ctx context.Context, to base.NodeID, id base.RangeID, kind kvpb.RequestKind, body []byte, out proto.Message,
) error {
	return r.stream(to).call(ctx, id, kind, body, out)
}

// Pending returns how many requests to a node, apart from pings, are queued or wait for a response, and the queued
// bytes.
func (r *Router) Pending(to base.NodeID) (requests, queuedBytes int) {
	s := r.stream(to)
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.pending {
		if c.kind != kvpb.RequestKind_REQUEST_KIND_PING {
			requests++
		}
	}
	return requests, s.bytes
}

// MarkSilent makes the router believe that a node does not answer pings.
func (r *Router) MarkSilent(node base.NodeID) {
	r.pings.mu.Lock()
	defer r.pings.mu.Unlock()
	r.pings.unanswered[node] = &ping{}
}

func (r *Router) ChangesHere(
	ctx context.Context, id base.RangeID, req *kvpb.ChangesRequest,
) (*kvpb.ChangesResponse, error) {
	return r.changesHere(ctx, id, req)
}

func (r *Router) BlockWrites(
	ctx context.Context, ks base.KeyspaceID, a *txn.ReadRequest,
) (*txn.BarrierGrant, error) {
	return r.blockWrites(ctx, ks, a)
}

func (r *Router) UnblockWrites(a *txn.ReadRequest) { r.unblockWrites(a) }

func (r *Router) BumpBlocked(ctx context.Context, a *txn.ReadRequest) error {
	return r.bumpBlocked(ctx, a)
}

// Draining reports whether Drain was called.
func (r *Router) Draining() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.draining
}

// ReverseNodes reverses the list of nodes, which all routers of a test share.
func (r *Router) ReverseNodes() { slices.Reverse(r.nodes.Nodes()) }
