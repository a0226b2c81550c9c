package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
)

// At the end the cluster must report itself as healthy: all nodes are active, every replica is a voter on an active
// node, no operation is stuck, and `cairn debug check` finds nothing.

// Condition is a property of a healthy cluster.
type Condition struct {
	Name  string
	Holds func(context.Context) error
}

// HealthConditions returns the conditions that must hold after the last fault.
func (c *Cluster) HealthConditions() []Condition {
	return []Condition{
		{"all nodes are healthy", c.allActive},
		{"replicas are on healthy nodes", c.replicasOnActiveNodes},
		{"no operation is stuck", c.noStuckOperation},
		{"cairn debug check", c.debugCheck},
		{"cairn status reports no problem", c.noProblem},
	}
}

// AwaitHealth waits until all health conditions hold. After a timeout, the error names the first unmet condition.
func (c *Cluster) AwaitHealth(ctx context.Context) error {
	ctx, cancel := c.WithTimeout(ctx, OperationTimeout)
	defer cancel()
	for _, p := range c.HealthConditions() {
		if err := Eventually(ctx, p.Holds); err != nil {
			return fmt.Errorf("%s: %w", p.Name, err)
		}
	}
	return nil
}

// allActive checks that each node is active, and neither cordoned nor draining.
func (c *Cluster) allActive(ctx context.Context) error {
	var errs []error
	for _, n := range c.Nodes {
		r, err := c.NodeRecord(ctx, n)
		switch {
		case err != nil:
			errs = append(errs, err)
		case !IsActive(r) || r.Cordoned || r.Draining:
			errs = append(errs, fmt.Errorf("%s: n%d is %s (%s), cordoned %t, draining %t",
				n.Name, r.NodeId, r.State, r.Reason, r.Cordoned, r.Draining))
		}
	}
	return errors.Join(errs...)
}

// replicasOnActiveNodes checks that every replica in the index is a voter on an active node, and that no range has too
// few replicas.
func (c *Cluster) replicasOnActiveNodes(ctx context.Context) error {
	all, err := c.NodeRecords(ctx)
	if err != nil {
		return err
	}
	var live []uint64
	for _, m := range all {
		if IsActive(m.Record) {
			live = append(live, m.Record.NodeId)
		}
	}
	ranges, err := c.WaitIndexComplete(ctx)
	if err != nil {
		return err
	}
	var errs []error
	for _, r := range ranges {
		d := r.Descriptor_
		if len(d.GetReplicas()) < min(len(c.Nodes), Zones) {
			errs = append(errs, fmt.Errorf("range %d has %d replicas", d.GetRangeId(), len(d.GetReplicas())))
		}
		for _, x := range d.GetReplicas() {
			if !slices.Contains(live, x.NodeId) || !IsSettled(x) {
				errs = append(errs, fmt.Errorf("range %d: replica %d on n%d is %s; healthy nodes: %v",
					d.GetRangeId(), x.ReplicaId, x.NodeId, x.Role, live))
			}
		}
	}
	return errors.Join(errs...)
}

// noStuckOperation checks that each active operation reports what it waits for.
func (c *Cluster) noStuckOperation(ctx context.Context) error {
	ops, err := c.RunningOperations(ctx)
	for _, op := range ops {
		if !OperationEnded(op) && op.Waiting == "" {
			err = errors.Join(err,
				fmt.Errorf("operation %d does not report what it waits for: %s", op.OpId, OpText(op)))
		}
	}
	return err
}

// debugCheck runs the checks of `cairn debug check`.
func (c *Cluster) debugCheck(ctx context.Context) error {
	var findings []error
	err := c.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		findings = nil
		in, err := cl.Check(ctx, &clusterpb.CheckRequest{})
		if err != nil {
			return err
		}
		for {
			resp, err := in.Recv()
			if errors.Is(err, io.EOF) {
				return nil
			}
			if err != nil {
				return err
			}
			if f := resp.GetFinding(); f != nil {
				findings = append(findings, fmt.Errorf("%s: range %d on n%d: %s: %s differs from %s",
					f.Part, f.RangeId, f.NodeId, f.What, f.Here, f.There))
			}
			if u := resp.GetUnseen(); u != nil {
				findings = append(findings, fmt.Errorf("range %d on n%d was not checked: %s",
					u.RangeId, u.NodeId, u.Reason))
			}
		}
	})
	return errors.Join(append(findings, err)...)
}
