package server

import (
	"context"
	"errors"
	"io"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/etcdapi"
	"github.com/cairndb/cairn/node/router"
)

func TestHashKV(t *testing.T) {
	cl := pb.NewMaintenanceClient(serveFake(t, newFakeNode()))
	for ks, ctx := range map[base.KeyspaceID]context.Context{
		base.KeyspaceDefault: t.Context(),
		shards:               inShards(t.Context()),
	} {
		got, err := cl.HashKV(ctx, &pb.HashKVRequest{Revision: 7})
		want := &pb.HashKVResponse{Header: wantHeader, Hash: uint32(ks), HashRevision: 7, CompactRevision: 3}
		if err != nil || !proto.Equal(got, want) {
			t.Errorf("%s: got %v, %v; want %v", ks, got, err, want)
		}
	}
}

func TestDefragment(t *testing.T) {
	n := newFakeNode()
	cl := pb.NewMaintenanceClient(serveFake(t, n))
	for _, ctx := range []context.Context{t.Context(), inShards(t.Context())} {
		if resp, err := cl.Defragment(ctx, &pb.DefragmentRequest{}); err != nil || resp.Header.GetMemberId() != 1 {
			t.Errorf("Defragment: got %v, %v; want a response of member 1", resp, err)
		}
	}
	if want := []base.KeyspaceID{base.KeyspaceDefault, shards}; !slices.Equal(n.defragmented, want) {
		t.Errorf("defragmented %v, want %v", n.defragmented, want)
	}
}

// TestUnboundedRequests: the server's time-out does not apply to requests that take time in proportion to the data.
func TestUnboundedRequests(t *testing.T) {
	conn := connect(t, newServer(t, newFakeNode(), Config{RequestTimeout: time.Nanosecond}), listen(t))
	if _, err := pb.NewMaintenanceClient(conn).Defragment(t.Context(), &pb.DefragmentRequest{}); err != nil {
		t.Errorf("Defragment with a server time-out of 1ns: got %v, want no error", err)
	}
	for method, want := range map[string]bool{
		pb.Maintenance_HashKV_FullMethodName:     true,
		pb.Maintenance_Defragment_FullMethodName: true,
		pb.Maintenance_Status_FullMethodName:     false,
		pb.KV_Put_FullMethodName:                 false,
	} {
		if got := hasNoServerTimeout(method); got != want {
			t.Errorf("unbounded(%s) = %v, want %v", method, got, want)
		}
	}
}

func TestMoveLeader(t *testing.T) {
	l1, l2 := listen(t), listen(t)
	members := []*metapb.NodeRecord{
		{NodeId: 1, Address: l1.Addr().String()},
		{NodeId: 2, Address: l2.Addr().String()},
		{NodeId: 3, Address: "h3:1"},
	}
	d := descriptor(5, 11, 12, 13)
	d.Replicas[0].Role = metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	leader, follower := newOpsNode(t, 2, 2, members), newOpsNode(t, 1, 2, members)
	leader.location, follower.location = router.Location{
		Range:  d,
		Local:  true,
		Leader: 2,
	}, router.Location{Range: d, Local: true, Leader: 2}
	onFollower := pb.NewMaintenanceClient(connect(t, newServer(t, follower.fakeNode, Config{}), l1))
	onLeader := pb.NewMaintenanceClient(connect(t, newServer(t, leader.fakeNode, Config{}), l2))
	for _, c := range []struct {
		name string
		on   pb.MaintenanceClient
		ctx  context.Context
		to   uint64
		want error
	}{
		{"sent to a follower", onFollower, t.Context(), 3, rpctypes.ErrGRPCNotLeader},
		{"to a learner", onLeader, t.Context(), 1, rpctypes.ErrGRPCBadLeaderTransferee},
		{"to an unknown node", onLeader, t.Context(), 99, rpctypes.ErrGRPCBadLeaderTransferee},
		{"of a sharded keyspace", onLeader, inShards(t.Context()), 3, status.Error(codes.FailedPrecondition,
			"etcdserver: the keyspace is sharded, and each of its ranges has its own leader: use cairn range transfer")},
	} {
		if _, err := c.on.MoveLeader(c.ctx, &pb.MoveLeaderRequest{TargetID: c.to}); !sameStatus(err, c.want) {
			t.Errorf("MoveLeader %s: got %v, want %v", c.name, err, c.want)
		}
	}
	if len(leader.transfers)+len(follower.transfers) > 0 {
		t.Errorf("refused requests transferred the leadership to %v and %v, want no transfer",
			leader.transfers, follower.transfers)
	}
	if _, err := onLeader.MoveLeader(t.Context(), &pb.MoveLeaderRequest{TargetID: 2}); err != nil ||
		len(leader.transfers) != 0 {
		t.Errorf("MoveLeader to the leader: got %v, transfers to %v; want no error and no transfer",
			err, leader.transfers)
	}
	resp, err := onLeader.MoveLeader(t.Context(), &pb.MoveLeaderRequest{TargetID: 3})
	if want := []base.NodeID{3}; err != nil || resp.Header.GetMemberId() != 2 || !slices.Equal(leader.transfers, want) {
		t.Errorf("MoveLeader to n3: got %v, %v, transfers to %v; want a response of member 2 and a transfer to %v",
			resp, err, leader.transfers, want)
	}
}

func TestMaintenanceStatusOfKeyspace(t *testing.T) {
	n := newFakeNode()
	d := descriptor(5, 11, 12)
	d.RangeId, d.KeyspaceId = 77, uint64(shards)
	n.location = router.Location{Range: d, Local: true, Leader: 2}
	n.replicas = append(replicasOn(1),
		&clusterpb.ReplicaStatus{
			Descriptor_:   d,
			ReplicaId:     11,
			LeaderReplica: 12,
			Term:          9,
			Commit:        4,
			Applied:       4,
			Revision:      70,
		})
	cl := pb.NewMaintenanceClient(serveFake(t, n))
	if got, err := cl.Status(inShards(t.Context()), &pb.StatusRequest{}); err != nil || got.Leader != 2 ||
		got.RaftTerm != 9 || got.RaftIndex != 4 || got.Header.Revision != 70 {
		t.Errorf("shards: got %v, %v; want leader 2 at term 9, index 4, revision 70", got, err)
	}
	if got, err := cl.Status(t.Context(), &pb.StatusRequest{}); err != nil || got.Leader != 1 || got.RaftTerm != 5 {
		t.Errorf("default: got %v, %v; want leader 1 at term 5", got, err)
	}
}

// TestNoSpaceAlarm: the alarm forbids writes that may add data, with etcd's error, and no others.
func TestNoSpaceAlarm(t *testing.T) {
	n := newFakeNode()
	n.alarms, n.quota = []*pb.AlarmMember{{MemberID: 2, Alarm: pb.AlarmType_NOSPACE}}, 4096
	conn := serveFake(t, n)
	cl, kv := pb.NewMaintenanceClient(conn), pb.NewKVClient(conn)
	if resp, err := cl.Alarm(t.Context(), &pb.AlarmRequest{}); err != nil ||
		len(resp.Alarms) != 1 || resp.Header.GetMemberId() != 1 {
		t.Errorf("Alarm: got %v, %v; want one alarm, from member 1", resp, err)
	}
	if st, err := cl.Status(t.Context(), &pb.StatusRequest{}); err != nil || len(st.Errors) != 2 ||
		st.DbSizeQuota != 4096 || st.Errors[0] != n.alarms[0].String() {
		t.Errorf("Status: got %v, %v; want a quota of 4096, and the alarm as the first of 2 errors", st, err)
	}
	put, del := putOp("k"), deleteOp("k")
	nested := &pb.RequestOp{
		Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Failure: []*pb.RequestOp{put}}},
	}
	_, errPut := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
	_, errTxn := kv.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{del}, Failure: []*pb.RequestOp{put}})
	_, errNested := kv.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{nested}})
	for what, err := range map[string]error{
		"Put":                   errPut,
		"Txn with a put":        errTxn,
		"Txn with a nested put": errNested,
	} {
		if !sameStatus(err, rpctypes.ErrGRPCNoSpace) {
			t.Errorf("%s: got %v, want %v", what, err, rpctypes.ErrGRPCNoSpace)
		}
	}
	if len(n.commands) != 0 {
		t.Errorf("wrote %d commands, want none", len(n.commands))
	}
	n.response = &pb.TxnResponse{}
	if _, err := kv.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{del}}); err != nil {
		t.Errorf("Txn that only deletes: got %v, want no error", err)
	}
	n.response = &pb.DeleteRangeResponse{}
	if _, err := kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("k")}); err != nil {
		t.Errorf("DeleteRange: got %v, want no error", err)
	}
	if _, err := kv.Compact(t.Context(), &pb.CompactionRequest{Revision: 3}); err != nil {
		t.Errorf("Compact: got %v, want no error", err)
	}
}

// TestSnapshotMessages: only the first message has a header, and only the last has no remaining bytes.
func TestSnapshotMessages(t *testing.T) {
	n := newFakeNode()
	n.snapshotMiB = 5
	cl := pb.NewMaintenanceClient(serveFake(t, n))
	stream, err := cl.Snapshot(t.Context(), &pb.SnapshotRequest{})
	if err != nil {
		t.Fatal(err)
	}
	size, remaining := 0, uint64(1)
	for {
		resp, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		if remaining == 0 || (size == 0) != (resp.Header != nil) || resp.Version != etcdapi.EtcdVersion {
			t.Fatalf("message after %d bytes, with %d remaining: got header %v and version %q",
				size, remaining, resp.Header, resp.Version)
		}
		size, remaining = size+len(resp.Blob), resp.RemainingBytes
	}
	if size != 5<<20 || remaining != 0 {
		t.Errorf("received %d bytes with %d remaining, want %d and 0", size, remaining, 5<<20)
	}
	n.err = &base.Corruption{Where: "here", Cause: io.EOF}
	if stream, err = cl.Snapshot(t.Context(), &pb.SnapshotRequest{}); err != nil {
		t.Fatal(err)
	}
	for err == nil {
		_, err = stream.Recv()
	}
	if status.Code(err) != codes.DataLoss {
		t.Errorf("snapshot of a corrupt store: got %v, want DataLoss", err)
	}
}
