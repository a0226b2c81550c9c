package node

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/sysrecords"
)

// The only replica of the range is down during the drop, and elects itself when it returns.
func TestDroppedRangeDoesNotReturn(t *testing.T) {
	c, ctx := newTestCluster(t, 3, Config{}), t.Context()
	c.startAll()
	c.awaitVoters()
	keyspaces := c.nodes[0].member.Load().ranges.Keyspaces()
	c.eventually("the keyspace", func() error {
		_, err := keyspaces.Create(ctx, &clusterpb.CreateKeyspaceRequest{
			Name:      "jobs",
			Placement: &metapb.PlacementPolicy{Replicas: 1},
		})
		if status.Code(err) == codes.AlreadyExists { // created by an earlier attempt with an ambiguous result
			return nil
		}
		return err
	})
	var d *metapb.RangeDescriptor
	c.eventually("the range to have one replica", func() error {
		ranges, err := keyspaces.Ranges(ctx, "jobs")
		if err != nil || len(ranges) != 1 || len(ranges[0].Descriptor_.Replicas) != 1 {
			return fmt.Errorf("got %v, %v", ranges, err)
		}
		d = ranges[0].Descriptor_
		return nil
	})
	holder := slices.IndexFunc(c.nodes, func(n *Node) bool { return uint64(n.disk.Node()) == d.Replicas[0].NodeId })
	c.stop(holder)
	other := c.nodes[(holder+1)%3].member.Load()
	c.eventually("the drop", func() error {
		_, err := other.ranges.Keyspaces().Drop(ctx, "jobs")
		if _, gone := errors.AsType[*base.NoKeyspace](err); gone {
			return nil
		}
		return err
	})
	tombstones := func(want int) func() error {
		return func() error {
			got, err := sysrecords.Tombstones(ctx, other.router)
			if err == nil && len(got) != want {
				err = fmt.Errorf("got %d, want %d", len(got), want)
			}
			return err
		}
	}
	c.eventually("the tombstone", tombstones(1))

	c.start(holder)
	c.awaitReady(holder)
	start, end := route.IndexSpan(base.KeyspaceID(d.KeyspaceId), nil)
	c.eventually("the range to be deleted", func() error {
		for _, n := range c.nodes {
			if n.member.Load().store.Has(base.RangeID(d.RangeId)) {
				return fmt.Errorf("%s has a replica", n.disk.Node())
			}
		}
		resp, err := other.router.Range(ctx, base.KeyspaceMeta, &pb.RangeRequest{Key: start, RangeEnd: end})
		if err == nil && resp.Count > 0 {
			err = fmt.Errorf("the index has %d entries", resp.Count)
		}
		return err
	})
	c.eventually("the tombstone to be deleted", tombstones(0))
}
