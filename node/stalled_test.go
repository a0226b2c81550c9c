package node

import (
	"context"
	"errors"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/raftgroup"
)

// A node with a stalled disk still answers pings, so a gateway without a replica does not find it silent.
func TestReadsAvoidReplicaWithStalledDisk(t *testing.T) {
	c := newTestCluster(t, 4, Config{UnsafeTesting: true})
	c.startAll()
	c.eventually("balancing to be off", func() error {
		policy := &metapb.PolicyRecord{Cluster: &metapb.ClusterPolicy{NoBalance: true}}
		_, _, err := c.nodes[0].member.Load().ops.SetPolicy(t.Context(), &clusterpb.SetPolicyRequest{Policy: policy})
		return err
	})
	body, err := proto.Marshal(&pb.PutRequest{Key: []byte("k")})
	check(t, err)
	put := func(n *Node) error {
		ctx, cancel := context.WithTimeout(t.Context(), base.RequestTimeout/4)
		defer cancel()
		cmd := &kvpb.Command{Body: &kvpb.Command_Put{Put: body}}
		_, err := n.member.Load().router.Write(ctx, base.KeyspaceDefault, []byte("k"), cmd)
		return err
	}
	var leader, follower, gateway *Node
	c.eventually("a leader that the node without a replica knows", func() error {
		leader, follower, gateway = c.roles(base.RangeDefault)
		if leader == nil || follower == nil || gateway == nil {
			return errors.New("the range does not have three voters and a leader")
		}
		return put(gateway)
	})

	stall := func(on bool) {
		_, err := leader.faults.SetFaults(t.Context(), &nodepb.SetFaultsRequest{Disk: &nodepb.Disk{StallSyncs: on}})
		check(t, err)
	}
	stall(true)
	defer stall(false)
	c.eventually("another leader", func() error { return put(follower) })
	for name, n := range map[string]*Node{"the gateway": gateway, "the stalled node": leader} {
		c.eventually("a read through "+name, func() error {
			ctx, cancel := context.WithTimeout(t.Context(), base.RequestTimeout)
			defer cancel()
			_, err := n.member.Load().router.Range(ctx, base.KeyspaceDefault, &pb.RangeRequest{Key: []byte("k")})
			return err
		})
	}
}

// roles returns the leader of a range if it has three voters and no other replicas, a follower, and a node without a
// replica. Each may be nil.
func (c *testCluster) roles(id base.RangeID) (leader, follower, outsider *Node) {
	other := func(r *metapb.Replica) bool { return r.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER }
	for _, n := range c.nodes {
		st, ok := n.member.Load().store.State(id)
		switch replicas := st.Descriptor.GetReplicas(); {
		case !ok:
			outsider = n
		case st.Role == raftgroup.Leader && len(replicas) == 3 && !slices.ContainsFunc(replicas, other):
			leader = n
		case st.Role == raftgroup.Follower:
			follower = n
		}
	}
	return leader, follower, outsider
}
