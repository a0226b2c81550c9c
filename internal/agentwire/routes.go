package agentwire

import (
	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/shard"
)

// DecodeRoutes decodes the argument of shard.RouteFollower.SetRoutes.
func DecodeRoutes(m *agentpb.RoutesRequest) shard.Routes {
	return shard.Routes{
		GroupID: m.GetGroupId(),
		Shards:  int(m.GetShards()),
		Routes:  ConvertAll(m.GetRoutes(), decodeRoute),
		Stale:   m.GetStale(),
	}
}

func decodeRoute(m *agentpb.Route) shard.Route {
	return shard.Route{
		ID:     shard.ID(m.GetShard()),
		Epoch:  shard.Epoch(m.GetEpoch()),
		Leader: m.GetLeader(),
		Copies: ConvertAll(m.GetCopies(), func(c *agentpb.RouteCopy) shard.RouteCopy {
			return shard.RouteCopy{Member: DecodeMember(c.GetMember()), Healthy: c.GetHealthy()}
		}),
	}
}
