// Package admin implements Cairn's own gRPC services, which operators call through the command, the console and the
// REST API. A handler decodes a request, calls a part of the node, and encodes the response. It holds no cluster state.
package admin

import (
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/node/service"
)

// Register registers the services Cluster, Users and Recovery, and returns the first.
func Register(server grpc.ServiceRegistrar, node *service.Node) *Cluster {
	cluster := &Cluster{node: node}
	clusterpb.RegisterClusterServer(server, cluster)
	clusterpb.RegisterUsersServer(server, &usersService{node: node})
	clusterpb.RegisterRecoveryServer(server, &recoveryService{node: node})
	return cluster
}
