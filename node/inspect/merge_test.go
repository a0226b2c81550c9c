package inspect

import (
	"errors"
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/membership"
)

// threeAnswers returns the status of three nodes with replicas of one range: replica 11 leads at term 5, and n3 is one
// term behind.
func threeAnswers() []Answer {
	d := descriptor(2, 11, 12, 13)
	status := func(node uint64, r *clusterpb.ReplicaStatus) Answer {
		r.ReplicaId = node + 10
		if r.Descriptor_ == nil {
			r.Descriptor_ = d
		}
		return Answer{Record: &metapb.NodeRecord{NodeId: node, Address: fmt.Sprintf("h%d:1", node)},
			Status: &clusterpb.NodeStatusResponse{Replicas: []*clusterpb.ReplicaStatus{r}}}
	}
	return []Answer{
		status(1, &clusterpb.ReplicaStatus{
			Term:          5,
			Leader:        true,
			LeaderReplica: 11,
			Applied:       98,
			LastIndex:     100,
			Rate:          250,
			Progress:      []*clusterpb.Progress{{ReplicaId: 12, Match: 99}, {ReplicaId: 13, Match: 40}},
		}),
		status(2, &clusterpb.ReplicaStatus{Term: 5, LeaderReplica: 11, Applied: 97}),
		status(3, &clusterpb.ReplicaStatus{
			Term:          4,
			Leader:        true,
			LeaderReplica: 13,
			Applied:       40,
			Rate:          700,
			Descriptor_:   descriptor(1, 13),
		}),
	}
}

func TestMergeUsesNewestReports(t *testing.T) {
	got := merge(0xc1, threeAnswers()).Ranges
	voter := metapb.ReplicaRole_REPLICA_ROLE_VOTER
	want := &clusterpb.RangeEntry{
		Descriptor_:   descriptor(2, 11, 12, 13),
		Keyspace:      "default",
		LeaderNode:    1,
		LeaderReplica: 11,
		Term:          5,
		Rate:          250,
		Replicas: []*clusterpb.ReplicaEntry{
			{Node: 1, Replica: 11, Role: voter, Match: 100, Applied: 98, Reachable: true},
			{Node: 2, Replica: 12, Role: voter, Match: 99, Applied: 97, Reachable: true},
			{Node: 3, Replica: 13, Role: voter, Match: 40, Applied: 40, Reachable: true},
		},
	}
	if len(got) != 1 || !proto.Equal(got[0], want) {
		t.Errorf("got  %v\nwant %v", got, want)
	}
}

func TestMergeWithUnreachableLeader(t *testing.T) {
	answers := threeAnswers()
	answers[0] = Answer{Record: answers[0].Record, Err: errors.New("connection refused")}
	resp := merge(0xc1, answers)
	if n := resp.Nodes[0]; n.Reachable || n.Error != "connection refused" {
		t.Errorf("n1: got %v, want it unreachable with the error", n)
	}
	r := resp.Ranges[0]
	if r.LeaderNode != 1 || r.Term != 5 {
		t.Errorf("leader known to the others: got n%d at term %d, want n1 at 5", r.LeaderNode, r.Term)
	}
	if p := r.Replicas[0]; p.Reachable || p.Applied != 0 || p.Match != 0 {
		t.Errorf("replica of n1: got %v, want it unreachable, without indexes", p)
	}
}

func TestMergeWithoutLeader(t *testing.T) {
	answers := threeAnswers()[1:2]
	answers[0].Status.Replicas[0].LeaderReplica = 0
	if r := merge(0xc1, answers).Ranges[0]; r.LeaderNode != 0 || r.Term != 5 {
		t.Errorf("got leader n%d at term %d, want n0 at 5", r.LeaderNode, r.Term)
	}
}

// TestMergeIgnoresUninitializedReplicas: a replica without a snapshot does not know its range.
func TestMergeIgnoresUninitializedReplicas(t *testing.T) {
	answers := threeAnswers()
	want := len(merge(0xc1, answers).Ranges)
	for i := range answers {
		if s := answers[i].Status; s != nil {
			s.Replicas = append(s.Replicas, &clusterpb.ReplicaStatus{ReplicaId: 9},
				&clusterpb.ReplicaStatus{ReplicaId: 10})
		}
	}
	if got := len(merge(0xc1, answers).Ranges); got != want {
		t.Errorf("got %d ranges, want %d", got, want)
	}
}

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

func TestMergeMarksUnresponsiveNode(t *testing.T) {
	for err, want := range map[error]bool{membership.ErrUnresponsive: true, errors.New("refused"): false} {
		if got := merge(0xc1, []Answer{{Err: err}}).Nodes[0].Unresponsive; got != want {
			t.Errorf("%v: got unresponsive: %t, want %t", err, got, want)
		}
	}
}
