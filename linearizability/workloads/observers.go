package workloads

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/checkers"
	"github.com/cairndb/cairn/linearizability/historypb"
)

// Workloads that observe the cluster and write nothing. Clients read the locations of ranges and the records of nodes,
// and check them by sending requests to single nodes.

// observerIdleTurns makes an observer send a request in only one of this many calls to Next, on average, so that
// observers do not slow down the writers.
const observerIdleTurns = 4

// clusterView is the newest response about nodes and ranges. Nodes are sorted by id.
type clusterView struct {
	nodes  []*metapb.NodeRecord
	ranges []*clusterpb.IndexedRange // the ranges of the clients' keyspaces, excluding shards
}

func (k *clusterView) update(op *linearizability.Op) {
	if op.Outcome != linearizability.OK {
		return
	}
	switch resp := op.Response.(type) {
	case *clusterpb.ListNodesResponse:
		k.nodes = k.nodes[:0:0]
		for _, n := range resp.Nodes {
			k.nodes = append(k.nodes, n.Record)
		}
		slices.SortFunc(k.nodes, func(a, b *metapb.NodeRecord) int { return cmp.Compare(a.NodeId, b.NodeId) })
	case *clusterpb.ListRangesResponse:
		k.ranges = k.ranges[:0:0]
		for _, r := range resp.Ranges {
			if ks := base.KeyspaceID(r.Descriptor_.GetKeyspaceId()); ks >= base.KeyspaceDefault && !ks.Managed() {
				k.ranges = append(k.ranges, r)
			}
		}
	}
}

// address returns the address of a node, or "" if it is unknown.
func (k *clusterView) address(node uint64) string {
	for _, n := range k.nodes {
		if n.NodeId == node {
			return n.Address
		}
	}
	return ""
}

// askRequest returns a request to a node for the first key of a range.
func (k *clusterView) askRequest(r *clusterpb.IndexedRange, node uint64, serializable bool) *historypb.AskRequest {
	d := r.Descriptor_
	key := d.GetStart()
	if len(key) == 0 {
		key = []byte{0} // the empty key does not exist
	}
	return &historypb.AskRequest{
		Address:      k.address(node),
		NodeId:       node,
		Keyspace:     r.Keyspace,
		KeyspaceId:   d.GetKeyspaceId(),
		Key:          key,
		Serializable: serializable,
		RangeId:      d.GetRangeId(),
		Generation:   d.GetGeneration(),
	}
}

// placement is a workload that reads from the nodes of each range in the index, and follows their redirects.
type placement struct {
	noSetup
	clusterView
	redirects map[int]*historypb.AskRequest // by client: the redirect to follow next
}

func newPlacement(string, int) linearizability.Workload {
	return &placement{redirects: map[int]*historypb.AskRequest{}}
}

// Next implements linearizability.Workload.
func (w *placement) Next(client int, r *base.Rand) proto.Message {
	next := w.redirects[client]
	delete(w.redirects, client)
	switch {
	case next != nil:
		return next
	case r.Int63n(observerIdleTurns) != 0:
		return nil
	case len(w.nodes) == 0 || r.Int63n(20) == 0:
		return &clusterpb.ListNodesRequest{}
	case len(w.ranges) == 0 || r.Int63n(8) == 0:
		return &clusterpb.ListRangesRequest{}
	}
	target := w.ranges[r.Int63n(int64(len(w.ranges)))]
	replicas := target.Descriptor_.GetReplicas()
	node := replicas[r.Int63n(int64(len(replicas)))].NodeId
	serializable := r.Int63n(3) == 0
	ask := w.askRequest(target, node, serializable)
	if ask.Address == "" {
		return &clusterpb.ListNodesRequest{}
	}
	return ask
}

// Ended implements linearizability.Workload.
func (w *placement) Ended(op *linearizability.Op) {
	w.update(op)
	resp, ok := op.Response.(*historypb.AskResponse)
	if !ok || resp.Route.GetRange() == nil || resp.Route.LeaderNode == 0 || resp.Route.LeaderNode == resp.NodeId {
		return
	}
	next := proto.CloneOf(op.Request.(*historypb.AskRequest))
	next.NodeId, next.Address = resp.Route.LeaderNode, w.address(resp.Route.LeaderNode)
	for _, n := range resp.Route.Nodes {
		if n.NodeId == next.NodeId {
			next.Address = n.Address
		}
	}
	next.RangeId, next.Generation = resp.Route.Range.GetRangeId(), resp.Route.Range.GetGeneration()
	if next.Address != "" {
		w.redirects[op.Client] = next
	}
}

// Final implements linearizability.Workload. It reads the index, and reads linearizably from every replica in the last
// known index.
func (w *placement) Final() []proto.Message {
	out := []proto.Message{&clusterpb.ListRangesRequest{}}
	for _, r := range w.ranges {
		for _, replica := range r.Descriptor_.GetReplicas() {
			if ask := w.askRequest(r, replica.NodeId, false /* serializable */); ask.Address != "" {
				out = append(out, ask)
			}
		}
	}
	return out
}

// Checkers implements linearizability.Workload.
func (w *placement) Checkers() []linearizability.Checker {
	return []linearizability.Checker{checkers.Placement()}
}

// liveness is a workload that reads the node records, and sends requests to the nodes, preferably to unhealthy ones.
type liveness struct {
	noSetup
	clusterView
}

func newLiveness(string, int) linearizability.Workload { return &liveness{} }

// Next implements linearizability.Workload.
func (w *liveness) Next(_ int, r *base.Rand) proto.Message {
	switch {
	case r.Int63n(observerIdleTurns) != 0:
		return nil
	case len(w.nodes) == 0 || r.Int63n(3) == 0:
		return &clusterpb.ListNodesRequest{}
	}
	candidates := w.nodes
	if r.Int63n(2) == 0 {
		if unhealthy := slices.DeleteFunc(slices.Clone(candidates), isActive); len(unhealthy) > 0 {
			candidates = unhealthy
		}
	}
	n := candidates[r.Int63n(int64(len(candidates)))]
	return &historypb.AskRequest{
		Address:      n.Address,
		NodeId:       n.NodeId,
		Keyspace:     base.KeyspaceDefault.String(),
		KeyspaceId:   uint64(base.KeyspaceDefault),
		Key:          []byte{0},
		Serializable: r.Int63n(2) == 0,
	}
}

func isActive(n *metapb.NodeRecord) bool { return n.State == metapb.NodeState_NODE_STATE_ACTIVE }

// Ended implements linearizability.Workload.
func (w *liveness) Ended(op *linearizability.Op) { w.update(op) }

// Final implements linearizability.Workload.
func (w *liveness) Final() []proto.Message {
	return []proto.Message{&clusterpb.ListNodesRequest{}}
}

// Checkers implements linearizability.Workload.
func (w *liveness) Checkers() []linearizability.Checker {
	return []linearizability.Checker{checkers.Members()}
}
