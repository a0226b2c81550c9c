package server

import (
	"context"
	"encoding/json"
	"net/http"
	"strconv"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/caller"
)

// SetConfig stores a new version of a document. If the caller has a client certificate, its user name replaces the
// author that the request claims.
func (s *clusterService) SetConfig(
	ctx context.Context, req *clusterpb.SetConfigRequest,
) (*clusterpb.SetConfigResponse, error) {
	if c := caller.FromContext(ctx); c.Kind == caller.User {
		req.Author = c.Name
	}
	return s.services.node().Operations.SetConfig(ctx, req)
}

// GetConfig returns a version of a document.
func (s *clusterService) GetConfig(
	ctx context.Context, req *clusterpb.GetConfigRequest,
) (*clusterpb.GetConfigResponse, error) {
	return s.services.node().Operations.GetConfig(ctx, req)
}

// ListConfigs lists the documents, or the versions of one.
func (s *clusterService) ListConfigs(
	ctx context.Context, req *clusterpb.ListConfigsRequest,
) (*clusterpb.ListConfigsResponse, error) {
	return s.services.node().Operations.ListConfigs(ctx, req)
}

// DeleteConfig deletes a document.
func (s *clusterService) DeleteConfig(
	ctx context.Context, req *clusterpb.DeleteConfigRequest,
) (*clusterpb.DeleteConfigResponse, error) {
	return &clusterpb.DeleteConfigResponse{}, s.services.node().Operations.DeleteConfig(ctx, req.Name, req.Force)
}

// WatchConfig streams the settings of this node.
func (s *clusterService) WatchConfig(
	req *clusterpb.WatchConfigRequest, out grpc.ServerStreamingServer[clusterpb.WatchConfigResponse],
) error {
	return s.services.node().Delivery.Watch(out.Context(), req.Name, req.Group, out.Send)
}

// GetClusterVersion returns the finalized version.
func (s *clusterService) GetClusterVersion(
	ctx context.Context, _ *clusterpb.GetClusterVersionRequest,
) (*clusterpb.GetClusterVersionResponse, error) {
	v, err := s.services.node().Operations.ClusterVersion(ctx)
	return &clusterpb.GetClusterVersionResponse{Version: v.String()}, err
}

// FinalizeUpgrade raises the cluster version.
func (s *clusterService) FinalizeUpgrade(
	ctx context.Context, req *clusterpb.FinalizeUpgradeRequest,
) (*clusterpb.FinalizeUpgradeResponse, error) {
	previous, v, err := s.services.node().Operations.Finalize(ctx, req.DryRun)
	return &clusterpb.FinalizeUpgradeResponse{Previous: previous.String(), Version: v.String()}, err
}

// serveConfig serves GET /config/NAME?group=GROUP&not=VERSION: the settings of this node as JSON. If the parameter
// "not" is given, the request waits until the node has a version other than VERSION.
func (c *HTTPConfig) serveConfig(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	stream, err := clusterpb.NewClusterClient(c.Conn).WatchConfig(ctx, &clusterpb.WatchConfigRequest{
		Name:  r.PathValue("name"),
		Group: r.FormValue("group"),
	})
	for err == nil {
		var resp *clusterpb.WatchConfigResponse
		if resp, err = stream.Recv(); err == nil && resp.Version == 0 && !r.Form.Has("not") {
			err = status.Error(codes.NotFound,
				"no version of this document has been rolled out: wait for one with ?not=0")
		} else if err == nil && strconv.FormatUint(resp.Version, 10) != strings.TrimPrefix(r.FormValue("not"), "v") {
			w.Header().Set("Content-Type", "application/json")
			writeJSON(w, map[string]any{
				"version":  resp.Version,
				"settings": json.RawMessage(resp.Settings),
				"features": append([]string{}, resp.Features...),
			})
			return
		}
	}
	http.Error(w, status.Convert(err).Message(), runtime.HTTPStatusFromCode(status.Code(err)))
}
