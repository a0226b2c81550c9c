package statetable

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/internal/rig"
)

// This file asks the nodes where the shard's copies are. It uses their API, because a process for each question would
// take the CPU from the servers.

// copies is the number of copies of the shard.
const copies = 3

// Primary waits until a machine serves the shard, and returns it.
func (c *Cell) Primary() (primary *rig.Machine) {
	c.Helper()
	c.await("a primary", func(ctx context.Context) (err error) {
		primary, err = c.findPrimary(ctx)
		return err
	})
	return primary
}

// awaitHealth waits until checkHealth passes, and returns the primary.
func (c *Cell) awaitHealth() *rig.Machine {
	c.Helper()
	c.await("three complete copies", c.checkHealth)
	return c.Primary()
}

// checkHealth returns an error unless the shard has a primary and two whole copies that have caught up.
func (c *Cell) checkHealth(ctx context.Context) error {
	s, leader, err := c.status(ctx)
	if err != nil {
		return err
	}
	replicas := s.Descriptor_.Replicas
	if len(replicas) != copies {
		return fmt.Errorf("the shard has %d replicas", len(replicas))
	}
	for _, r := range replicas {
		hasCaughtUp := func(f *clusterpb.FollowerStatus) bool { return f.ReplicaId == r.ReplicaId && f.CaughtUp }
		isWhole := func(c *clusterpb.CopyStatus) bool { return c.NodeId == r.NodeId && c.Whole }
		switch {
		case r.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER:
			return fmt.Errorf("the replica on n%d is no voter", r.NodeId)
		case r.NodeId == leader.NodeId:
		case !slices.ContainsFunc(leader.Followers, hasCaughtUp) || !slices.ContainsFunc(s.Copies, isWhole):
			return fmt.Errorf("the copy on n%d has not caught up", r.NodeId)
		}
	}
	return nil
}

// checkOwnRanges returns an error unless each of Cairn's own ranges could lose a machine.
func (c *Cell) checkOwnRanges(ctx context.Context) error {
	return call(c.Machines[0], func(client clusterpb.ClusterClient) error {
		status, err := client.Status(ctx, &clusterpb.StatusRequest{Ranges: true})
		for _, r := range status.GetRanges() {
			isLearner := func(r *metapb.Replica) bool { return r.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER }
			replicas := r.Descriptor_.GetReplicas()
			if len(replicas) < copies || slices.ContainsFunc(replicas, isLearner) {
				return fmt.Errorf("a range of %s has the replicas %v", r.Keyspace, replicas)
			}
		}
		return err
	})
}

func (c *Cell) findPrimary(ctx context.Context) (*rig.Machine, error) {
	_, leader, err := c.status(ctx)
	if err != nil {
		return nil, err
	}
	for _, m := range c.Machines {
		if id, _ := nodeID(ctx, m); id == leader.NodeId { // a node that is down has the ID 0
			return m, nil
		}
	}
	return nil, fmt.Errorf("the node of the primary, n%d, is down", leader.NodeId)
}

// checkVoter returns an error unless a machine's node has a voter of the shard.
func (c *Cell) checkVoter(ctx context.Context, m *rig.Machine) error {
	s, _, err := c.status(ctx)
	if err != nil {
		return err
	}
	id, err := nodeID(ctx, m)
	if err != nil {
		return err
	}
	for _, r := range s.Descriptor_.Replicas {
		if r.NodeId == id && r.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER {
			return nil
		}
	}
	return fmt.Errorf("%s has no voter", m.Name)
}

// status returns the state of the shard and of its leader. It fails unless that leader serves.
func (c *Cell) status(ctx context.Context) (*clusterpb.ShardStatus, *clusterpb.CopyStatus, error) {
	group, _, _ := strings.Cut(c.shard, "/")
	var list *clusterpb.ListShardsResponse
	err := errors.New("no node is up")
	for _, m := range c.Machines {
		if err != nil && m.IsUp() {
			err = call(m, func(client clusterpb.ClusterClient) (err error) {
				list, err = client.ListShards(ctx, &clusterpb.ListShardsRequest{Group: group, Limit: 1})
				return err
			})
		}
	}
	for _, s := range list.GetShards() {
		for _, status := range s.Copies {
			if status.Serves && status.NodeId == s.Descriptor_.GetShardLeader().GetNodeId() {
				return s, status, nil
			}
		}
	}
	return nil, nil, errors.Join(errors.New("no copy serves"), err)
}

// transfer asks for a hand-over. It names the node by its ID, because the name also matches a node that was replaced.
func (c *Cell) transfer(ctx context.Context, to *rig.Machine) error {
	id, err := nodeID(ctx, to)
	if err == nil {
		_, err = c.Try("shard", "transfer", c.shard, "--to", fmt.Sprint("n", id))
	}
	return err
}

// awaitAgent waits until a machine's node has started its agent, or has refused to run.
func (c *Cell) awaitAgent(m *rig.Machine) {
	c.Helper()
	c.await("the start of "+m.Name, func(context.Context) error {
		if m.IsUp() && len(m.PIDs(rig.Agent)) == 0 {
			return errors.New("it has no agent")
		}
		return nil
	})
}

func nodeID(ctx context.Context, m *rig.Machine) (id uint64, _ error) {
	err := call(m, func(client clusterpb.ClusterClient) error {
		identity, err := client.Identity(ctx, &clusterpb.IdentityRequest{})
		id = identity.GetNodeId()
		return err
	})
	return id, err
}

// call opens a new connection, because an old one may be backing off.
func call(m *rig.Machine, send func(clusterpb.ClusterClient) error) error {
	conn, err := dial.Direct(m.Address())
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }() // the request has ended
	return send(clusterpb.NewClusterClient(conn))
}
