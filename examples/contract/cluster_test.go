// Package contract_test checks Cairn's side of the contract in package shard: real nodes manage real databases that
// refuse, lie, hang and lose data.
package contract_test

import (
	"context"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/shard"
)

const group = "orders"

// cluster runs a group with a single shard.
type cluster struct {
	t      *testing.T
	ctx    context.Context
	nodes  []*node
	client *client.Client
	open   func(*node) (s shard.Storage, stop func())
}

type node struct {
	id                     uint64
	dir, address, endpoint string
	admin                  clusterpb.ClusterClient
	cairn                  *cairn.Node // nil: stopped
	stopStorage            func()
}

func newCluster(t *testing.T, size int, open func(*node) (shard.Storage, func())) *cluster {
	t.Parallel()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	t.Cleanup(cancel)
	c := &cluster{t: t, ctx: ctx, open: open}
	for range size {
		n := &node{dir: t.TempDir(), address: freeport.Address(t), endpoint: freeport.Address(t)}
		conn, err := grpc.NewClient(n.address, grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithDefaultCallOptions(grpc.WaitForReady(true)))
		c.check(err)
		t.Cleanup(func() { _ = conn.Close() })
		n.admin = clusterpb.NewClusterClient(conn)
		c.nodes = append(c.nodes, n)
	}
	t.Cleanup(func() { c.kill(c.nodes...) })
	c.start(c.nodes...)
	for _, n := range c.nodes {
		id, err := n.admin.Identity(ctx, &clusterpb.IdentityRequest{})
		c.check(err)
		n.id = id.NodeId
	}
	var err error
	c.client, err = client.New(client.Config{Endpoints: c.addresses(), RequestTimeout: time.Minute})
	c.check(err)
	t.Cleanup(func() { _ = c.client.Close() })
	_, err = c.admin().SetPolicy(ctx, &clusterpb.SetPolicyRequest{
		Policy: &metapb.PolicyRecord{Cluster: &metapb.ClusterPolicy{NoBalance: true}},
	})
	c.check(err)
	c.awaitReplicated()
	return c
}

func (c *cluster) check(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *cluster) addresses() (out []string) {
	for _, n := range c.nodes {
		out = append(out, n.address)
	}
	return out
}

func (c *cluster) start(nodes ...*node) {
	c.t.Helper()
	var all errgroup.Group
	for _, n := range nodes {
		var storage shard.Storage
		storage, n.stopStorage = c.open(n)
		all.Go(func() (err error) {
			n.cairn, err = cairn.Start(c.ctx, cairn.Config{
				Store:  filepath.Join(n.dir, "cairn"),
				Listen: n.address,
				Join:   c.addresses(),
				Logger: slog.New(slog.NewTextHandler(c.t.Output(), nil)).With("at", n.address),
				Shards: []cairn.ShardGroup{{Name: group, Endpoint: n.endpoint, Storage: storage}},
			})
			return err
		})
	}
	c.check(all.Wait())
}

// kill stops nodes without a hand-over.
func (c *cluster) kill(nodes ...*node) {
	now, cancel := context.WithCancel(c.ctx)
	cancel()
	for _, n := range nodes {
		if n.cairn != nil {
			_ = n.cairn.Stop(now) // Stop may fail, because its context has already ended
			n.cairn = nil
			n.stopStorage()
		}
	}
}

// admin returns the API of any running node.
func (c *cluster) admin() clusterpb.ClusterClient {
	return c.nodes[slices.IndexFunc(c.nodes, func(n *node) bool { return n.cairn != nil })].admin
}

// await polls a condition, because no event covers the state of several nodes.
func (c *cluster) await(condition string, holds func() bool) {
	c.t.Helper()
	for !holds() {
		select {
		case <-time.After(25 * time.Millisecond):
		case <-c.ctx.Done():
			c.t.Fatalf("timed out waiting until %s", condition)
		}
	}
}

func (c *cluster) awaitReplicated() {
	c.t.Helper()
	c.await("all ranges have three complete replicas", func() bool {
		st, err := c.admin().Status(c.ctx, &clusterpb.StatusRequest{Ranges: true})
		return err == nil && !slices.ContainsFunc(st.Ranges, func(r *clusterpb.RangeEntry) bool {
			return r.LeaderNode == 0 || len(r.Replicas) < 3 ||
				slices.ContainsFunc(r.Descriptor_.Replicas, func(p *metapb.Replica) bool {
					return p.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER
				}) ||
				slices.ContainsFunc(r.Replicas, func(p *clusterpb.ReplicaEntry) bool {
					return !p.Reachable || p.Copying
				})
		})
	})
}

func (c *cluster) create(g client.ShardGroupOptions) {
	c.t.Helper()
	g.Shards = 1
	_, err := c.client.CreateShardGroup(c.ctx, group, g)
	c.check(err)
}

// shard returns the descriptor of the shard, once it has had a leader.
func (c *cluster) shard() (d *metapb.RangeDescriptor) {
	c.t.Helper()
	c.await("the index lists a leader", func() bool {
		resp, _ := c.admin().ListRanges(c.ctx, &clusterpb.ListRangesRequest{Keyspace: group})
		for _, r := range resp.GetRanges() {
			d = r.Descriptor_
		}
		return d.GetShardLeader() != nil
	})
	return d
}

// roles returns the nodes by their role in the shard.
func (c *cluster) roles() (leader *node, followers, spares []*node) {
	c.t.Helper()
	d := c.shard()
	for _, n := range c.nodes {
		switch {
		case n.id == d.ShardLeader.NodeId:
			leader = n
		case slices.ContainsFunc(d.Replicas, func(r *metapb.Replica) bool { return r.NodeId == n.id }):
			followers = append(followers, n)
		default:
			spares = append(spares, n)
		}
	}
	return leader, followers, spares
}

// move requests copies on exactly these nodes. The first one leads.
func (c *cluster) move(nodes ...*node) {
	c.t.Helper()
	op := &metapb.Operation{
		Kind:    metapb.OperationKind_OPERATION_KIND_RELOCATE,
		RangeId: c.shard().RangeId,
		Leader:  nodes[0].id,
	}
	for _, n := range nodes {
		op.Voters = append(op.Voters, n.id)
	}
	_, err := c.admin().StartOperation(c.ctx, &clusterpb.StartOperationRequest{Operation: op})
	c.check(err)
}

func (c *cluster) awaitSpares(want ...*node) {
	c.t.Helper()
	c.await("the copies have moved", func() bool {
		_, _, spares := c.roles()
		return len(spares) == len(want) &&
			!slices.ContainsFunc(want, func(n *node) bool { return !slices.Contains(spares, n) })
	})
}

// awaitWhy waits until the explanation of the shard's placement contains a text.
func (c *cluster) awaitWhy(text string) {
	c.t.Helper()
	c.await("why says "+text, func() bool {
		resp, _ := c.admin().ExplainRange(c.ctx, &clusterpb.ExplainRangeRequest{RangeId: c.shard().RangeId})
		return strings.Contains(resp.String(), text)
	})
}

// awaitEvent waits until any node has stored an event whose message contains a text.
func (c *cluster) awaitEvent(kind clusterpb.Kind, text string) {
	c.t.Helper()
	c.await(fmt.Sprintf("there is an event %s with %q", kind, text), func() bool {
		resp, _ := c.admin().ListEvents(c.ctx, &clusterpb.ListEventsRequest{})
		return slices.ContainsFunc(resp.GetEvents(), func(e *clusterpb.Event) bool {
			return e.Kind == kind && strings.Contains(e.Message, text)
		})
	})
}
