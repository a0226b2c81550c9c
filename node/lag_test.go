package node

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
)

// startForLag returns a cluster, and its nodes. The first of them leads the keyspace `default`.
func startForLag(t *testing.T) (c *testCluster, nodes []int) {
	c = newTestCluster(t, 3, Config{UnsafeTesting: true})
	c.startAll()
	c.eventually("balancing to be off", func() error {
		policy := &metapb.PolicyRecord{Cluster: &metapb.ClusterPolicy{NoBalance: true}}
		_, _, err := c.nodes[0].member.Load().ops.SetPolicy(t.Context(), &clusterpb.SetPolicyRequest{Policy: policy})
		return err
	})
	c.awaitVoters()
	t.Cleanup(c.resumeCompactions)
	c.eventually("a leader", func() error {
		for i, n := range c.nodes {
			if n.member.Load().router.CheckLeads(base.RangeDefault) == nil {
				nodes = []int{i, (i + 1) % 3, (i + 2) % 3}
				return nil
			}
		}
		return errors.New("none")
	})
	return c, nodes
}

// makeLag stops the compactions of nodes, and fills level 0 of their stores until they near a stall. Each flush
// stands for a memtable full of small writes.
func (c *testCluster) makeLag(nodes ...int) {
	c.t.Helper()
	for _, i := range nodes {
		c.nodes[i].faults.disk.Set(engine.DiskState{StallCompactions: true})
		for e := c.nodes[i].engine; !e.NearsStall(); {
			b := e.NewBatch()
			check(c.t, errors.Join(b.Delete([]byte{1, 0}), b.CommitNoSync(), b.Close(), e.Flush()))
		}
	}
}

func (c *testCluster) resumeCompactions() {
	for _, n := range c.nodes {
		n.faults.disk.Set(engine.DiskState{})
	}
}

// awaitPutResult waits until a small put through a node has the given result within its deadline.
func (c *testCluster) awaitPutResult(node int, want error) {
	c.t.Helper()
	conn := c.dial(node, insecure.NewCredentials())
	c.eventually(fmt.Sprintf("the result %v of a put", want), func() error {
		ctx, cancel := context.WithTimeout(c.t.Context(), time.Second)
		defer cancel()
		if _, err := put(ctx, conn); !errors.Is(err, want) {
			return fmt.Errorf("got %v", err)
		}
		return nil
	})
}

func TestOnlyPutsWaitWhileStoresOfQuorumLag(t *testing.T) {
	t.Parallel()
	c, nodes := startForLag(t)
	conn := c.dial(nodes[1], insecure.NewCredentials())
	kv, leases := pb.NewKVClient(conn), pb.NewLeaseClient(conn)
	id := retry(c, leases.LeaseGrant, &pb.LeaseGrantRequest{TTL: 600}).ID
	c.makeLag(nodes[1])
	c.awaitPutResult(nodes[0], nil)

	c.makeLag(nodes[2])
	for _, node := range nodes {
		c.awaitPutResult(node, rpctypes.ErrGRPCRequestTooManyRequests)
	}
	retry(c, kv.Range, &pb.RangeRequest{Key: []byte("k")})
	retry(c, kv.DeleteRange, &pb.DeleteRangeRequest{Key: []byte("k")})
	retry(c, clusterpb.NewClusterClient(conn).CreateKeyspace, &clusterpb.CreateKeyspaceRequest{Name: "other"})
	keepAlive, err := leases.LeaseKeepAlive(t.Context())
	check(t, err)
	check(t, keepAlive.Send(&pb.LeaseKeepAliveRequest{ID: id}))
	if kept, err := keepAlive.Recv(); kept.GetTTL() != 600 {
		t.Errorf("got %v, %v for a keep-alive, want the whole TTL", kept, err)
	}

	c.resumeCompactions()
	c.awaitPutResult(nodes[1], nil)
}

// A leader whose compactions never catch up must not refuse writes for good, while the other nodes could serve them.
func TestLeaderHoldsPutsBackForItsOwnStoreOnlyAtFirst(t *testing.T) {
	t.Parallel()
	c, nodes := startForLag(t)
	c.makeLag(nodes[0])
	c.awaitPutResult(nodes[1], rpctypes.ErrGRPCRequestTooManyRequests)
	c.awaitPutResult(nodes[1], nil)
	check(t, c.nodes[nodes[0]].member.Load().router.CheckLeads(base.RangeDefault))
}
