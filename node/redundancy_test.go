package node

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
)

// checkSurvivesDiskLoss fails the test if one node alone can commit a write to the range.
func checkSurvivesDiskLoss(t *testing.T, d *metapb.RangeDescriptor) {
	t.Helper()
	for _, r := range d.Replicas {
		if desc.HasQuorum(d, func(n base.NodeID) bool { return uint64(n) == r.NodeId }) {
			t.Errorf("%s: got a range that acknowledges writes on one disk, want two", desc.Format(d))
		}
	}
}

func TestNewClusterServesOnlyWithSecondVoter(t *testing.T) {
	c := newTestCluster(t, 3, Config{})
	for i := range c.nodes {
		c.start(i)
	}
	var first *Node
	select {
	case <-c.nodes[0].Ready():
		first = c.nodes[0]
	case <-c.nodes[1].Ready():
		first = c.nodes[1]
	case <-c.nodes[2].Ready():
		first = c.nodes[2]
	case <-time.After(time.Minute):
		t.Fatal("no node is ready after a minute")
	}
	m := first.member.Load()
	for ks := base.KeyspaceRoot; ks <= base.KeyspaceDefault; ks++ {
		d, err := m.router.Descriptor(t.Context(), ks, nil)
		check(t, err)
		checkSurvivesDiskLoss(t, d)
	}
}

func TestKeyspaceIsCreatedWithAllReplicasWhileOneNodeFails(t *testing.T) {
	c := newTestCluster(t, 3, Config{UnsafeTesting: true})
	c.startAll()
	c.awaitVoters()
	keyspaces := c.nodes[0].member.Load().ranges.Keyspaces()
	create := func(name string) {
		t.Helper()
		c.eventually("keyspace "+name, func() error {
			ctx, cancel := context.WithTimeout(t.Context(), base.RequestTimeout)
			defer cancel()
			_, err := keyspaces.Create(ctx, &clusterpb.CreateKeyspaceRequest{Name: name})
			if status.Code(err) == codes.AlreadyExists { // created by an earlier attempt with an ambiguous result
				return nil
			}
			return err
		})
	}
	faults := c.nodes[2].faults
	stall := func(on bool) {
		_, err := faults.SetFaults(t.Context(), &nodepb.SetFaultsRequest{Disk: &nodepb.Disk{StallSyncs: on}})
		check(t, err)
	}

	stall(true)
	defer stall(false)
	create("stalled")
	stall(false)
	c.stop(2)
	create("stopped")

	records, err := keyspaces.List(t.Context())
	check(t, err)
	for _, rec := range records {
		if d := rec.First; len(d.Replicas) != 3 {
			t.Errorf("keyspace %s: got %s, want 3 replicas", rec.Name, desc.Format(d))
		}
	}
}
