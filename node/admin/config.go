package admin

import (
	"context"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/caller"
)

// SetConfig stores a new version of a document. If the caller has a client certificate, its user name replaces the
// author that the request claims.
func (s *Cluster) SetConfig(
	ctx context.Context, req *clusterpb.SetConfigRequest,
) (*clusterpb.SetConfigResponse, error) {
	if c := caller.FromContext(ctx); c.Kind == caller.User {
		req.Author = c.Name
	}
	return s.node.Parts().Operations.SetConfig(ctx, req)
}

// GetConfig returns a version of a document.
func (s *Cluster) GetConfig(
	ctx context.Context, req *clusterpb.GetConfigRequest,
) (*clusterpb.GetConfigResponse, error) {
	return s.node.Parts().Operations.GetConfig(ctx, req)
}

// ListConfigs lists the documents, or the versions of one.
func (s *Cluster) ListConfigs(
	ctx context.Context, req *clusterpb.ListConfigsRequest,
) (*clusterpb.ListConfigsResponse, error) {
	return s.node.Parts().Operations.ListConfigs(ctx, req)
}

// DeleteConfig deletes a document.
func (s *Cluster) DeleteConfig(
	ctx context.Context, req *clusterpb.DeleteConfigRequest,
) (*clusterpb.DeleteConfigResponse, error) {
	return &clusterpb.DeleteConfigResponse{}, s.node.Parts().Operations.DeleteConfig(ctx, req.Name, req.Force)
}

// WatchConfig streams the settings of this node.
func (s *Cluster) WatchConfig(
	req *clusterpb.WatchConfigRequest, out grpc.ServerStreamingServer[clusterpb.WatchConfigResponse],
) error {
	return s.node.Parts().Delivery.Watch(out.Context(), req.Name, req.Group, out.Send)
}

// GetClusterVersion returns the finalized version.
func (s *Cluster) GetClusterVersion(
	ctx context.Context, _ *clusterpb.GetClusterVersionRequest,
) (*clusterpb.GetClusterVersionResponse, error) {
	v, err := s.node.Parts().Operations.ClusterVersion(ctx)
	return &clusterpb.GetClusterVersionResponse{Version: v.String()}, err
}

// FinalizeUpgrade raises the cluster version.
func (s *Cluster) FinalizeUpgrade(
	ctx context.Context, req *clusterpb.FinalizeUpgradeRequest,
) (*clusterpb.FinalizeUpgradeResponse, error) {
	previous, v, err := s.node.Parts().Operations.Finalize(ctx, req.DryRun)
	return &clusterpb.FinalizeUpgradeResponse{Previous: previous.String(), Version: v.String()}, err
}
