package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"syscall"

	"github.com/cairndb/cairn/api/clusterpb"
)

const replaceLost = "--replace-lost"

// SetMayLeave permits the processes of a node to exit by themselves, because the node may have been removed.
func (n *Node) SetMayLeave(yes bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.leaving = yes
}

// HasLeft reports whether the node with an ID is known to have left the cluster permanently.
func (c *Cluster) HasLeft(ctx context.Context, node uint64) bool {
	all, _ := c.NodeRecords(ctx) // the caller reports an error anyway
	return slices.ContainsFunc(all, func(n *clusterpb.NodeInfo) bool {
		return n.Record.NodeId == node && HasLeftForGood(n.Record)
	})
}

// NewSoloNode returns a node that does not belong to the cluster. It runs on the machine with the given index.
func (c *Cluster) NewSoloNode(machine int, address, store string) *Node {
	host := c.allNodes()[machine]
	return &Node{
		Name:          host.Name + "-solo",
		ClientAddr:    address,
		Dir:           store,
		Log:           store + ".log",
		binary:        c.binary,
		Store:         store,
		env:           host.env,
		commandPrefix: host.commandPrefix,
		Args:          append([]string{"start", "--store", store, "--advertise", address}, c.securityFlags()...),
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
	return os.RemoveAll(n.Dir)
}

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

// Rejoin starts a new node in place of one that has left.
func (c *Cluster) Rejoin(ctx context.Context, n *Node) error {
	if err := c.RemoveStore(n); err != nil {
		return err
	}
	if err := c.StartAsNewNode(ctx, n); err != nil {
		return err
	}
	_, err := c.WaitForRecord(ctx, n, "active", IsActive)
	return err
}

// RemoveStore ends the process of a node, and removes its store.
func (c *Cluster) RemoveStore(n *Node) error {
	if err := n.End(syscall.SIGKILL); err != nil {
		return err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.retired = true
	return n.RemoveFiles()
}

// RevokeExpectedExit undoes ExpectExit.
func (n *Node) RevokeExpectedExit() {
	n.mu.Lock()
	n.exitExpected = false
	n.mu.Unlock()
}

// Retire marks the store of a node that has left the cluster. No process may be started on it.
func (n *Node) Retire() {
	n.mu.Lock()
	n.retired, n.exitExpected = true, true
	n.mu.Unlock()
}
