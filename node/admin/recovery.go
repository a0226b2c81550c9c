package admin

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/node/maintenance"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/service"
)

// recoveryService saves snapshots, and recovers from the loss of stores. Survey and Snapshot read only the store of
// one node, so they work without a quorum, and on a fenced node.
type recoveryService struct {
	clusterpb.UnimplementedRecoveryServer
	node *service.Node
}

// Survey implements clusterpb.RecoveryServer.
func (s *recoveryService) Survey(
	req *clusterpb.SurveyRequest, out grpc.ServerStreamingServer[clusterpb.SurveyResponse],
) error {
	if req.Via != "" {
		return s.relaySurvey(req.Via, &clusterpb.SurveyRequest{Address: req.Address}, out)
	}
	if req.Address != "" {
		return s.relaySurvey(req.Address, &clusterpb.SurveyRequest{}, out)
	}
	// The survey may take long. Show at once that this node runs, so that no operator takes it for lost.
	id := s.node.Identity()
	first := &clusterpb.Survey{ClusterId: id.ClusterID, NodeId: uint64(id.NodeID)}
	if err := out.Send(&clusterpb.SurveyResponse{Part: first}); err != nil {
		return err
	}
	survey, err := s.node.Parts().Maintenance.Survey(out.Context())
	if err != nil {
		return err
	}
	s.node.Parts().Shards.SurveyCopies(out.Context(), survey)
	for _, part := range maintenance.SplitSurvey(survey) {
		if err := out.Send(&clusterpb.SurveyResponse{Part: part}); err != nil {
			return err
		}
	}
	return nil
}

// relaySurvey sends a request to the member at an address, and passes its response on.
func (s *recoveryService) relaySurvey(
	address string, req *clusterpb.SurveyRequest, out grpc.ServerStreamingServer[clusterpb.SurveyResponse],
) error {
	if err := membership.CheckAddress(address); err != nil {
		return status.Error(codes.InvalidArgument, err.Error())
	}
	conn, err := s.node.Dial(address)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	in, err := clusterpb.NewRecoveryClient(conn).Survey(out.Context(), req)
	for err == nil {
		var resp *clusterpb.SurveyResponse
		if resp, err = in.Recv(); err == nil {
			err = out.Send(resp)
		}
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// Snapshot implements clusterpb.RecoveryServer.
func (s *recoveryService) Snapshot(
	_ *clusterpb.SnapshotRequest, out grpc.ServerStreamingServer[clusterpb.SnapshotResponse],
) error {
	send := func(chunk []byte, _ int64) error { return out.Send(&clusterpb.SnapshotResponse{Chunk: chunk}) }
	return service.StreamSnapshot(out.Context(), s.node.Streams, 0, /* size unknown */
		s.node.Parts().Maintenance.SnapshotLocal, send)
}

// SaveCluster implements clusterpb.RecoveryServer.
func (s *recoveryService) SaveCluster(
	req *clusterpb.SaveClusterRequest, out grpc.ServerStreamingServer[clusterpb.SaveClusterResponse],
) error {
	save := func(ctx context.Context, w io.Writer) error {
		return s.node.Parts().Maintenance.SaveCluster(ctx, req.Recipients, w)
	}
	send := func(chunk []byte, _ int64) error { return out.Send(&clusterpb.SaveClusterResponse{Chunk: chunk}) }
	return service.StreamSnapshot(out.Context(), s.node.Streams, 0 /* size unknown */, save, send)
}

// Rediscover implements clusterpb.RecoveryServer.
func (s *recoveryService) Rediscover(
	ctx context.Context, req *clusterpb.RediscoverRequest,
) (*clusterpb.RediscoverResponse, error) {
	return s.node.Parts().Keyspaces.Rediscover(ctx, req)
}
