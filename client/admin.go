package client

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Any node can execute the administrative calls below. They take several steps. If the response is lost or the node fails halfway, the result is
// Ambiguous; a repeated call then continues where the first one stopped.

// CreateKeyspace creates a keyspace, and returns when it is usable. A single keyspace always has one range, with revisions as in etcd.
func (c *Client) CreateKeyspace(ctx context.Context, name string, single bool) (*metapb.KeyspaceRecord, error) {
	var resp *clusterpb.CreateKeyspaceResponse
	err := c.callAnyNode(ctx, writes, func(ctx context.Context, s clusterpb.ClusterClient, opts ...grpc.CallOption) (err error) {
		resp, err = s.CreateKeyspace(ctx, &clusterpb.CreateKeyspaceRequest{Name: name, Single: single}, opts...)
		return err
	})
	return resp.GetKeyspace(), err
}

// DropKeyspace deletes a keyspace with all its data, and returns the number of its ranges.
func (c *Client) DropKeyspace(ctx context.Context, name string) (ranges uint64, err error) {
	return c.DropShardGroup(ctx, name, false)
}

// DropShardGroup deletes a shard group with all its data, and returns the number of its shards. Without force, it refuses a group that has recently served
// clients.
func (c *Client) DropShardGroup(ctx context.Context, name string, force bool) (shards uint64, err error) {
	var resp *clusterpb.DropKeyspaceResponse
	err = c.callAnyNode(ctx, writes, func(ctx context.Context, s clusterpb.ClusterClient, opts ...grpc.CallOption) (err error) {
		resp, err = s.DropKeyspace(ctx, &clusterpb.DropKeyspaceRequest{Name: name, Force: force}, opts...)
		return err
	})
	return resp.GetRanges(), err
}

// ListKeyspaces returns the keyspaces that users created, by name.
func (c *Client) ListKeyspaces(ctx context.Context) ([]*metapb.KeyspaceRecord, error) {
	var resp *clusterpb.ListKeyspacesResponse
	err := c.callAnyNode(ctx, reads, func(ctx context.Context, s clusterpb.ClusterClient, opts ...grpc.CallOption) (err error) {
		resp, err = s.ListKeyspaces(ctx, &clusterpb.ListKeyspacesRequest{}, opts...)
		return err
	})
	return resp.GetKeyspaces(), err
}

// ListRanges returns the ranges of a keyspace from the index, which may be slightly stale. An empty name selects all keyspaces.
func (c *Client) ListRanges(ctx context.Context, keyspace string) ([]*clusterpb.IndexedRange, error) {
	var resp *clusterpb.ListRangesResponse
	err := c.callAnyNode(ctx, reads, func(ctx context.Context, s clusterpb.ClusterClient, opts ...grpc.CallOption) (err error) {
		resp, err = s.ListRanges(ctx, &clusterpb.ListRangesRequest{Keyspace: keyspace}, opts...)
		return err
	})
	return resp.GetRanges(), err
}

// SplitRange splits the range that contains key. The right part starts at key.
func (c *Client) SplitRange(ctx context.Context, keyspace, key string) (left, right *metapb.RangeDescriptor, err error) {
	var resp *clusterpb.SplitRangeResponse
	err = c.callAnyNode(ctx, writes, func(ctx context.Context, s clusterpb.ClusterClient, opts ...grpc.CallOption) (err error) {
		resp, err = s.SplitRange(ctx, &clusterpb.SplitRangeRequest{Keyspace: keyspace, Key: []byte(key)}, opts...)
		return err
	})
	return resp.GetLeft(), resp.GetRight(), err
}

// MergeRange merges the range that contains key with its right neighbour.
func (c *Client) MergeRange(ctx context.Context, keyspace, key string) (merged *metapb.RangeDescriptor, err error) {
	var resp *clusterpb.MergeRangeResponse
	err = c.callAnyNode(ctx, writes, func(ctx context.Context, s clusterpb.ClusterClient, opts ...grpc.CallOption) (err error) {
		resp, err = s.MergeRange(ctx, &clusterpb.MergeRangeRequest{Keyspace: keyspace, Key: []byte(key)}, opts...)
		return err
	})
	return resp.GetMerged(), err
}

// CreateShardGroup creates the shards of a database, and returns when they exist. They get leaders as soon as nodes with storage for the group run. placement
// may be nil. Its Replicas is the number of copies of each shard. The cluster refuses a placement that its present nodes cannot satisfy.
func (c *Client) CreateShardGroup(ctx context.Context, name string, g *metapb.ShardGroup, placement *metapb.PlacementPolicy) (*metapb.KeyspaceRecord, error) {
	var resp *clusterpb.CreateKeyspaceResponse
	err := c.callAnyNode(ctx, writes, func(ctx context.Context, s clusterpb.ClusterClient, opts ...grpc.CallOption) (err error) {
		resp, err = s.CreateKeyspace(ctx, &clusterpb.CreateKeyspaceRequest{Name: name, ShardGroup: g, Placement: placement}, opts...)
		return err
	})
	return resp.GetKeyspace(), err
}

// callAnyNode calls f for any reachable node, with retries.
func (c *Client) callAnyNode(ctx context.Context, e effect, f func(context.Context, clusterpb.ClusterClient, ...grpc.CallOption) error) error {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	return c.retry(ctx, func(t *tries) error {
		n, err := c.pickConn(ctx, location{}, t.last)
		if err != nil {
			return err
		}
		defer c.conns.release(n)
		t.last = n.addr
		var from peer.Peer
		err = f(metadata.AppendToOutgoingContext(ctx, base.RouteHeader, location{}.hint()), clusterpb.NewClusterClient(n.cc), grpc.Peer(&from))
		if err == nil {
			return nil
		}
		return outcome(err, from.Addr != nil, e)
	})
}
