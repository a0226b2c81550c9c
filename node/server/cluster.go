package server

import (
	"context"
	"slices"
	"sync"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// clusterService implements Cairn's own Cluster service.
type clusterService struct {
	clusterpb.UnimplementedClusterServer
	services *services
}

func (s *clusterService) Identity(context.Context, *clusterpb.IdentityRequest) (*clusterpb.IdentityResponse, error) {
	id := s.services.Identity()
	return &clusterpb.IdentityResponse{ClusterId: id.ClusterID, NodeId: uint64(id.NodeID), StoreUuid: id.StoreUUID,
		Version: id.Version, Address: id.Address, Incarnation: uint64(id.Incarnation), StartId: id.StartID}, nil
}

func (s *clusterService) Init(ctx context.Context, _ *clusterpb.InitRequest) (*clusterpb.InitResponse, error) {
	return s.services.Bootstrap.Init(ctx)
}

func (s *clusterService) Consent(
	ctx context.Context, req *clusterpb.ConsentRequest,
) (*clusterpb.ConsentResponse, error) {
	return s.services.Bootstrap.Consent(ctx, req)
}

func (s *clusterService) Join(ctx context.Context, req *clusterpb.JoinRequest) (*clusterpb.JoinResponse, error) {
	return s.services.node().Members.Join(ctx, req)
}

func (s *clusterService) Announce(
	ctx context.Context, req *clusterpb.AnnounceRequest,
) (*clusterpb.AnnounceResponse, error) {
	return s.services.node().Members.Announce(ctx, req)
}

// Status requests the status of every node and merges the responses.
func (s *clusterService) Status(ctx context.Context, req *clusterpb.StatusRequest) (*clusterpb.StatusResponse, error) {
	var groups []*clusterpb.ShardGroupStatus
	var groupsErr error
	var wg sync.WaitGroup
	if req.ShardGroups {
		wg.Go(func() { groups, groupsErr = s.services.groupStatuses(ctx) })
	}
	resp := s.services.collectStatus(ctx, req.Ranges)
	wg.Wait()
	resp.ShardGroups = groups
	for _, n := range resp.Nodes {
		if groupsErr != nil && base.NodeID(n.Node.NodeId) == s.services.Identity().NodeID {
			n.Warnings = append(n.Warnings, &clusterpb.Warning{
				Kind:  "unchecked",
				Cause: "it cannot read the shard groups, so the databases were not checked: " + groupsErr.Error(),
				Next:  "ask another node with --host",
			})
		}
	}
	return resp, ctx.Err()
}

// Check checks the consistency of the cluster.
func (s *clusterService) Check(
	req *clusterpb.CheckRequest, out grpc.ServerStreamingServer[clusterpb.CheckResponse],
) error {
	return s.services.node().Maintenance.Check(out.Context(), req, s.status, out.Send)
}

// NodeStatus returns the status of this node.
func (s *clusterService) NodeStatus(
	ctx context.Context, req *clusterpb.NodeStatusRequest,
) (*clusterpb.NodeStatusResponse, error) {
	return s.services.nodeStatus(ctx, req)
}

func (c *services) nodeStatus(
	ctx context.Context, req *clusterpb.NodeStatusRequest,
) (*clusterpb.NodeStatusResponse, error) {
	resp := &clusterpb.NodeStatusResponse{
		Node:     c.ownRecord(),
		Store:    c.node().Store.Metrics(),
		Supports: c.node().Store.SupportEntries(),
	}
	resp.Copying, resp.Report, resp.Security = c.node().Shards.Copying(), c.node().Delivery.Report(), c.security()
	resp.UnixMicros = c.UnixMicros()
	for _, a := range c.node().Maintenance.Raised() {
		if name := a.Alarm.String(); !slices.Contains(resp.Alarms, name) {
			resp.Alarms = append(resp.Alarms, name)
		}
	}
	for _, source := range c.node().Warnings {
		resp.Warnings = append(resp.Warnings, source()...)
	}
	if s := req.Shards; s != nil {
		resp.Agents, resp.Shards = c.node().Shards.Inspect(ctx, &clusterpb.ListShardsRequest{
			Group: s.Group,
			First: s.First,
			Limit: min(s.Limit, maxListedShards),
		})
	}
	if req.Load != nil {
		resp.Load = c.node().Shards.RecentLoad(req.Load)
	}
	if req.Ahead {
		resp.Ahead = c.node().Maintenance.KeyspacesAheadOfClock()
	}
	if req.Events != nil {
		resp.Events = c.localEvents(req.Events)
	}
	if !req.Ranges {
		return resp, nil
	}
	replicas, err := c.node().Store.LocalReplicas(ctx, base.RangeID(req.RangeId))
	if err != nil {
		return nil, err
	}
	resp.Replicas = replicas
	return resp, nil
}

// ownRecord returns this node's cluster record, or one built from its own data until it has announced itself.
func (c *services) ownRecord() *metapb.NodeRecord {
	id := c.Identity()
	members := c.node().Members.Nodes()
	isSelf := func(n *metapb.NodeRecord) bool { return base.NodeID(n.NodeId) == id.NodeID }
	if i := slices.IndexFunc(members, isSelf); i >= 0 {
		return members[i]
	}
	return &metapb.NodeRecord{NodeId: uint64(id.NodeID), StoreUuid: id.StoreUUID, Address: id.Address,
		Version: id.Version, Incarnation: uint64(id.Incarnation), State: metapb.NodeState_NODE_STATE_JOINING}
}
