package jepsen

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"syscall"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
)

// membershipNemeses stop, replace, add and remove nodes. "The leader" is that of the default keyspace.
func membershipNemeses() []Nemesis {
	return []Nemesis{
		{
			Name:  "stop-one",
			Class: membershipClass,
			About: "stops a node gracefully, and restarts it",
			Begin: stop(anyNode),
		},
		{
			Name:  "stop-leader",
			Class: membershipClass,
			About: "stops the leader gracefully, and restarts it",
			Begin: stop(leader),
		},
		{
			Name:  "stop-all",
			Class: membershipClass,
			About: "stops all nodes gracefully, one after the other, and restarts them",
			Begin: stop(everyNode),
		},
		{
			Name:  "replace-one",
			Class: membershipClass,
			About: "deletes a node's store; a new node joins in its place",
			Needs: []Capability{EqualCopies},
			Begin: replace(anyNode),
		},
		{
			Name:  "replace-leader",
			Class: membershipClass,
			About: "deletes the store of the leader; a new node joins in its place",
			Needs: []Capability{EqualCopies},
			Begin: replace(leader),
		},
		{
			Name:  "join-one",
			Class: membershipClass,
			About: "adds a node, and decommissions it afterwards",
			Begin: withoutClientErrors("join-one", joinOne),
		},
		{
			Name:  "decommission-one",
			Class: membershipClass,
			About: "decommissions a node; a new one takes its place",
			Begin: withoutClientErrors("decommission-one", decommission("decommission-one", anyNode)),
		},
		{
			Name:  "decommission-leader",
			Class: membershipClass,
			About: "decommissions the leader; a new node takes its place",
			Begin: withoutClientErrors("decommission-leader", decommission("decommission-leader", leader)),
		},
		{
			Name:  "recommission",
			Class: membershipClass,
			About: "starts to decommission a node, and cancels that halfway",
			Begin: withoutClientErrors("recommission", recommission),
		},
		{
			Name:  "drain-one",
			Class: membershipClass,
			About: "drains, stops, restarts and uncordons a node",
			Begin: withoutClientErrors("drain-one", drainOne),
		},
		{
			Name:  "rolling",
			Class: membershipClass,
			About: "drains and restarts every node, one after the other",
			Begin: withoutClientErrors("rolling", rollingRestart),
		},
		{
			Name:  "fail-one",
			Class: membershipClass,
			About: "kills a node until it is marked as failed and replaced, then restarts it",
			Begin: failOne,
		},
		{
			Name:  "lose-zone",
			Class: membershipClass,
			About: "kills all nodes of one of three zones: service must continue",
			Begin: loseZone,
		},
		{
			Name:  "two-of-three",
			Class: membershipClass,
			About: "kills two of the three nodes that hold the default keyspace",
			Begin: kill(twoOfThree),
		},
	}
}

func stop(choose chooseNodes) BeginFunc {
	return applyTo("stopped", choose, (*Cluster).Stop, func(ctx context.Context, c *Cluster, i int) error {
		return c.Restart(ctx, i)
	})
}

// replace returns a nemesis that deletes the stores of nodes. To avoid a loss of data, it does nothing unless all
// ranges are fully replicated. That is the case after every recovery, but not always while another nemesis is active.
func replace(choose chooseNodes) BeginFunc {
	admit := func(ctx context.Context, c *Cluster, i int) error { return c.StartAsNewNode(ctx, c.Nodes[i]) }
	lose := applyTo("deleted the stores of", choose, (*Cluster).DestroyStore, admit)
	return func(ctx context.Context, c *Cluster, r *base.Rand) (string, HealFunc, error) {
		soon, cancel := c.WithTimeout(ctx, StatusTimeout)
		defer cancel()
		if err := c.WaitReplicated(soon); err != nil {
			return "skipped: some ranges may lack replicas", nil, nil
		}
		return lose(ctx, c, r)
	}
}

// Stop sends SIGTERM to a node's process and waits for its end. The exit code must be 0. It does nothing if the process
// is paused or has ended.
func (c *Cluster) Stop(i int) error { return c.Nodes[i].Stop() }

// DestroyStore kills a node's process and removes its store. A later call of StartAsNewNode starts a new node at the
// same address.
func (c *Cluster) DestroyStore(i int) error {
	if err := c.Kill(i); err != nil {
		return err
	}
	c.Nodes[i].MarkLost()
	return c.Nodes[i].RemoveFiles()
}

// MarkLost keeps a stopped node from starting, until StartAsNewNode replaces it.
func (n *Node) MarkLost() {
	n.mu.Lock()
	defer n.mu.Unlock()
	if !slices.Contains(n.Args, replaceLost) {
		n.Args = append(n.Args, replaceLost)
	}
	n.retired = true
}

// StartAsNewNode starts a node whose store is empty.
func (c *Cluster) StartAsNewNode(ctx context.Context, n *Node) error {
	token, err := c.joinToken(ctx)
	if err != nil {
		return err
	}
	n.mu.Lock()
	n.retired, n.token = false, token
	n.mu.Unlock()
	return n.Start()
}

// RemoveFiles removes the node's store, and the data of its database.
func (n *Node) RemoveFiles() error {
	if n.Postgres != nil {
		return errors.Join(os.RemoveAll(n.Dir), n.Postgres.Remove("*/*"), n.Postgres.Remove("[^0-9]*"))
	}
	return os.RemoveAll(n.Dir)
}

const replaceLost = "--replace-lost"

// Stop ends the process gracefully.
func (n *Node) Stop() error {
	n.mu.Lock()
	paused := n.paused
	n.mu.Unlock()
	if paused {
		return nil
	}
	if err := n.End(syscall.SIGTERM); err != nil {
		return err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	// Ignore a process that another nemesis has killed.
	if n.cmd != nil && !n.exitExpected && !n.leaving && n.cmd.ProcessState.Exited() && !n.cmd.ProcessState.Success() {
		n.findings = append(n.findings, fmt.Errorf("%s stopped with %s after SIGTERM; end of its log:\n%s",
			n.Name, n.cmd.ProcessState, lastLines(n.Log, 10)))
	}
	return nil
}

// WaitReplicated waits until each range has the initial number of voters, all of them on nodes that are still members.
func (c *Cluster) WaitReplicated(ctx context.Context) error {
	want := min(len(c.Nodes), 3)
	return Eventually(ctx, func(ctx context.Context) error {
		var errs []error
		for i := range c.Nodes { // some nodes may be down or have old information
			st, err := c.Status(ctx, i)
			if err == nil {
				err = errors.Join(checkReplicated(st, want), CheckCopiesComplete(st), c.CheckTopology(st))
			}
			if err == nil {
				err = c.allVotersOnMembers(ctx, st)
			}
			if err == nil && c.SQL != nil {
				err = c.checkStandbysCaughtUp(ctx)
			}
			if err == nil {
				return nil
			}
			errs = append(errs, err)
		}
		return errors.Join(errs...)
	})
}

func (c *Cluster) allVotersOnMembers(ctx context.Context, st *clusterpb.StatusResponse) error {
	nodes, err := c.NodeRecords(ctx) // the status may not know yet that a node was replaced
	if err != nil {
		return err
	}
	gone := make(map[uint64]bool)
	for _, n := range nodes {
		gone[n.Record.NodeId] = HasLeftForGood(n.Record)
	}
	for _, r := range st.Ranges {
		for _, rep := range r.Descriptor_.GetReplicas() {
			if gone[rep.NodeId] || !IsSettled(rep) {
				return fmt.Errorf("range %d: replica %d on node %d is %s",
					r.Descriptor_.GetRangeId(), rep.ReplicaId, rep.NodeId, rep.Role)
			}
		}
	}
	return nil
}
