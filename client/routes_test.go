package client

import (
	"context"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// TestHintWithoutLeaderRequestsRoute checks that a client without a leader claims generation 0. With the real
// generation, a leader that gets the request by chance would omit its address, and the client would never learn it.
func TestHintWithoutLeaderRequestsRoute(t *testing.T) {
	r := newRoutes(10)
	d := &metapb.RangeDescriptor{RangeId: 100, KeyspaceId: 100, Generation: 7, NextReplicaId: 2,
		Replicas: []*metapb.Replica{{ReplicaId: 1, NodeId: 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}}}
	r.learn("shards", location{}, &clusterpb.Route{
		KeyspaceId: 100,
		Range:      d,
		LeaderNode: 1,
		Leads:      true,
		Nodes:      []*clusterpb.NodeAddress{{NodeId: 1, Address: "a:1"}},
	})
	known := r.find("shards", []byte("k"))
	if known.Addr != "a:1" || known.hint() != "100.7" {
		t.Errorf("with a leader: got %+v, hint %s; want address a:1, hint 100.7", known, known.hint())
	}
	r.forgetLeader(known)
	if p := r.find("shards", []byte("k")); base.RangeID(p.Range.GetRangeId()) != 100 ||
		p.Leader != 0 || p.hint() != "100.0" {
		t.Errorf("after forgetLeader: got %+v, hint %s; want range 100, no leader, hint 100.0", p, p.hint())
	}
}

// TestStaleRouteIsDropped checks that the client tries other nodes if all replicas in a cached descriptor keep failing.
// They may be partitioned, and the range may have moved.
func TestStaleRouteIsDropped(t *testing.T) {
	notDone := func(context.Context) error {
		return nodeFailure(codes.Unavailable, "etcdserver: no leader", &clusterpb.Failure{
			Kind: clusterpb.FailureKind_FAILURE_KIND_NOT_DONE,
		})
	}
	partitioned := []*node{startNode(t, notDone), startNode(t, notDone), startNode(t, notDone)}
	healthy := startNode(t, succeed)
	c := newClient(t, healthy.addr)
	d := &metapb.RangeDescriptor{RangeId: 4, KeyspaceId: 4, Generation: 7, NextReplicaId: 4}
	reported := &clusterpb.Route{KeyspaceId: 4, Range: d}
	for i, n := range partitioned {
		id := uint64(i + 1)
		d.Replicas = append(d.Replicas, &metapb.Replica{
			ReplicaId: id,
			NodeId:    id,
			Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
		reported.Nodes = append(reported.Nodes, &clusterpb.NodeAddress{NodeId: id, Address: n.addr})
	}
	c.routes.learn(c.cfg.Keyspace, location{}, reported)
	if rev, err := c.Put(testContext(t), "a", nil); err != nil || rev != 7 {
		t.Errorf("put: got revision %d, %v; want 7", rev, err)
	}
	for i, n := range partitioned {
		if n.requests.Load() == 0 {
			t.Errorf("replica %d: got no request, want each replica to be tried", i+1)
		}
	}
	if p := c.routes.find(c.cfg.Keyspace, []byte("a")); p.Range != nil {
		t.Errorf("got cached range %v, want none", p.Range)
	}
}
