package client

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/shard"
)

// Any node can execute the administrative calls below. They take several steps. If the response is lost or the node
// fails halfway, the result is Ambiguous; a repeated call then continues where the first one stopped.

// KeyspaceInfo describes a keyspace or a shard group.
type KeyspaceInfo struct {
	Name string
	ID   uint64 // changes if the keyspace is dropped and created again under the same name
}

// ShardGroupOptions configures a new shard group. Only Shards is required. For placement constraints, use cairn
// shard-group create or cairn policy set.
type ShardGroupOptions struct {
	Shards   uint32 // fixed in a modulo group; otherwise the initial number, which is 1 for shard.ByKey
	Replicas uint32 // copies of each shard; 0: the cluster's default, or one more than Witnesses
	// Witnesses is the number of voters without data that each shard has in addition to its copies. A write then needs
	// all copies that are in sync, instead of a majority.
	Witnesses uint32
	// MinCopies makes the writes of a group with witnesses wait while fewer copies are in sync. 0 means 1.
	MinCopies uint32
	// Observers is the number of additional copies that never acknowledge a write, and never lead.
	Observers uint32
	// Async lets a leader acknowledge writes alone, so a failover may lose the latest ones.
	Async bool
	// DatabaseElects is for a database that elects its own leaders. See package shard.
	DatabaseElects bool
	// Partition is the way in which keys are assigned to shards. Unless it is shard.Modulo, shards can split and merge,
	// and the storage must be a shard.Splitter.
	Partition shard.Partition
}

// CreateKeyspace creates a keyspace, and returns when it is usable. If single is set, the keyspace never splits into
// several ranges, and its revisions count 1, 2, 3, … as in etcd.
func (c *Client) CreateKeyspace(ctx context.Context, name string, single bool) (KeyspaceInfo, error) {
	return c.create(ctx, &clusterpb.CreateKeyspaceRequest{Name: name, Single: single})
}

// CreateShardGroup creates the shards of a database, and returns when they exist. If the group exists, the error has
// the gRPC code AlreadyExists.
//
// Each shard starts with all its copies, so the cluster needs one node with storage for the group per copy, and a
// majority of these nodes must be running. If there are too few such nodes, the call waits for any that are just
// joining, and otherwise fails. For a database on a single node, set Replicas to 1.
func (c *Client) CreateShardGroup(ctx context.Context, name string, o ShardGroupOptions) (KeyspaceInfo, error) {
	req := &clusterpb.CreateKeyspaceRequest{Name: name, ShardGroup: &metapb.ShardGroup{Shards: o.Shards}}
	if o.Replicas == 0 && o.Witnesses > 0 {
		o.Replicas = o.Witnesses + 1
	}
	if o.Replicas > 0 || o.MinCopies > 0 || o.Observers > 0 {
		req.Placement = &metapb.PlacementPolicy{
			Replicas:  o.Replicas,
			Witnesses: o.Witnesses,
			MinCopies: o.MinCopies,
			Observers: o.Observers,
		}
	}
	if o.Async {
		req.ShardGroup.Acks = metapb.ShardAcks_SHARD_ACKS_ASYNC
	}
	if o.DatabaseElects {
		req.ShardGroup.Election = metapb.ShardElection_SHARD_ELECTION_DATABASE
	}
	req.ShardGroup.Partition = metapb.ShardPartition(o.Partition)
	return c.create(ctx, req)
}

func (c *Client) create(ctx context.Context, req *clusterpb.CreateKeyspaceRequest) (KeyspaceInfo, error) {
	var resp *clusterpb.CreateKeyspaceResponse
	invoke := func(ctx context.Context, s clusterpb.ClusterClient, opts ...grpc.CallOption) (err error) {
		resp, err = s.CreateKeyspace(ctx, req, opts...)
		return err
	}
	err := c.callAnyNode(ctx, writes, invoke)
	return KeyspaceInfo{Name: resp.GetKeyspace().GetName(), ID: resp.GetKeyspace().GetKeyspaceId()}, err
}

// DropKeyspace deletes a keyspace with all its data, and returns the number of its ranges.
func (c *Client) DropKeyspace(ctx context.Context, name string) (ranges uint64, err error) {
	return c.DropShardGroup(ctx, name, false /* force */)
}

// DropShardGroup deletes a shard group with all its data, and returns the number of its shards. Without force, it
// refuses a group that has recently served clients.
func (c *Client) DropShardGroup(ctx context.Context, name string, force bool) (shards uint64, err error) {
	var resp *clusterpb.DropKeyspaceResponse
	invoke := func(ctx context.Context, s clusterpb.ClusterClient, opts ...grpc.CallOption) (err error) {
		resp, err = s.DropKeyspace(ctx, &clusterpb.DropKeyspaceRequest{Name: name, Force: force}, opts...)
		return err
	}
	err = c.callAnyNode(ctx, writes, invoke)
	return resp.GetRanges(), err
}

// SplitRange splits the range that contains key. The right part starts at key.
func (c *Client) SplitRange(ctx context.Context, keyspace, key string) (left, right Span, err error) {
	var resp *clusterpb.SplitRangeResponse
	invoke := func(ctx context.Context, s clusterpb.ClusterClient, opts ...grpc.CallOption) (err error) {
		resp, err = s.SplitRange(ctx, &clusterpb.SplitRangeRequest{Keyspace: keyspace, Key: []byte(key)}, opts...)
		return err
	}
	err = c.callAnyNode(ctx, writes, invoke)
	return spanOf(resp.GetLeft()), spanOf(resp.GetRight()), err
}

// MergeRange merges the range that contains key with its right neighbour.
func (c *Client) MergeRange(ctx context.Context, keyspace, key string) (merged Span, err error) {
	var resp *clusterpb.MergeRangeResponse
	invoke := func(ctx context.Context, s clusterpb.ClusterClient, opts ...grpc.CallOption) (err error) {
		resp, err = s.MergeRange(ctx, &clusterpb.MergeRangeRequest{Keyspace: keyspace, Key: []byte(key)}, opts...)
		return err
	}
	err = c.callAnyNode(ctx, writes, invoke)
	return spanOf(resp.GetMerged()), err
}

func spanOf(d *metapb.RangeDescriptor) Span {
	return Span{Start: string(d.GetStart()), End: string(d.GetEnd())}
}

// callAnyNode calls f for any reachable node, with retries.
func (c *Client) callAnyNode(
	ctx context.Context, e effect, f func(context.Context, clusterpb.ClusterClient, ...grpc.CallOption) error,
) error {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	return c.retry(ctx, func(t *retryState) error {
		n, err := c.pickConn(ctx, location{}, t.lastAddr)
		if err != nil {
			return err
		}
		defer c.conns.release(n)
		t.lastAddr = n.addr
		var from peer.Peer
		err = f(metadata.AppendToOutgoingContext(ctx, base.RouteHeader, location{}.hint()),
			clusterpb.NewClusterClient(n.grpcConn), grpc.Peer(&from), dial.NoReplay)
		if err == nil {
			return nil
		}
		return outcome(err, from.Addr != nil, e)
	})
}
