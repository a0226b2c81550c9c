package main

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/allocator/simulate"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/scheduler"
)

// loadCluster loads the cluster at --host into a scenario. If the node is too old to report loads and policies,
// loadCluster continues without them.
func loadCluster(ctx context.Context, host *hostFlag, s *simulate.Scenario) error {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	conn, err := host.dial()
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	cl := clusterpb.NewClusterClient(conn)
	state, err := cl.Status(ctx, &clusterpb.StatusRequest{Ranges: true})
	if err != nil {
		return host.explain("sim", err)
	}
	listed, err := cl.ListRanges(ctx, &clusterpb.ListRangesRequest{})
	if err != nil {
		return host.explain("sim", err)
	}
	infos, err := cl.ListNodes(ctx, &clusterpb.ListNodesRequest{})
	if status.Code(err) == codes.Unimplemented {
		infos = &clusterpb.ListNodesResponse{}
		for _, n := range state.Nodes {
			infos.Nodes = append(infos.Nodes, &clusterpb.NodeInfo{Record: n.Node})
		}
	} else if err != nil {
		return host.explain("sim", err)
	}
	l := liveCluster{loads: map[uint64]*metapb.NodeLoad{}, live: simulate.Live{Names: map[base.KeyspaceID]string{}}}
	l.addNodes(infos)
	l.addRanges(state, listed)
	if err := l.loadPolicies(ctx, cl); err != nil {
		return host.explain("sim", err)
	}
	if err := s.Load(l.live); err != nil {
		return usageErrorf("--from-cluster: %w", err)
	}
	return nil
}

// liveCluster collects the state of the cluster.
type liveCluster struct {
	live        simulate.Live
	loads       map[uint64]*metapb.NodeLoad
	descriptors []*metapb.RangeDescriptor
}

func (l *liveCluster) addNodes(infos *clusterpb.ListNodesResponse) {
	for _, info := range infos.Nodes {
		r := info.Record
		if liveness.IsFinal(r.State) {
			continue
		}
		l.loads[r.NodeId] = info.Health.GetLoad()
		n := simulate.Node{
			ID:         base.NodeID(r.NodeId),
			Attributes: scheduler.Attributes(r),
			Disk:       int64(r.DiskBytes),
			State:      nodeStates[r.State],
			Cordoned:   r.Cordoned,
			Draining:   r.Draining,
		}
		for _, t := range r.Locality {
			n.Locality = append(n.Locality, allocator.Tier{Key: t.Key, Value: t.Value})
		}
		l.live.Nodes = append(l.live.Nodes, n)
	}
}

var nodeStates = map[metapb.NodeState]allocator.NodeState{
	metapb.NodeState_NODE_STATE_JOINING: allocator.Joining, metapb.NodeState_NODE_STATE_ACTIVE: allocator.Active,
	metapb.NodeState_NODE_STATE_SUSPECT: allocator.Suspect, metapb.NodeState_NODE_STATE_FAILED: allocator.Failed,
	metapb.NodeState_NODE_STATE_LEAVING: allocator.Leaving,
}

// addRanges adds the ranges of the index, and the range "root", which the index does not list. Leaders and rates come
// from the status of the nodes.
func (l *liveCluster) addRanges(state *clusterpb.StatusResponse, listed *clusterpb.ListRangesResponse) {
	seen := map[uint64]*clusterpb.RangeEntry{}
	descriptors := map[uint64]*clusterpb.IndexedRange{}
	for _, r := range state.Ranges {
		seen[r.Descriptor_.GetRangeId()] = r
		descriptors[r.Descriptor_.GetRangeId()] = &clusterpb.IndexedRange{
			Descriptor_: r.Descriptor_,
			Keyspace:    r.Keyspace,
		}
	}
	for _, r := range listed.Ranges {
		descriptors[r.Descriptor_.GetRangeId()] = r
	}
	for id, r := range descriptors {
		d, entry := r.Descriptor_, seen[id]
		l.descriptors = append(l.descriptors, d)
		out := scheduler.PlannerRange(d)
		out.Leader, out.Load, out.Bytes = base.NodeID(entry.GetLeaderNode()), entry.GetRate(), l.estimateBytes(d)
		l.live.Ranges = append(l.live.Ranges, out)
		l.live.Names[out.Keyspace] = r.Keyspace
	}
	slices.SortFunc(l.live.Ranges, func(a, b allocator.Range) int { return cmp.Compare(a.ID, b.ID) })
}

// estimateBytes estimates the size of a range, as the average replica size on its nodes.
func (l *liveCluster) estimateBytes(d *metapb.RangeDescriptor) int64 {
	sum, n := uint64(0), uint64(0)
	for _, p := range d.Replicas {
		if load := l.loads[p.NodeId]; load.GetReplicas() > 0 {
			sum, n = sum+load.Bytes/load.Replicas, n+1
		}
	}
	if n == 0 {
		return 0
	}
	return int64(sum / n)
}

// loadPolicies loads the stored policies. If the node does not support the request, the defaults apply.
func (l *liveCluster) loadPolicies(ctx context.Context, cl clusterpb.ClusterClient) error {
	names := map[base.KeyspaceID]string{0: ""} // the policy of the cluster
	maps.Copy(names, l.live.Names)
	var stored []*metapb.PolicyRecord
	for _, id := range slices.Sorted(maps.Keys(names)) {
		resp, err := cl.GetPolicy(ctx, &clusterpb.GetPolicyRequest{Keyspace: names[id]})
		if status.Code(err) == codes.Unimplemented {
			break
		} else if err != nil {
			return err
		}
		if resp.Stored != nil {
			stored = append(stored, resp.Stored)
		}
	}
	p := scheduler.Policies(stored, l.descriptors...)
	l.live.Policy = &p
	return nil
}
