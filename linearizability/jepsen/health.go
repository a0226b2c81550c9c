package jepsen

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

// condition is a property of a healthy cluster.
type condition struct {
	name  string
	holds func(context.Context) error
}

func (c *Cluster) healthConditions() []condition {
	return []condition{
		{"all nodes are healthy", c.allActive},
		{"replicas are on healthy nodes", c.replicasOnActiveNodes},
		{"no operation is stuck", c.noStuckOperation},
		{"cairn debug check", c.debugCheck},
		{"cairn status reports no problem", c.noProblem},
	}
}

// checkConditions waits for each condition, and reports the conditions that are not met within the recovery limit.
func (r *run) checkConditions(ctx context.Context, all []condition) {
	for _, p := range all {
		if err := r.withinRecoveryLimit(ctx, func(limit context.Context) error {
			return eventually(limit, p.holds)
		}); err != nil {
			r.report.fail(wholeRun, p.name, "%v", err)
		}
	}
}

// awaitHealth waits until all health conditions hold. After a timeout, the error names the first unmet condition.
func (c *Cluster) awaitHealth(ctx context.Context) error {
	ctx, cancel := c.withTimeout(ctx, operationTimeout)
	defer cancel()
	for _, p := range c.healthConditions() {
		if err := eventually(ctx, p.holds); err != nil {
			return fmt.Errorf("%s: %w", p.name, err)
		}
	}
	return nil
}

// eventually calls try until it succeeds or limit ends, and returns its last error.
func eventually(limit context.Context, try func(context.Context) error) error {
	err := try(limit)
	for err != nil && sleep(limit, pollInterval) {
		// If the deadline interrupted the call, keep the previous error, which is more informative.
		if latest := try(limit); latest == nil || limit.Err() == nil {
			err = latest
		}
	}
	return err
}

// allActive checks that each node is active, and neither cordoned nor draining.
func (c *Cluster) allActive(ctx context.Context) error {
	var errs []error
	for _, n := range c.Nodes {
		r, err := c.nodeRecord(ctx, n)
		switch {
		case err != nil:
			errs = append(errs, err)
		case !isActive(r) || r.Cordoned || r.Draining:
			errs = append(errs, fmt.Errorf("%s: n%d is %s (%s), cordoned %t, draining %t",
				n.Name, r.NodeId, r.State, r.Reason, r.Cordoned, r.Draining))
		}
	}
	return errors.Join(errs...)
}

// replicasOnActiveNodes checks that every replica in the index is a voter on an active node, and that no range has too
// few replicas.
func (c *Cluster) replicasOnActiveNodes(ctx context.Context) error {
	all, err := c.nodeRecords(ctx)
	if err != nil {
		return err
	}
	var live []uint64
	for _, m := range all {
		if isActive(m.Record) {
			live = append(live, m.Record.NodeId)
		}
	}
	ranges, err := c.waitIndexComplete(ctx)
	if err != nil {
		return err
	}
	var errs []error
	for _, r := range ranges {
		d := r.Descriptor_
		if len(d.GetReplicas()) < min(len(c.Nodes), zones) {
			errs = append(errs, fmt.Errorf("range %d has %d replicas", d.GetRangeId(), len(d.GetReplicas())))
		}
		for _, x := range d.GetReplicas() {
			if !slices.Contains(live, x.NodeId) || !isSettled(x) {
				errs = append(errs, fmt.Errorf("range %d: replica %d on n%d is %s; healthy nodes: %v",
					d.GetRangeId(), x.ReplicaId, x.NodeId, x.Role, live))
			}
		}
	}
	return errors.Join(errs...)
}

// noStuckOperation checks that each active operation reports what it waits for.
func (c *Cluster) noStuckOperation(ctx context.Context) error {
	ops, err := c.runningOperations(ctx)
	for _, op := range ops {
		if !operationEnded(op) && op.Waiting == "" {
			err = errors.Join(err,
				fmt.Errorf("operation %d does not report what it waits for: %s", op.OpId, opText(op)))
		}
	}
	return err
}

// debugCheck runs the checks of `cairn debug check`.
func (c *Cluster) debugCheck(ctx context.Context) error {
	var findings []error
	err := c.callAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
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
