package etcdapi

import (
	"context"
	"strconv"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/desc"
)

// Every node serves every request. Cairn's own client still sends requests directly to the leader, and states the
// assumed range in each. If that is wrong or outdated, the response's trailer has the current route: regular requests
// fill and repair the client's cache. etcd's clients send no such hint and get no route.

// RouteHint returns the range that the client assumes for the first key of its request. ok is false if the client sends
// no hints.
func RouteHint(ctx context.Context) (id base.RangeID, gen base.Generation, ok bool) {
	hints := metadata.ValueFromIncomingContext(ctx, base.RouteHeader)
	if len(hints) == 0 {
		return 0, 0, false
	}
	r, g, _ := strings.Cut(hints[len(hints)-1], ".")
	rn, err1 := strconv.ParseUint(r, 10, 64)
	gn, err2 := strconv.ParseUint(g, 10, 64)
	if err1 != nil || err2 != nil {
		return 0, 0, true // the client wants a route, but has none
	}
	return base.RangeID(rn), base.Generation(gn), true
}

// SetRouteTrailer sets the trailer to the current route if the client's is outdated.
func (a *API) SetRouteTrailer(ctx context.Context, req any) {
	if a.node.Parts() == nil {
		return
	}
	id, gen, hasHint := RouteHint(ctx)
	key, keyed := firstKey(req)
	if !hasHint || !keyed || ctx.Err() != nil {
		return
	}
	ks := Keyspace(ctx)
	if r := a.newerRoute(ks, key, id, gen); r != nil {
		if raw, err := proto.Marshal(r); err == nil {
			_ = grpc.SetTrailer(ctx, metadata.Pairs(base.RouteTrailer, string(raw))) // fails if the client has gone
		}
	}
}

// newerRoute returns the route for key, or nil if a client that knows this generation of range id is up to date.
func (a *API) newerRoute(ks base.KeyspaceID, key []byte, id base.RangeID, gen base.Generation) *clusterpb.Route {
	self := a.node.Identity().NodeID
	w := a.node.Parts().Router.Where(ks, key)
	leads := w.Range != nil && w.Leader == self
	if leads && base.RangeID(w.Range.RangeId) == id && base.Generation(w.Range.Generation) <= gen {
		return nil
	}
	r := &clusterpb.Route{KeyspaceId: uint64(ks), Range: w.Range, LeaderNode: uint64(w.Leader), Leads: leads}
	for _, n := range a.node.Parts().Members.Nodes() {
		if desc.ReplicaOn(w.Range, base.NodeID(n.NodeId)) != nil {
			r.Nodes = append(r.Nodes, &clusterpb.NodeAddress{NodeId: n.NodeId, Address: n.Address})
		}
	}
	return r
}

// firstKey returns the key by which a request is routed, or false if it has none.
func firstKey(req any) ([]byte, bool) {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return r.Key, true
	case *pb.PutRequest:
		return r.Key, true
	case *pb.DeleteRangeRequest:
		return r.Key, true
	case *pb.TxnRequest:
		return eval.FirstKey(r), true
	}
	return nil, false
}
