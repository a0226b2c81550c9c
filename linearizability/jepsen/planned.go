package jepsen

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// This file contains the nemeses that make planned membership changes, as an operator would.

// joinOne starts the spare node, which joins the cluster. The heal decommissions it.
func joinOne(ctx context.Context, c *Cluster, _ *base.Rand) (string, healFunc, error) {
	n := c.spare
	if err := c.startAsNewNode(ctx, n); err != nil {
		return "", nil, err
	}
	heal := func(ctx context.Context) error {
		whyRefused, err := c.decommissionNode(ctx, "join-one", n)
		for err == nil && whyRefused != "" {
			// The cluster has refused. A relocation to this node blocks the decommission. Cancel it, as the refusal
			// suggests.
			if !sleep(ctx, pollInterval) {
				err = fmt.Errorf("%s cannot be decommissioned: %s", n.Name, whyRefused)
				break
			}
			if err = c.cancelMoves(ctx); err == nil {
				whyRefused, err = c.decommissionNode(ctx, "join-one", n)
			}
		}
		return errors.Join(err, c.removeStore(n))
	}
	r, err := c.waitForRecord(ctx, n, "active", isActive)
	if err != nil {
		return n.Name + " did not join", heal, err
	}
	holds := c.waitForReplica(ctx, r.NodeId)
	return fmt.Sprintf("%s joined as n%d and received replicas of %d ranges", n.Name, r.NodeId, holds), heal, nil
}

// firstReplicaTimeout limits the wait for the first replica on a new node. With few ranges the node may get none.
const firstReplicaTimeout = 10 * time.Second

// waitForReplica waits until a node has a replica, and returns the number of its ranges.
func (c *Cluster) waitForReplica(ctx context.Context, node uint64) int {
	ctx, cancel := c.withTimeout(ctx, firstReplicaTimeout)
	defer cancel()
	for {
		ids, err := c.rangesOn(ctx, node, len(c.Nodes)+1)
		if err == nil && len(ids) > 0 || !sleep(ctx, pollInterval) {
			return len(ids)
		}
	}
}

// decommission decommissions a node. The heal starts a new node in its place.
func decommission(name string, choose chooseNodes) beginFunc {
	return func(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
		chosen, err := choose(ctx, c, r)
		if err != nil {
			return "", nil, err
		}
		n := c.Nodes[chosen[0]]
		whyRefused, err := c.decommissionNode(ctx, name, n)
		if err != nil || whyRefused != "" {
			return whyRefused, nil, err
		}
		return "decommissioned " + n.Name, func(ctx context.Context) error { return c.rejoin(ctx, n) }, nil
	}
}

// decommissionNode decommissions a node and ends its process. If the cluster refuses, it returns a description of the
// refusal and no error.
func (c *Cluster) decommissionNode(ctx context.Context, nemesis string, n *Node) (whyRefused string, err error) {
	ctx, cancel := c.withTimeout(ctx, operationTimeout)
	defer cancel()
	r, err := c.nodeRecord(ctx, n)
	if err != nil {
		return "", err
	}
	n.expectExit() // a node exits when it learns that it has left
	defer c.startLoadBalancer(ctx, n)()
	err = c.runOperation(ctx, &metapb.Operation{
		Kind:  metapb.OperationKind_OPERATION_KIND_DECOMMISSION,
		Nodes: []uint64{r.NodeId},
	})
	if whyRefused, err = c.recordOutcome(nemesis, err); err != nil || whyRefused != "" {
		if whyRefused != "" {
			n.revokeExpectedExit() // the node remains a member
		}
		return whyRefused, err
	}
	n.retire()
	holding, err := c.rangesOn(ctx, r.NodeId, len(c.Nodes)+1)
	if err == nil && len(holding) > 0 {
		c.recordViolation("decommissioned nodes have no replicas",
			"n%d was decommissioned, but has replicas of ranges %v",
			r.NodeId, holding)
	}
	return "", errors.Join(err, n.end(syscall.SIGTERM))
}

// rejoin starts a new node in place of one that has left.
func (c *Cluster) rejoin(ctx context.Context, n *Node) error {
	if err := c.removeStore(n); err != nil {
		return err
	}
	if err := c.startAsNewNode(ctx, n); err != nil {
		return err
	}
	_, err := c.waitForRecord(ctx, n, "active", isActive)
	return err
}

// removeStore ends the process of a node, and removes its store.
func (c *Cluster) removeStore(n *Node) error {
	if err := n.end(syscall.SIGKILL); err != nil {
		return err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.retired = true
	return n.removeFiles()
}

// revokeExpectedExit undoes expectExit.
func (n *Node) revokeExpectedExit() {
	n.mu.Lock()
	n.exitExpected = false
	n.mu.Unlock()
}

// retire marks the store of a node that has left the cluster. No process may be started on it.
func (n *Node) retire() {
	n.mu.Lock()
	n.retired, n.exitExpected = true, true
	n.mu.Unlock()
}

// recommission starts to decommission a node, and cancels that when the first replica has moved.
func recommission(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
	n := c.Nodes[drawNodes(c, r, 1)[0]]
	rec, err := c.nodeRecord(ctx, n)
	if err != nil {
		return "", nil, err
	}
	id, err := c.startOperation(ctx, &metapb.Operation{
		Kind:  metapb.OperationKind_OPERATION_KIND_DECOMMISSION,
		Nodes: []uint64{rec.NodeId},
	})
	if whyRefused, err := c.recordOutcome("recommission", err); err != nil || whyRefused != "" {
		return whyRefused, nil, err
	}
	n.expectExit()
	moved := func(op *metapb.Operation) bool { return op.Total > 0 && op.Left < op.Total }
	waitCtx, cancel := c.withTimeout(ctx, operationTimeout)
	defer cancel()
	op, err := c.watchOperation(waitCtx, id, moved)
	if err != nil {
		return "", nil, err
	}
	if err := c.changeNode(ctx, rec.NodeId, clusterpb.NodeChange_NODE_CHANGE_RECOMMISSION); err != nil {
		var refused *refusal
		if !errors.As(err, &refused) {
			return "", nil, err
		}
		// The node has already left.
		n.retire()
		rejoin := func(ctx context.Context) error { return c.rejoin(ctx, n) }
		return n.Name + " left before the decommission could be canceled", rejoin, nil
	}
	n.revokeExpectedExit()
	heal := func(ctx context.Context) error {
		_, err := c.waitForRecord(ctx, n, "active", func(r *metapb.NodeRecord) bool {
			return isActive(r) && r.NodeId == rec.NodeId
		})
		if e := c.changeNode(ctx, rec.NodeId, clusterpb.NodeChange_NODE_CHANGE_UNCORDON); err == nil {
			err = e
		}
		return err
	}
	what := fmt.Sprintf("canceled the decommission of %s with %d of %d replicas left", n.Name, op.Left, op.Total)
	return what, heal, nil
}

// drainOne drains a node and stops it. The heal starts and uncordons it.
func drainOne(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
	n := c.Nodes[drawNodes(c, r, 1)[0]]
	rec, whyRefused, err := c.drain(ctx, "drain-one", n)
	if err != nil || whyRefused != "" {
		return whyRefused, nil, err
	}
	heal := func(ctx context.Context) error { return c.restartDrained(ctx, n, rec) }
	return "drained and stopped " + n.Name, heal, n.stop()
}

// drain transfers all leaderships away from a node. If the cluster refuses, it returns a description of the refusal and
// no error.
func (c *Cluster) drain(
	ctx context.Context, nemesis string, n *Node,
) (rec *metapb.NodeRecord, whyRefused string, err error) {
	if rec, err = c.nodeRecord(ctx, n); err != nil {
		return nil, "", err
	}
	err = c.runOperation(ctx, &metapb.Operation{
		Kind:  metapb.OperationKind_OPERATION_KIND_DRAIN,
		Nodes: []uint64{rec.NodeId},
	})
	if whyRefused, err = c.recordOutcome(nemesis, err); err != nil || whyRefused != "" {
		return nil, whyRefused, err
	}
	for _, i := range nodesExcept(len(c.Nodes), []int{n.Index}) { // ask another node
		st, err := c.status(ctx, i)
		if err != nil {
			continue
		}
		for _, r := range st.Ranges {
			if r.LeaderNode == rec.NodeId {
				c.recordViolation("drained nodes lead no ranges", "n%d was drained, but leads range %d",
					rec.NodeId, r.Descriptor_.GetRangeId())
			}
		}
		break
	}
	return rec, "", nil
}

// restartDrained starts a drained node and uncordons it.
func (c *Cluster) restartDrained(ctx context.Context, n *Node, previous *metapb.NodeRecord) error {
	if err := n.start(); err != nil {
		return err
	}
	_, err := c.waitForRecord(ctx, n, "active again", func(r *metapb.NodeRecord) bool {
		return isActive(r) && r.NodeId == previous.NodeId && r.Incarnation > previous.Incarnation
	})
	return errors.Join(err, c.changeNode(ctx, previous.NodeId, clusterpb.NodeChange_NODE_CHANGE_UNCORDON))
}

// rollingRestart restarts every node, one after the other, each when the cluster reports that it is safe to stop.
func rollingRestart(ctx context.Context, c *Cluster, _ *base.Rand) (string, healFunc, error) {
	start := time.Now()
	for _, n := range c.Nodes {
		rec, err := c.nodeRecord(ctx, n)
		if err == nil {
			err = c.waitSafeToStop(ctx, rec.NodeId)
		}
		if err != nil {
			return "", nil, fmt.Errorf("%s: %w", n.Name, err)
		}
		rec, whyRefused, err := c.drain(ctx, "rolling", n)
		if err != nil || whyRefused != "" {
			return whyRefused, nil, err
		}
		if err := errors.Join(n.stop(), c.restartDrained(ctx, n, rec)); err != nil {
			return "", nil, fmt.Errorf("%s: %w", n.Name, err)
		}
	}
	return fmt.Sprintf("drained, stopped and started all nodes, in %s", time.Since(start).Round(time.Second)), nil, nil
}
