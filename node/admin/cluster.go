package admin

import (
	"context"
	"slices"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/inspect"
	"github.com/cairndb/cairn/node/service"
)

// Cluster implements Cairn's own Cluster service.
type Cluster struct {
	clusterpb.UnimplementedClusterServer
	node *service.Node
}

func (s *Cluster) Identity(context.Context, *clusterpb.IdentityRequest) (*clusterpb.IdentityResponse, error) {
	id := s.node.Identity()
	parts := s.node.Parts()
	return &clusterpb.IdentityResponse{
		ClusterId:   id.ClusterID,
		NodeId:      uint64(id.NodeID),
		StoreUuid:   id.StoreUUID,
		Version:     id.Version,
		Address:     id.Address,
		Incarnation: uint64(id.Incarnation),
		StartId:     id.StartID,
		Provisional: parts != nil && parts.Members.IsProvisional(),
	}, nil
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
	scope := inspect.Request{Ranges: req.Ranges, ShardGroups: req.ShardGroups, Problems: req.Problems}
	return s.node.Parts().Inspector.Inspect(ctx, scope).Cluster.Status, ctx.Err()
}

// FullStatus returns the status of all nodes and ranges. Call it only after Provide.
func (s *Cluster) FullStatus(ctx context.Context) *clusterpb.StatusResponse {
	return s.node.Parts().Inspector.Inspect(ctx, inspect.Request{Ranges: true}).Cluster.Status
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
	resp := &clusterpb.NodeStatusResponse{
		Node:     s.OwnRecord(),
		Store:    s.node.Parts().Store.Metrics(),
		Supports: s.node.Parts().Store.SupportEntries(),
	}
	resp.Copying = s.node.Parts().Shards.Copying()
	resp.Report = s.node.Parts().Delivery.Report()
	resp.Security = s.node.Security()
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

// OwnRecord returns this node's cluster record, or one built from its own data until it has announced itself.
func (s *Cluster) OwnRecord() *metapb.NodeRecord {
	id := s.node.Identity()
	members := s.node.Parts().Members.Nodes()
	isSelf := func(n *metapb.NodeRecord) bool { return base.NodeID(n.NodeId) == id.NodeID }
	if i := slices.IndexFunc(members, isSelf); i >= 0 {
		return members[i]
	}
	return &metapb.NodeRecord{NodeId: uint64(id.NodeID), StoreUuid: id.StoreUUID, Address: id.Address,
		Version: id.Version, Incarnation: uint64(id.Incarnation), State: metapb.NodeState_NODE_STATE_JOINING}
}
