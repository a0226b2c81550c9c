package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/node/shards"
	"github.com/cairndb/cairn/node/sysrecords"
)

// This file lets a service without data run without an operator: its node creates the service's groups, and takes the
// place of a predecessor that has lost its disk.

// configError is an error that only a change of the node's configuration can fix.
type configError struct{ error }

// isDisposable reports whether the node runs only services without data. Such a node replaces its predecessor without
// Config.ReplaceLost. It joins under a new ID, so it never votes in the name of a store whose promises it has lost.
func (c *Config) isDisposable() bool {
	return len(c.Shards) > 0 && !slices.ContainsFunc(c.Shards, func(g shards.Group) bool { return !g.IsDataless() })
}

// isPreparing reports whether a disposable node waits for prepareOwners.
func (n *Node) isPreparing() bool {
	err := n.unready.Load()
	return n.cfg.isDisposable() && (err == nil || *err != nil)
}

// prepareOwners returns true when the node's dataless groups exist, and no range counts on the vote of a node that this
// one has replaced. A deployment that waits for each node to be ready therefore never discards a majority of the disks.
func (n *Node) prepareOwners() bool {
	for began, logged := time.Now(), ""; ; {
		err := n.tryPrepareOwners(time.Since(began) < foundersTimeout)
		if _, final := errors.AsType[configError](err); final {
			n.fail(err)
			return false
		}
		n.unready.Store(&err)
		if err == nil {
			return true
		}
		if err.Error() != logged {
			logged = err.Error()
			n.cfg.Logger.Info("the node is not ready yet", "reason", err)
		}
		select {
		case <-time.After(base.RetryMax):
		case <-n.ctx.Done():
			return false
		}
	}
}

func (n *Node) tryPrepareOwners(awaitFounders bool) error {
	ctx, cancel := context.WithTimeout(n.ctx, prepareOwnersTimeout)
	defer cancel()
	for i := range n.cfg.Shards {
		if g := &n.cfg.Shards[i]; g.Shards > 0 {
			if err := n.ensureGroup(ctx, g, awaitFounders); err != nil {
				return err
			}
		}
	}
	if n.cfg.isDisposable() && n.disk.Incarnation() == 1 {
		return n.checkVotes(ctx, awaitFounders)
	}
	return nil
}

// ensureGroup creates a dataless group, or checks the one that exists. Several nodes may do that at once.
func (n *Node) ensureGroup(ctx context.Context, g *shards.Group, awaitFounders bool) error {
	m, rec := n.member.Load(), &metapb.KeyspaceRecord{}
	kv, err := sysrecords.Get(ctx, m.router, sysrecords.KeyspaceKey(g.Name))
	if err == nil {
		err = sysrecords.Decode(kv, rec)
	}
	if err != nil {
		return err
	}
	if rec.State == metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE {
		found := rec.ShardGroup
		if err := g.CheckSettings(desc.GroupMode(found), found.GetShards(), found.GetPartition()); err != nil {
			return configError{err}
		}
		return nil
	}
	nodes, err := sysrecords.Nodes(ctx, m.router)
	if err != nil {
		return err
	}
	active := len(slices.DeleteFunc(nodes, func(r *metapb.NodeRecord) bool {
		return r.State != metapb.NodeState_NODE_STATE_ACTIVE
	}))
	if awaitFounders && active < n.cfg.BootstrapExpect { // a node that comes later gets its replicas one by one
		return fmt.Errorf("shard group %s waits for the first %d nodes", g.Name, n.cfg.BootstrapExpect)
	}
	if rec.Rediscovery != nil && rec.ShardGroup.Dataless { // there are no copies to wait for
		if _, err := m.ranges.Keyspaces().Rediscover(ctx, &clusterpb.RediscoverRequest{Group: g.Name}); err != nil {
			return err
		}
		return n.ensureGroup(ctx, g, awaitFounders)
	}
	_, err = m.ranges.Keyspaces().Create(ctx, &clusterpb.CreateKeyspaceRequest{
		Name: g.Name,
		ShardGroup: &metapb.ShardGroup{
			Shards:    uint32(g.Shards),
			Dataless:  true,
			Partition: metapb.ShardPartition(g.Partition),
		},
	})
	if err == nil {
		return nil
	}
	if err = fmt.Errorf("cannot create shard group %s: %w", g.Name, err); status.Code(err) == codes.InvalidArgument {
		return configError{err}
	}
	return err
}

// checkVotes returns an error while a range has a replica on a node that this node has replaced, or needs this node's
// vote in its place. If awaitFounders is set, it also returns one while the ranges of a new cluster could not survive
// the loss of a founder.
func (n *Node) checkVotes(ctx context.Context, awaitFounders bool) error {
	router := n.member.Load().router
	nodes, err := sysrecords.Nodes(ctx, router)
	if err != nil {
		return err
	}
	policies, err := sysrecords.Policies(ctx, router)
	if err != nil {
		return err
	}
	return n.eachRange(ctx, func(d *metapb.RangeDescriptor) error {
		isBuiltIn := base.KeyspaceID(d.KeyspaceId) <= base.KeyspaceDefault
		needsSpare := awaitFounders && n.cfg.BootstrapExpect > 2 && isBuiltIn
		for _, r := range nodes {
			id := base.NodeID(r.NodeId)
			isPredecessor := r.State == metapb.NodeState_NODE_STATE_REPLACED && r.Address == n.cfg.Advertise
			if isPredecessor && (desc.ReplicaOn(d, id) != nil || needsVoteOf(d, n.disk.Node(), policies)) {
				return fmt.Errorf("the votes of %s, whose disk is lost, are still being replaced: see cairn status", id)
			}
			if needsSpare && !desc.HasQuorum(d, func(other base.NodeID) bool { return other != id }) {
				return errors.New("the ranges of the new cluster are still being replicated")
			}
		}
		return nil
	})
}

// needsVoteOf reports whether a range would not survive the loss of one voter, although its policy asks for that, and
// has no voter on the given node. The scheduler drops the vote of a node that has left if no successor has joined yet.
func needsVoteOf(d *metapb.RangeDescriptor, node base.NodeID, policies []*metapb.PolicyRecord) bool {
	isIndispensable := func(r *metapb.Replica) bool {
		return !desc.HasQuorum(d, func(other base.NodeID) bool { return uint64(other) != r.NodeId })
	}
	own := desc.ReplicaOn(d, node)
	if own != nil && own.Role != metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
		return false
	}
	if !slices.ContainsFunc(d.Replicas, isIndispensable) {
		return false
	}
	ks := base.KeyspaceID(d.KeyspaceId)
	wanted := policy.Keyspace(ks, policy.Of(policies, ks), policy.Of(policies, 0 /* ks: the whole cluster */))
	return wanted.Placement.Replicas > 2
}

// eachRange calls visit for all ranges of the cluster, until it returns an error.
func (n *Node) eachRange(ctx context.Context, visit func(*metapb.RangeDescriptor) error) error {
	router := n.member.Load().router
	root, err := router.Descriptor(ctx, base.KeyspaceRoot, nil /* key */)
	if err != nil {
		return err
	}
	for _, index := range []base.KeyspaceID{base.KeyspaceRoot, base.KeyspaceMeta} {
		req := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Limit: indexPage}
		for more := true; more; {
			resp, err := router.Range(ctx, index, req)
			if err != nil {
				return err
			}
			for _, kv := range resp.Kvs {
				d, err := desc.Decode(kv.Value)
				if err == nil {
					err = visit(d)
				}
				if err != nil {
					return err
				}
				req.Key = append(slices.Clip(kv.Key), 0)
			}
			more = resp.More
		}
	}
	return visit(root)
}
