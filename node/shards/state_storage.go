package shards

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// This file translates between a copy and its storage: what the storage should run, and what it reports.

// desiredCopy translates the range's descriptor into the shard.Copy that the storage should run.
func (c *copyState) desiredCopy(f leadership.Facts) shard.Copy {
	d, leader := f.Descriptor, f.Descriptor.ShardLeader
	goal := shard.Copy{
		Group:         c.groupName,
		ID:            c.shard,
		Replica:       uint64(f.Replica),
		Epoch:         shard.Epoch(leadership.CurrentEpoch(d)),
		Generation:    d.Generation,
		GroupID:       desc.GroupID(d),
		Notify:        func() { c.group.monitor.notify(c.shard) },
		Leads:         func() bool { return c.leads(leader.GetEpoch()) },
		HasLease:      func() bool { return c.lease(leader.GetEpoch()) != nil },
		FailoverAfter: func() time.Duration { return c.host.store.FailoverAfter(base.KeyspaceID(d.KeyspaceId)) },
		Mode: shard.Mode{
			Upstream: d.Shard.Upstream,
			Async:    desc.ModeOf(d) == desc.ModeAsync,
			All:      desc.HasInSyncSet(d) || desc.ConvertingAcks(d),
		},
		Keys: shard.Keys{Partition: shard.Partition(d.Shard.Partition), Span: c.span},
		Server: shard.ServerInfo{
			Slot:        c.slot.Load(),
			History:     leader.GetHistory(),
			HandingOver: func() bool { return leader != nil && c.handedOver.Load() == leader.Epoch },
		},
	}
	for _, r := range d.Replicas {
		if r.Kind == desc.Witness {
			continue
		}
		m := c.describeReplica(d, r)
		if m.Replica == leader.GetReplicaId() {
			m.Endpoint = leader.Endpoint
			goal.Leader = m
		}
		goal.Members = append(goal.Members, m)
	}
	return goal
}

func (c *copyState) describeReplica(d *metapb.RangeDescriptor, r *metapb.Replica) shard.Member {
	inNew, inOld := desc.Votes(r.Role)
	return shard.Member{
		Replica:  r.ReplicaId,
		Node:     r.NodeId,
		Endpoint: c.host.endpoint(c.groupName, r.NodeId),
		Voter:    desc.Acknowledges(d, r),
		Joining:  inNew && !inOld && !desc.HasInSyncSet(d),
		Leaving:  inOld && !inNew && !desc.HasInSyncSet(d),
		Observer: r.Kind == desc.Observer,
	}
}

// lagging implements Shards.Lagging.
func (c *copyState) lagging(ctx context.Context, d *metapb.RangeDescriptor) (out []base.ReplicaID, err error) {
	if c.group == nil {
		return nil, errNoStorage
	}
	all, err := c.group.monitor.read(ctx, c.shard)
	if err != nil {
		return nil, err
	}
	at := slices.IndexFunc(all, func(st shard.Status) bool { return st.ID == c.shard })
	if at < 0 {
		return nil, errors.New("the storage has no copy")
	}
	for _, r := range d.Replicas {
		if base.NodeID(r.NodeId) == c.host.node || r.Kind == desc.Witness {
			continue
		}
		if !follower(&all[at], r).CaughtUp || desc.HasInSyncSet(d) && r.Kind == desc.Copy && r.Sync != desc.InSync {
			out = append(out, base.ReplicaID(r.ReplicaId))
		}
	}
	return out, nil
}

func (c *copyState) latestStatus() shard.Status {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.status
}

func (c *copyState) hasStatusSince(t time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !c.statusAt.Before(t)
}

// isCopying reports whether a copy sends or receives existing data.
func (c *copyState) isCopying(st *shard.Status) bool {
	replica, _ := c.host.store.State(c.id)
	c.mu.Lock()
	isNew := replica.Role == raftgroup.Learner && c.hasLearner // an observer remains a learner
	c.mu.Unlock()
	return isNew || !st.Held.Whole && !st.Held.Missing ||
		slices.ContainsFunc(st.Followers, func(f shard.Follower) bool { return !f.CaughtUp && f.BytesLeft > 0 })
}

// follower returns what a leader knows of another copy. A copy that the leader does not know is assumed to lack all
// data.
func follower(st *shard.Status, r *metapb.Replica) shard.Follower {
	for _, f := range st.Followers {
		if f.Replica == r.ReplicaId {
			return f
		}
	}
	return shard.Follower{BytesLeft: st.Bytes}
}

// caughtUp returns the followers that have caught up, in order.
func caughtUp(st *shard.Status) (replicas []uint64) {
	for _, f := range st.Followers {
		if f.CaughtUp {
			replicas = append(replicas, f.Replica)
		}
	}
	slices.Sort(replicas)
	return replicas
}

func positionOf(p shard.Position) leadership.Position {
	return leadership.Position{Epoch: uint64(p.Epoch), Offset: p.Offset}
}
