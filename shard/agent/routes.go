package agent

import (
	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/shard"
)

// Routes implements agentpb.AgentServer.
func (a *server) Routes(stream agentpb.Agent_RoutesServer) error {
	follower, ok := a.database.(shard.RouteFollower)
	if !ok {
		return a.UnimplementedAgentServer.Routes(stream)
	}
	s, err := a.sessionOf(stream.Context())
	if err != nil {
		return err
	}
	select {
	case <-follower.RoutesWanted():
	case <-stream.Context().Done():
		return errSessionEnded
	}
	if err := stream.Send(&agentpb.RoutesResponse{}); err != nil {
		return err
	}
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		if s.ctx.Err() != nil {
			return errSessionEnded
		}
		follower.SetRoutes(agentwire.DecodeRoutes(req))
	}
}
