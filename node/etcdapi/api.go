// Package etcdapi implements etcd's gRPC services. A handler decodes a request, calls a part of the node, and encodes
// the response. node/server has admitted the call before.
//
// Start at kv.go, watch.go, lease.go and keepalive.go. API.Register lists the other services.
package etcdapi

import (
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/electionpb"
	"github.com/cairndb/cairn/api/lockpb"
	"github.com/cairndb/cairn/node/service"
)

// API holds what the services of one node share. It is safe for concurrent use.
type API struct {
	node *service.Node

	watchStreams watchStreams
	guards       leaderGuards // end the long-lived calls that require a leader and have none (leader.go)
	plans        sync.Pool    // holds a *responsePlan for each watch stream that is sending
	lastEvents   lastEvents   // the watch events encoded last, shared by all streams
}

// New returns the services of a node.
func New(node *service.Node) *API {
	a := &API{node: node, guards: leaderGuards{streams: node.Streams}}
	a.plans.New = func() any { return newPlan(&a.lastEvents) }
	return a
}

// Register registers all services. The server's codec must pass an *EncodedResponse through.
func (a *API) Register(server grpc.ServiceRegistrar) {
	pb.RegisterKVServer(server, a.KV())
	pb.RegisterClusterServer(server, &memberService{api: a})
	pb.RegisterMaintenanceServer(server, &maintenanceService{api: a})
	pb.RegisterWatchServer(server, &watchService{api: a})
	pb.RegisterLeaseServer(server, &leaseService{api: a})
	pb.RegisterAuthServer(server, &authService{api: a})
	queues := queueService{api: a, kv: kvService{api: a}}
	lockpb.RegisterLockServer(server, &lockService{queueService: queues})
	electionpb.RegisterElectionServer(server, &electionService{queueService: queues})
}

// KV returns the KV service, which also answers the requests in a batch.
func (a *API) KV() pb.KVServer { return &kvService{api: a} }

// EndWatches ends all watch streams with an error, so that their clients go to another node.
func (a *API) EndWatches(err error) { a.watchStreams.endAll(err) }
