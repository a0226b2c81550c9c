package server

import (
	"fmt"
	"net"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/etcdapi"
	"github.com/cairndb/cairn/node/sysrecords"
)

func descriptor(generation uint64, replicas ...uint64) *metapb.RangeDescriptor {
	d := &metapb.RangeDescriptor{
		RangeId:    uint64(base.RangeDefault),
		KeyspaceId: uint64(base.KeyspaceDefault),
		Generation: generation,
	}
	for _, r := range replicas { // replica 11 is on node 1, and so on
		d.Replicas = append(d.Replicas, &metapb.Replica{
			ReplicaId: r,
			NodeId:    r - 10,
			Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
	}
	return d
}

// replicasOn returns the replicas of a node. n1 leads a range with n2 and n3.
func replicasOn(node uint64) []*clusterpb.ReplicaStatus {
	return []*clusterpb.ReplicaStatus{{
		Descriptor_:   descriptor(3, 11, 12, 13),
		ReplicaId:     10 + node,
		Term:          5,
		Leader:        node == 1,
		LeaderReplica: 11,
		Applied:       99 - node,
	}}
}

// TestStatusOfAllNodes: n1 and n2 respond, n3's address belongs to n9, n4 was replaced, and n5 is down.
func TestStatusOfAllNodes(t *testing.T) {
	var ls []net.Listener
	var members []*metapb.NodeRecord
	for i := range 5 {
		ls = append(ls, listen(t))
		members = append(members, &metapb.NodeRecord{NodeId: uint64(i + 1), Address: ls[i].Addr().String(),
			State: metapb.NodeState_NODE_STATE_ACTIVE})
	}
	members[3].State = metapb.NodeState_NODE_STATE_REPLACED
	serveNode := func(at int, id base.NodeID) *grpc.ClientConn {
		n := newFakeNode()
		n.id.NodeID, n.id.Address = id, members[at].Address
		n.records, n.replicas = members, replicasOn(uint64(at+1))
		return connect(t, newServer(t, n, Config{}), ls[at])
	}
	cl := clusterpb.NewClusterClient(serveNode(0, 1))
	serveNode(1, 2)
	serveNode(2, 9)
	for _, l := range ls[3:] {
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
	}
	resp, err := cl.Status(t.Context(), &clusterpb.StatusRequest{Ranges: true})
	if err != nil {
		t.Fatal(err)
	}
	for i, want := range []bool{true, true, false, false, false} {
		n := resp.Nodes[i]
		if n.Reachable != want || n.Node.NodeId != uint64(i+1) || (n.Error == "") != want {
			t.Errorf("node %d of the status: got %v, want n%d, reachable: %v", i, n, i+1, want)
		}
	}
	if len(resp.Ranges) != 1 || resp.Ranges[0].LeaderNode != 1 || resp.Ranges[0].Replicas[2].Reachable {
		t.Errorf("ranges: got %v, want one that n1 leads, with an unreachable replica on n3", resp.Ranges)
	}
	if resp, err = cl.Status(t.Context(), &clusterpb.StatusRequest{}); err != nil ||
		len(resp.Ranges) != 0 || len(resp.Nodes) != 5 {
		t.Errorf("without ranges: got %v, %v; want 5 nodes and no range", resp, err)
	}
}

func TestMaintenanceStatus(t *testing.T) {
	n := newFakeNode()
	n.replicas = replicasOn(2)
	n.replicas[0].Commit, n.replicas[0].Revision = 99, fakeRevision
	got, err := pb.NewMaintenanceClient(serveFake(t, n)).Status(t.Context(), &pb.StatusRequest{})
	want := &pb.StatusResponse{
		Header:           wantHeader,
		Version:          etcdapi.EtcdVersion,
		StorageVersion:   etcdapi.EtcdVersion,
		DbSize:           1000,
		DbSizeInUse:      100,
		Leader:           1,
		RaftIndex:        99,
		RaftTerm:         5,
		RaftAppliedIndex: 97,
		DowngradeInfo:    &pb.DowngradeInfo{},
	}
	if err != nil || !proto.Equal(got, want) {
		t.Errorf("got  %v, %v\nwant %v", got, err, want)
	}
}

func TestMaintenanceStatusWithoutReplica(t *testing.T) {
	got, err := pb.NewMaintenanceClient(serveFake(t, newFakeNode())).Status(t.Context(), &pb.StatusRequest{})
	if err != nil || got.Leader != 0 || len(got.Errors) != 1 || got.Errors[0] != "etcdserver: no leader" {
		t.Errorf("got %v, %v; want no leader, and the error \"etcdserver: no leader\"", got, err)
	}
}

func TestMemberList(t *testing.T) {
	n := newFakeNode()
	records := []*metapb.NodeRecord{
		{NodeId: 1, Address: "h1:1", State: metapb.NodeState_NODE_STATE_ACTIVE},
		{NodeId: 2, Address: "h2:1", State: metapb.NodeState_NODE_STATE_REPLACED},
		{NodeId: 3, Address: "h2:1", State: metapb.NodeState_NODE_STATE_JOINING},
	}
	n.records = records[:1]
	for _, r := range records {
		raw, err := proto.Marshal(r)
		if err != nil {
			t.Fatal(err)
		}
		n.sys = append(n.sys, &mvccpb.KeyValue{Key: sysrecords.NodeKey(r.NodeId), Value: raw})
	}
	one := &pb.Member{ID: 1, Name: "n1", PeerURLs: []string{"http://h1:1"}, ClientURLs: []string{"http://h1:1"}}
	three := &pb.Member{ID: 3, PeerURLs: []string{"http://h2:1"}}
	cl := pb.NewClusterClient(serveFake(t, n))
	for _, c := range []struct {
		linearizable bool
		want         []*pb.Member
	}{{false, []*pb.Member{one}}, {true, []*pb.Member{one, three}}} {
		got, err := cl.MemberList(t.Context(), &pb.MemberListRequest{Linearizable: c.linearizable})
		if err != nil ||
			!proto.Equal(&pb.MemberListResponse{Members: got.Members}, &pb.MemberListResponse{Members: c.want}) {
			t.Errorf("linearizable %v: got %v, %v; want %v", c.linearizable, got, err, c.want)
		}
	}
}

// TestMemberListKeepsClientsOnTheirKeyspace: clients with auto-sync replace their endpoints by the list, and the main
// port serves `default`.
func TestMemberListKeepsClientsOnTheirKeyspace(t *testing.T) {
	n, l := newFakeNode(), listen(t)
	for i, address := range []string{"h1:1", "[::1]:1", "h1:2"} {
		n.records = append(n.records, &metapb.NodeRecord{
			NodeId:  uint64(i + 1),
			Address: address,
			State:   metapb.NodeState_NODE_STATE_ACTIVE,
		})
	}
	port := l.Addr().(*net.TCPAddr).Port
	conn := connect(t, newServer(t, n, Config{KeyspaceByPort: map[int]string{port: "shards"}}), l)
	resp, err := pb.NewClusterClient(conn).MemberList(t.Context(), &pb.MemberListRequest{})
	var got [][]string
	for _, m := range resp.GetMembers() {
		got = append(got, m.ClientURLs)
	}
	if want := fmt.Sprintf("[[http://h1:%d] [http://[::1]:%[1]d] []]", port); err != nil || fmt.Sprint(got) != want {
		t.Errorf("got client URLs %v, %v; want %s", got, err, want)
	}
}
