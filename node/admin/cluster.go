package admin

import (
	"context"
	"slices"
	"sync"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/service"
)

// Cluster implements Cairn's own Cluster service.
type Cluster struct {
	clusterpb.UnimplementedClusterServer
	node *service.Node
}

func (s *Cluster) Identity(context.Context, *clusterpb.IdentityRequest) (*clusterpb.IdentityResponse, error) {
	id := s.node.Identity()
	return &clusterpb.IdentityResponse{ClusterId: id.ClusterID, NodeId: uint64(id.NodeID), StoreUuid: id.StoreUUID,
		Version: id.Version, Address: id.Address, Incarnation: uint64(id.Incarnation), StartId: id.StartID}, nil
}

func (s *Cluster) Init(ctx context.Context, _ *clusterpb.InitRequest) (*clusterpb.InitResponse, error) {
	return s.node.Bootstrap.Init(ctx)
}

func (s *Cluster) Consent(
	ctx context.Context, req *clusterpb.ConsentRequest,
) (*clusterpb.ConsentResponse, error) {
	return s.node.Bootstrap.Consent(ctx, req)
}

func (s *Cluster) Join(ctx context.Context, req *clusterpb.JoinRequest) (*clusterpb.JoinResponse, error) {
	return s.node.Parts().Members.Join(ctx, req)
}

func (s *Cluster) Announce(
	ctx context.Context, req *clusterpb.AnnounceRequest,
) (*clusterpb.AnnounceResponse, error) {
	return s.node.Parts().Members.Announce(ctx, req)
}

// Status requests the status of every node and merges the responses.
func (s *Cluster) Status(ctx context.Context, req *clusterpb.StatusRequest) (*clusterpb.StatusResponse, error) {
	var groups []*clusterpb.ShardGroupStatus
	var groupsErr error
	var wg sync.WaitGroup
	if req.ShardGroups {
		wg.Go(func() { groups, groupsErr = s.groupStatuses(ctx) })
	}
	resp := s.collectStatus(ctx, req.Ranges)
	wg.Wait()
	resp.ShardGroups = groups
	for _, n := range resp.Nodes {
		if groupsErr != nil && base.NodeID(n.Node.NodeId) == s.node.Identity().NodeID {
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
func (s *Cluster) Check(
	req *clusterpb.CheckRequest, out grpc.ServerStreamingServer[clusterpb.CheckResponse],
) error {
	return s.node.Parts().Maintenance.Check(out.Context(), req, s.FullStatus, out.Send)
}

// NodeStatus returns the status of this node.
func (s *Cluster) NodeStatus(
	ctx context.Context, req *clusterpb.NodeStatusRequest,
) (*clusterpb.NodeStatusResponse, error) {
	return s.nodeStatus(ctx, req)
}

func (s *Cluster) nodeStatus(
	ctx context.Context, req *clusterpb.NodeStatusRequest,
) (*clusterpb.NodeStatusResponse, error) {
	resp := &clusterpb.NodeStatusResponse{
		Node:     s.ownRecord(),
		Store:    s.node.Parts().Store.Metrics(),
		Supports: s.node.Parts().Store.SupportEntries(),
	}
	resp.Copying, resp.Report, resp.Security = s.node.Parts().Shards.Copying(), s.node.Parts().Delivery.Report(), s.node.Security()
	resp.UnixMicros = s.node.UnixMicros()
	for _, a := range s.node.Parts().Maintenance.Raised() {
		if name := a.Alarm.String(); !slices.Contains(resp.Alarms, name) {
			resp.Alarms = append(resp.Alarms, name)
		}
	}
	for _, source := range s.node.Parts().Warnings {
		resp.Warnings = append(resp.Warnings, source()...)
	}
	if shards := req.Shards; shards != nil {
		resp.Agents, resp.Shards = s.node.Parts().Shards.Inspect(ctx, &clusterpb.ListShardsRequest{
			Group: shards.Group,
			First: shards.First,
			Limit: min(shards.Limit, maxListedShards),
		})
	}
	if req.Load != nil {
		resp.Load = s.node.Parts().Shards.RecentLoad(req.Load)
	}
	if req.Ahead {
		resp.Ahead = s.node.Parts().Maintenance.KeyspacesAheadOfClock()
	}
	if req.Events != nil {
		resp.Events = s.localEvents(req.Events)
	}
	if !req.Ranges {
		return resp, nil
	}
	replicas, err := s.node.Parts().Store.LocalReplicas(ctx, base.RangeID(req.RangeId))
	if err != nil {
		return nil, err
	}
	resp.Replicas = replicas
	return resp, nil
}

// ownRecord returns this node's cluster record, or one built from its own data until it has announced itself.
func (s *Cluster) ownRecord() *metapb.NodeRecord {
	id := s.node.Identity()
	members := s.node.Parts().Members.Nodes()
	isSelf := func(n *metapb.NodeRecord) bool { return base.NodeID(n.NodeId) == id.NodeID }
	if i := slices.IndexFunc(members, isSelf); i >= 0 {
		return members[i]
	}
	return &metapb.NodeRecord{NodeId: uint64(id.NodeID), StoreUuid: id.StoreUUID, Address: id.Address,
		Version: id.Version, Incarnation: uint64(id.Incarnation), State: metapb.NodeState_NODE_STATE_JOINING}
}
