package admin

import (
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/node/routefeed"
)

// WatchRoutes streams the routes of a shard group. The responses are encoded already, and the server's codec passes
// them through.
func (s *Cluster) WatchRoutes(
	req *clusterpb.WatchRoutesRequest, out grpc.ServerStreamingServer[clusterpb.WatchRoutesResponse],
) error {
	return s.node.Parts().Routes.Watch(out.Context(), req, func(m routefeed.Message) error { return out.SendMsg(m) })
}
