package nemesis

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// This file contains the nemeses that make planned membership changes, as an operator would.

// joinOne starts the spare node, which joins the cluster. The heal decommissions it.
func joinOne(ctx context.Context, c *cluster.Cluster, _ *base.Rand) (string, HealFunc, error) {
	n := c.Spare
	if err := c.StartAsNewNode(ctx, n); err != nil {
		return "", nil, err
	}
	heal := func(ctx context.Context) error {
		whyRefused, err := decommissionNode(ctx, c, "join-one", n)
		for err == nil && whyRefused != "" {
			// The cluster has refused. A relocation to this node blocks the decommission. Cancel it, as the refusal
			// suggests.
			if !cluster.Sleep(ctx, cluster.PollInterval) {
				err = fmt.Errorf("%s cannot be decommissioned: %s", n.Name, whyRefused)
				break
			}
			if err = cancelMoves(ctx, c); err == nil {
				whyRefused, err = decommissionNode(ctx, c, "join-one", n)
			}
		}
		return errors.Join(err, c.RemoveStore(n))
	}
	r, err := c.WaitForRecord(ctx, n, "active", cluster.IsActive)
	if err != nil {
		return n.Name + " did not join", heal, err
	}
	holds := waitForReplica(ctx, c, r.NodeId)
	return fmt.Sprintf("%s joined as n%d and received replicas of %d ranges", n.Name, r.NodeId, holds), heal, nil
}

// firstReplicaTimeout limits the wait for the first replica on a new node. With few ranges the node may get none.
const firstReplicaTimeout = 10 * time.Second

// waitForReplica waits until a node has a replica, and returns the number of its ranges.
func waitForReplica(ctx context.Context, c *cluster.Cluster, node uint64) int {
	ctx, cancel := c.WithTimeout(ctx, firstReplicaTimeout)
	defer cancel()
	for {
		ids, err := c.RangesOn(ctx, node, len(c.Nodes)+1)
		if err == nil && len(ids) > 0 || !cluster.Sleep(ctx, cluster.PollInterval) {
			return len(ids)
		}
	}
}

// decommission decommissions a node. The heal starts a new node in its place.
func decommission(name string, choose chooseNodes) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		chosen, err := choose(ctx, c, r)
		if err != nil {
			return "", nil, err
		}
		n := c.Nodes[chosen[0]]
		whyRefused, err := decommissionNode(ctx, c, name, n)
		if err != nil || whyRefused != "" {
			return whyRefused, nil, err
		}
		return "decommissioned " + n.Name, func(ctx context.Context) error { return c.Rejoin(ctx, n) }, nil
	}
}

// decommissionNode decommissions a node and ends its process. If the cluster refuses, it returns a description of the
// refusal and no error.
func decommissionNode(
	ctx context.Context, c *cluster.Cluster, nemesis string, n *cluster.Node,
) (whyRefused string, err error) {
	ctx, cancel := c.WithTimeout(ctx, cluster.OperationTimeout)
	defer cancel()
	r, err := c.NodeRecord(ctx, n)
	if err != nil {
		return "", err
	}
	n.ExpectExit() // a node exits when it learns that it has left
	defer startLoadBalancer(ctx, c, n)()
	err = c.RunOperation(ctx, &metapb.Operation{
		Kind:  metapb.OperationKind_OPERATION_KIND_DECOMMISSION,
		Nodes: []uint64{r.NodeId},
	})
	if whyRefused, err = c.RecordOutcome(nemesis, err); err != nil || whyRefused != "" {
		if whyRefused != "" {
			n.RevokeExpectedExit() // the node remains a member
		}
		return whyRefused, err
	}
	n.Retire()
	holding, err := c.RangesOn(ctx, r.NodeId, len(c.Nodes)+1)
	if err == nil && len(holding) > 0 {
		c.RecordViolation("decommissioned nodes have no replicas",
			"n%d was decommissioned, but has replicas of ranges %v",
			r.NodeId, holding)
	}
	return "", errors.Join(err, n.End(syscall.SIGTERM))
}

// recommission starts to decommission a node, and cancels that when the first replica has moved.
func recommission(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	n := c.Nodes[cluster.DrawNodes(c, r, 1)[0]]
	rec, err := c.NodeRecord(ctx, n)
	if err != nil {
		return "", nil, err
	}
	id, err := c.StartOperation(ctx, &metapb.Operation{
		Kind:  metapb.OperationKind_OPERATION_KIND_DECOMMISSION,
		Nodes: []uint64{rec.NodeId},
	})
	if whyRefused, err := c.RecordOutcome("recommission", err); err != nil || whyRefused != "" {
		return whyRefused, nil, err
	}
	n.ExpectExit()
	moved := func(op *metapb.Operation) bool { return op.Total > 0 && op.Left < op.Total }
	waitCtx, cancel := c.WithTimeout(ctx, cluster.OperationTimeout)
	defer cancel()
	op, err := c.WatchOperation(waitCtx, id, moved)
	if err != nil {
		return "", nil, err
	}
	if err := c.ChangeNode(ctx, rec.NodeId, clusterpb.NodeChange_NODE_CHANGE_RECOMMISSION); err != nil {
		var refused *cluster.Refusal
		if !errors.As(err, &refused) {
			return "", nil, err
		}
		// The node has already left.
		n.Retire()
		rejoin := func(ctx context.Context) error { return c.Rejoin(ctx, n) }
		return n.Name + " left before the decommission could be canceled", rejoin, nil
	}
	n.RevokeExpectedExit()
	heal := func(ctx context.Context) error {
		_, err := c.WaitForRecord(ctx, n, "active", func(r *metapb.NodeRecord) bool {
			return cluster.IsActive(r) && r.NodeId == rec.NodeId
		})
		if e := c.ChangeNode(ctx, rec.NodeId, clusterpb.NodeChange_NODE_CHANGE_UNCORDON); err == nil {
			err = e
		}
		return err
	}
	what := fmt.Sprintf("canceled the decommission of %s with %d of %d replicas left", n.Name, op.Left, op.Total)
	return what, heal, nil
}

// drainOne drains a node and stops it. The heal starts and uncordons it.
func drainOne(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	n := c.Nodes[cluster.DrawNodes(c, r, 1)[0]]
	rec, whyRefused, err := drain(ctx, c, "drain-one", n)
	if err != nil || whyRefused != "" {
		return whyRefused, nil, err
	}
	heal := func(ctx context.Context) error { return restartDrained(ctx, c, n, rec) }
	return "drained and stopped " + n.Name, heal, n.Stop()
}

// drain transfers all leaderships away from a node. If the cluster refuses, it returns a description of the refusal and
// no error.
func drain(
	ctx context.Context, c *cluster.Cluster, nemesis string, n *cluster.Node,
) (rec *metapb.NodeRecord, whyRefused string, err error) {
	if rec, err = c.NodeRecord(ctx, n); err != nil {
		return nil, "", err
	}
	err = c.RunOperation(ctx, &metapb.Operation{
		Kind:  metapb.OperationKind_OPERATION_KIND_DRAIN,
		Nodes: []uint64{rec.NodeId},
	})
	if whyRefused, err = c.RecordOutcome(nemesis, err); err != nil || whyRefused != "" {
		return nil, whyRefused, err
	}
	for _, i := range cluster.NodesExcept(len(c.Nodes), []int{n.Index}) { // ask another node
		st, err := c.Status(ctx, i)
		if err != nil {
			continue
		}
		for _, r := range st.Ranges {
			if r.LeaderNode == rec.NodeId {
				c.RecordViolation("drained nodes lead no ranges", "n%d was drained, but leads range %d",
					rec.NodeId, r.Descriptor_.GetRangeId())
			}
		}
		break
	}
	return rec, "", nil
}

// restartDrained starts a drained node and uncordons it.
func restartDrained(ctx context.Context, c *cluster.Cluster, n *cluster.Node, previous *metapb.NodeRecord) error {
	if err := n.Start(); err != nil {
		return err
	}
	_, err := c.WaitForRecord(ctx, n, "active again", func(r *metapb.NodeRecord) bool {
		return cluster.IsActive(r) && r.NodeId == previous.NodeId && r.Incarnation > previous.Incarnation
	})
	return errors.Join(err, c.ChangeNode(ctx, previous.NodeId, clusterpb.NodeChange_NODE_CHANGE_UNCORDON))
}

// rollingRestart restarts every node, one after the other, each when the cluster reports that it is safe to stop.
func rollingRestart(ctx context.Context, c *cluster.Cluster, _ *base.Rand) (string, HealFunc, error) {
	start := time.Now()
	for _, n := range c.Nodes {
		rec, err := c.NodeRecord(ctx, n)
		if err == nil {
			err = c.WaitSafeToStop(ctx, rec.NodeId)
		}
		if err != nil {
			return "", nil, fmt.Errorf("%s: %w", n.Name, err)
		}
		rec, whyRefused, err := drain(ctx, c, "rolling", n)
		if err != nil || whyRefused != "" {
			return whyRefused, nil, err
		}
		if err := errors.Join(n.Stop(), restartDrained(ctx, c, n, rec)); err != nil {
			return "", nil, fmt.Errorf("%s: %w", n.Name, err)
		}
	}
	return fmt.Sprintf("drained, stopped and started all nodes, in %s", time.Since(start).Round(time.Second)), nil, nil
}
