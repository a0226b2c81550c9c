package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

var errNodeStopping = errors.New("the node is stopping")

// IsDataless reports whether the group's shards have owners, but no data.
func (g *Group) IsDataless() bool { return g.Shards > 0 || shard.Supports(g.Storage, shard.Dataless) }

// CheckSettings returns an error if the group in the cluster is not the one that this process expects. A process that
// assumes another number of shards would assign work to them differently, so some work would have two owners.
func (g *Group) CheckSettings(mode desc.Mode, shards uint32, partition metapb.ShardPartition) error {
	switch {
	case g.IsDataless() && mode != desc.ModeDataless:
		return fmt.Errorf("%s exists and has data, but this process stores none: choose another name for the group",
			g.Name)
	case g.Shards > 0 && g.Partition != shard.Partition(partition):
		return fmt.Errorf("shard group %s has another partition than this process expects: use the same one "+
			"everywhere (see cairn shard-group show), or choose another name for the group", g.Name)
	case g.Shards > 0 && g.Partition == shard.Modulo && uint32(g.Shards) != shards:
		return fmt.Errorf("shard group %s has %d shards, but this process expects %d: use the same number everywhere, "+
			"or choose another name for the group", g.Name, shards, g.Shards)
	}
	return nil
}

// StopOwners cancels the functions of the shards that the node could not hand over, and waits for them. It returns an
// error if one of them does not return. Call it after HandOverAll.
func (s *Shards) StopOwners(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, ownerStopTimeout)
	defer cancel()
	var all errgroup.Group
	for _, c := range s.allCopies() {
		if c.group == nil || c.group.Socket != "" || !c.group.IsDataless() {
			continue
		}
		all.Go(func() error {
			if err := c.group.Storage.Drop(ctx, c.shard); err != nil {
				return fmt.Errorf("cannot stop %s: %w", c.shardName, err)
			}
			return nil
		})
	}
	return all.Wait()
}

// checkDataless returns an error unless the storage and the shard agree on whether there is data.
func (c *localCopy) checkDataless(d *metapb.RangeDescriptor) error {
	if c.group == nil {
		return errNoStorage
	}
	mode := desc.ModeOf(d)
	if mode == desc.ModeDataless {
		if err := c.require(shard.Dataless); err != nil {
			return err
		}
	}
	return c.group.CheckSettings(mode, d.Shard.GroupShards, d.Shard.Partition)
}

// askSuccessor reports whether a replica would take a dataless shard now, and otherwise cancels the hand-over. A
// cancelled function cannot be resumed, so the owner must not yield to a node that is stopping or still starting. Fence
// at the present epoch asks that question, and changes nothing.
func (s *Shards) askSuccessor(c *localCopy, f leadership.Facts, to base.ReplicaID) bool {
	err := s.fenceReplica(c, f, desc.Replica(f.Descriptor, to)).err
	if err == nil {
		return true
	}
	c.releaseSlot()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.handOver.target = 0
	if c.peerObstacles == nil {
		c.peerObstacles = map[base.ReplicaID]obstacle{}
	}
	if now := time.Now(); now.After(c.peerObstacles[to].until) {
		c.peerObstacles[to] = obstacle{reasonOf(err), now.Add(obstacleInterval)}
	}
	return false
}

// knownRefusal returns the obstacle that another copy of a dataless shard has reported. That copy would refuse Fence.
// So while a service fails on all nodes, its shards wait without sending a message each.
func (c *localCopy) knownRefusal(d *metapb.RangeDescriptor, r *metapb.Replica) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	o := c.peerObstacles[base.ReplicaID(r.ReplicaId)]
	if desc.ModeOf(d) == desc.ModeDataless && time.Now().Before(o.until) {
		return errors.New(o.reason)
	}
	return nil
}

// hasOwners reports whether the node has a dataless group. Owners work without requests, so their shards are always in
// use.
func (s *Shards) hasOwners() bool {
	return slices.ContainsFunc(s.cfg.Groups, func(g Group) bool { return g.IsDataless() })
}
