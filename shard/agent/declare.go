package agent

import (
	"context"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/shard"
)

// SetCredentials implements agentpb.AgentServer.
func (a *server) SetCredentials(
	ctx context.Context, req *agentpb.SetCredentialsRequest,
) (*agentpb.SetCredentialsResponse, error) {
	s, ok := a.database.(shard.Securable)
	if !ok {
		return a.UnimplementedAgentServer.SetCredentials(ctx, req)
	}
	return &agentpb.SetCredentialsResponse{}, s.SetCredentials(ctx, agentwire.DecodeCredentials(req))
}

// Review implements agentpb.AgentServer.
func (a *server) Review(ctx context.Context, req *agentpb.ReviewRequest) (*agentpb.ReviewResponse, error) {
	d, ok := a.database.(shard.Declarer)
	if !ok {
		return a.UnimplementedAgentServer.Review(ctx, req)
	}
	review, err := d.Review(ctx, agentwire.DecodeProposal(req))
	return &agentpb.ReviewResponse{Review: agentwire.EncodeReview(review)}, err
}

// Declare implements agentpb.AgentServer.
func (a *server) Declare(ctx context.Context, req *agentpb.DeclareRequest) (*agentpb.DeclareResponse, error) {
	d, ok := a.database.(shard.Declarer)
	if !ok {
		return a.UnimplementedAgentServer.Declare(ctx, req)
	}
	result, err := d.Declare(ctx, shard.ID(req.Shard), agentwire.DecodeObjects(req.Objects))
	return &agentpb.DeclareResponse{Result: agentwire.EncodeDeclared(result)}, err
}
