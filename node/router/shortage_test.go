package router

import (
	"testing"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

func TestRangeLacksSpaceIfItsQuorumNeedsShortNode(t *testing.T) {
	// One letter for each replica: a voter that is healthy, short or down, or a learner.
	for replicas, want := range map[string]bool{
		"h": false, "s": true, "hs": true, "hhs": false, "hss": true, "hsd": true, "hdd": false,
		"hhhss": false, "hhssd": true, "hssll": true,
	} {
		d := &metapb.RangeDescriptor{KeyspaceId: uint64(base.KeyspaceDefault)}
		for i, letter := range replicas {
			role := metapb.ReplicaRole_REPLICA_ROLE_VOTER
			if letter == 'l' {
				role = metapb.ReplicaRole_REPLICA_ROLE_LEARNER
			}
			d.Replicas = append(d.Replicas, &metapb.Replica{NodeId: uint64(i), Role: role})
		}
		stateOf := func(n base.NodeID) (short, down bool) { return replicas[n] == 's', replicas[n] == 'd' }
		if got := quorumNeeds(d, stateOf); got != want {
			t.Errorf("%s: got %t, want %t", replicas, got, want)
		}
		d.KeyspaceId = uint64(base.KeyspaceSys)
		if quorumNeeds(d, stateOf) {
			t.Errorf("%s: sys refuses writes", replicas)
		}
	}
}

func TestShortageAdmitsCompactionOfKubernetes(t *testing.T) {
	type ops = []*pb.RequestOp
	const key = "compact_rev_key"
	put := func(key string, bytes int) *pb.RequestOp {
		req := &pb.PutRequest{Key: []byte(key), Value: make([]byte, bytes)}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: req}}
	}
	get := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(key)}}}
	encode := func(m proto.Message) []byte {
		data, err := proto.Marshal(m)
		if err != nil {
			t.Fatal(err)
		}
		return data
	}
	for name, c := range map[string]struct {
		success, failure ops
		wantRefused      bool
	}{
		"kube-apiserver":      {ops{put(key, 16)}, ops{get}, false},
		"large value":         {ops{put(key, 1000)}, ops{get}, true},
		"other key":           {ops{put("k", 1)}, ops{get}, true},
		"second put":          {ops{put(key, 1), put("k", 1)}, nil, true},
		"put in other branch": {ops{put(key, 1)}, ops{put("k", 1)}, true},
	} {
		txn := encode(&pb.TxnRequest{Success: c.success, Failure: c.failure})
		if got := addsData(encode(&kvpb.Command{Body: &kvpb.Command_Txn{Txn: txn}})); got != c.wantRefused {
			t.Errorf("%s: got refused=%t, want %t", name, got, c.wantRefused)
		}
	}
}
