package operations

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/node/sysrecords"
)

// CheckShardGroup returns an error if the nodes cannot hold a new shard group with the given placement. It first gives
// nodes that are starting time to join. A node that is down counts as available, because it gets its copies when it
// returns.
//
// It returns nil if the name is already in use. A database may try to create its group at each start, and must then get
// the error that the group exists, not an error about placement.
func (m *Manager) CheckShardGroup(ctx context.Context, req *clusterpb.CreateKeyspaceRequest) error {
	name, dataless := req.Name, req.ShardGroup.GetDataless()
	ks := base.KeyspaceID(base.FirstFreeID).AsManaged() // any id of a group will do
	p := &metapb.PolicyRecord{KeyspaceId: uint64(ks), Placement: req.Placement, ShardGroup: name, Dataless: dataless}
	if err := policy.Check(p); err != nil {
		return err
	}
	if kv, err := sysrecords.Get(ctx, m.cfg.Cluster, sysrecords.KeyspaceKey(name)); err != nil || kv.ModRevision != 0 {
		return err
	}
	stored, err := sysrecords.Policies(ctx, m.cfg.Cluster)
	if err != nil {
		return err
	}
	for began := time.Now(); ; {
		c := &cluster{policies: stored}
		c.nodes, err = sysrecords.Nodes(ctx, m.cfg.Cluster)
		if err != nil {
			return err
		}
		for _, n := range c.nodes {
			if n.State == metapb.NodeState_NODE_STATE_SUSPECT || n.State == metapb.NodeState_NODE_STATE_FAILED {
				n.State = metapb.NodeState_NODE_STATE_ACTIVE
			}
		}
		_, err = c.checkPolicy(policyScope{keyspace: ks}, p)
		if err == nil || !m.mayStillJoin(ctx, c.nodes, time.Since(began)) {
			return err
		}
		select {
		case <-time.After(joinPoll):
		case <-ctx.Done():
			return err
		}
	}
}

// mayStillJoin reports whether a request should continue to wait for more nodes. It waits longer for the nodes that
// created a new cluster, which are known to be running. It stops early enough for the refusal to reach the client
// before its deadline.
func (m *Manager) mayStillJoin(ctx context.Context, nodes []*metapb.NodeRecord, waited time.Duration) bool {
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) < deadlineMargin {
		return false
	}
	joined := 0
	for _, n := range nodes {
		if n.State != metapb.NodeState_NODE_STATE_JOINING {
			joined++
		}
	}
	return waited < joinWait || joined < m.cfg.Founders && waited < foundersWait
}

// checkAgents returns an error if fewer nodes have a storage agent for the group than each shard has copies.
func (c *cluster) checkAgents(group string, copies int) error {
	agents := 0
	for _, n := range c.nodes {
		if hasAgent(n, group) && n.State != metapb.NodeState_NODE_STATE_JOINING {
			agents++
		}
	}
	switch {
	case agents == 0:
		return refuse("no node has a storage agent for shard group "+group,
			"start the database with this group name first")
	case agents < copies:
		return refuse(fmt.Sprintf("%d copies need as many nodes with a storage agent for %s, but the cluster has %d",
			copies, group, agents),
			fmt.Sprintf("start the database on more nodes, or ask for at most %s",
				plural(agents, "replica", "replicas")))
	}
	return nil
}

// checkRolesAfterMove requires that a move keeps the number of each kind of replica. The request names only nodes:
// voters that stay keep their kind, and the planner gives the new nodes the kinds of the voters that leave.
func (c *cluster) checkRolesAfterMove(d *metapb.RangeDescriptor, op *metapb.Operation) error {
	witnesses := desc.NodesOfKind(d, desc.Witness)
	if voters := len(change.Voters(d)); len(witnesses) > 0 && len(op.Voters) != voters {
		return refuse(fmt.Sprintf("the shard has %d voters, including the witness on %s, but the move names %d",
			voters, operation.FormatNodes(witnesses), len(op.Voters)), "name the nodes of all copies and witnesses")
	}
	movingWitnesses := len(slices.DeleteFunc(witnesses, func(n uint64) bool { return slices.Contains(op.Voters, n) }))
	placement := policy.Of(c.policies, base.KeyspaceID(d.KeyspaceId)).GetPlacement()
	var copies []uint64
	for _, n := range c.nodes {
		id, leads := base.NodeID(n.NodeId), n.NodeId == op.Leader
		switch r := desc.ReplicaOn(d, id); {
		case !slices.Contains(op.Voters, n.NodeId):
		case r.GetKind() == desc.Observer:
			return refuse(fmt.Sprintf("%s has an observer, and a move changes only voters", id),
				"leave it out, or change observers and observer_constraints with cairn policy set")
		case leads && r.GetKind() == desc.Witness:
			return refuse(fmt.Sprintf("%s has a witness, which cannot lead", id), "choose a copy as the leader")
		case leads && policy.NeverLeads(placement, n):
			return refuse(fmt.Sprintf("never_lead excludes %s", id), "choose another leader, or change the policy")
		case r.GetKind() == desc.Witness:
		case r == nil && !leads && movingWitnesses > 0 && !hasAgent(n, d.Shard.GetGroup()):
			movingWitnesses--
		default:
			copies = append(copies, n.NodeId)
		}
	}
	return checkShardTargets(d, c.nodes, copies...)
}

// checkShardTargets returns an error if d is a shard that cannot move to these nodes, or be led by them.
func checkShardTargets(d *metapb.RangeDescriptor, nodes []*metapb.NodeRecord, targets ...uint64) error {
	if d.Shard.GetPaused() {
		return refuse(fmt.Sprintf("%s is paused", base.RangeID(d.RangeId)),
			fmt.Sprintf("run cairn shard resume %s", base.RangeID(d.RangeId)))
	}
	for _, n := range nodes {
		if d.Shard != nil && slices.Contains(targets, n.NodeId) && !hasAgent(n, d.Shard.Group) {
			return refuse(fmt.Sprintf("%s has no storage agent for %s", base.NodeID(n.NodeId), d.Shard.Group),
				"choose a node from cairn shard-group show "+d.Shard.Group)
		}
	}
	return nil
}

func hasAgent(n *metapb.NodeRecord, group string) bool {
	return !liveness.IsFinal(n.State) &&
		slices.ContainsFunc(n.Agents, func(a *metapb.StorageAgent) bool { return a.Group == group })
}

// copiedBytes returns how much the database has already sent to the incomplete copies that an operation waits for.
// Nodes that do not answer count as 0.
func (d *moveDriver) copiedBytes(ctx context.Context, op *metapb.Operation, nodes []*metapb.NodeRecord) uint64 {
	ctx, cancel := context.WithTimeout(ctx, StatusTimeout)
	defer cancel()
	leaves := func(r *metapb.Replica) bool { return slices.Contains(op.Nodes, r.NodeId) }
	var sum atomic.Uint64
	var g errgroup.Group
	g.SetLimit(StatusFanout)
	for _, n := range nodes {
		if len(n.Agents) == 0 ||
			n.State != metapb.NodeState_NODE_STATE_ACTIVE && n.State != metapb.NodeState_NODE_STATE_LEAVING {
			continue
		}
		g.Go(func() error {
			st, err := d.cfg.Cluster.NodeStatus(ctx, base.NodeID(n.NodeId), false /* ranges */)
			for _, c := range st.GetCopying() {
				if c.Descriptor_.GetRangeId() == op.RangeId ||
					slices.ContainsFunc(c.Descriptor_.GetReplicas(), leaves) {
					sum.Add(c.BytesSent)
				}
			}
			return err
		})
	}
	_ = g.Wait() // nodes that fail count as 0
	return sum.Load()
}
