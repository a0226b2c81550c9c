package node

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/sysrecords"
)

// record reads a node's record from `sys`, through node 0.
func (c *testCluster) record(id uint64) (*metapb.NodeRecord, error) {
	ctx, cancel := context.WithTimeout(c.t.Context(), 5*time.Second)
	defer cancel()
	nodes, err := sysrecords.Nodes(ctx, c.nodes[0].member.Load().router)
	for _, r := range nodes {
		if r.NodeId == id {
			return r, nil
		}
	}
	return nil, errors.Join(err, fmt.Errorf("no record of node %d", id))
}

// apply applies events to a node's record.
func (c *testCluster) apply(id uint64, events ...liveness.Event) {
	c.t.Helper()
	for _, e := range events {
		_, err := membership.UpdateRecord(c.t.Context(), c.nodes[0].member.Load().router,
			base.NodeID(id), func(r *metapb.NodeRecord) (*metapb.NodeRecord, error) {
				return liveness.Apply(r, e, "by a test", 1)
			})
		if err != nil {
			c.t.Fatalf("event %v: %v", e, err)
		}
	}
}

// awaitVoters waits until the first ranges have three voters each.
func (c *testCluster) awaitVoters() {
	c.t.Helper()
	c.eventually("three voters of each range", func() error {
		for _, id := range []base.RangeID{base.RangeRoot, base.RangeMeta, base.RangeSys, base.RangeDefault} {
			v := c.nodes[0].member.Load().store.View(id)
			if v == nil {
				return fmt.Errorf("%s has no replica on node 0", id)
			}
			voters := 0
			for _, r := range v.Descriptor.GetReplicas() {
				if r.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER {
					voters++
				}
			}
			if voters != 3 {
				return fmt.Errorf("%s has %d voters", id, voters)
			}
		}
		return nil
	})
}

// TestFailedNodeServesUnderNewEpoch: a node that was declared failed serves again under the raised epoch, whether it
// was down meanwhile or not, and stores the epoch. A removed node never serves again.
func TestFailedNodeServesUnderNewEpoch(t *testing.T) {
	c := newTestCluster(t, 3, Config{})
	c.startAll()
	c.awaitVoters()
	var policy sysrecords.Txn
	policy.PutMessage(sysrecords.PolicyKey(0), &metapb.PolicyRecord{
		Cluster: &metapb.ClusterPolicy{FailedAfterMillis: 1000},
	})
	if _, err := policy.Commit(t.Context(), c.nodes[0].member.Load().router); err != nil {
		t.Fatal(err)
	}
	const failing = 2
	id := c.nodes[failing].disk.Identity().NodeId
	before, err := c.record(id)
	if err != nil || before.State != metapb.NodeState_NODE_STATE_ACTIVE ||
		before.Epoch != 0 || before.Cpus == 0 || before.DiskBytes == 0 {
		t.Fatalf("record after the start: got %v, %v; want active at epoch 0, with CPUs and disk size", before, err)
	}

	c.stop(failing)
	c.eventually("the stopped node to be declared failed", func() error {
		r, err := c.record(id)
		if err == nil && r.State != metapb.NodeState_NODE_STATE_FAILED {
			err = fmt.Errorf("its record is %v", r)
		}
		return err
	})
	c.start(failing)
	c.awaitReady(failing)
	n := c.nodes[failing]
	r, err := c.record(id)
	if err != nil || r.State != metapb.NodeState_NODE_STATE_ACTIVE ||
		r.Epoch != 1 || r.Generation != before.Generation+3 {
		t.Errorf("record after the restart: got %v, %v; want active at epoch 1, generation %d",
			r, err, before.Generation+3)
	}
	if got := n.disk.Identity().Epoch; got != 1 {
		t.Errorf("stored epoch after the restart: got %d, want 1", got)
	}
	if err := n.member.Load().members.CheckServing(); err != nil {
		t.Errorf("CheckServing of a ready node: got %v, want nil", err)
	}

	c.apply(id, liveness.Suspected, liveness.Failed)
	c.eventually("the running node to serve at epoch 2", func() error {
		r, err := c.record(id)
		if err != nil {
			return err
		}
		refused, epoch := n.member.Load().members.CheckServing(), n.disk.Identity().Epoch
		if r.State != metapb.NodeState_NODE_STATE_ACTIVE || epoch != 2 || refused != nil {
			return fmt.Errorf("its record is %v, its stored epoch %d, and CheckServing returns %v", r, epoch, refused)
		}
		return nil
	})

	c.apply(id, liveness.Leave, liveness.Removed)
	select {
	case err := <-n.Fatal():
		const want = "was removed from the cluster (by a test): start with an empty store directory"
		var refused *membership.Refused
		if !errors.As(err, &refused) || !strings.Contains(err.Error(), want) {
			t.Errorf("fatal error of the removed node: got %v, want a Refused that contains %q", err, want)
		}
	case <-time.After(time.Minute):
		t.Fatal("the removed node reported no fatal error within a minute")
	}
	conn, err := membership.Dial(n.cfg.Advertise)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_, err = pb.NewKVClient(conn).Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), Serializable: true})
	if status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "was removed") {
		t.Errorf("Range on the removed node: got %v, want Unavailable with the reason", err)
	}
}
