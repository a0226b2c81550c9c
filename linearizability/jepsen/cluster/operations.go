package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/meta/policy"
)

// This file contains the requests of an operator, which are sent to the Cluster service of any available node.

const (
	// FailedAfter is the time after which a suspect node is marked as failed. It is longer than a restart on a busy
	// machine.
	FailedAfter = 8 * time.Second
	// failedShare is the largest share of the nodes that may fail and still have their replicas replaced. It is high
	// enough for the failure of one node in three.
	failedShare = 0.67
	// pauseLatencyPermille makes the scheduler pause moves only when writes take 20 times as long as usual. All nodes
	// and clients share one machine, so slow writes do not indicate too many moves.
	pauseLatencyPermille = 20_000
	// OperationTimeout limits the wait for an operation, which may have to move replicas of all ranges.
	OperationTimeout = 90 * time.Second
)

// Refusal is an error that states that the cluster has refused a request.
type Refusal struct{ Why string }

func (e *Refusal) Error() string { return "refused: " + e.Why }

// CallAny sends a request to all nodes in turn until one of them responds or refuses it.
func (c *Cluster) CallAny(ctx context.Context, call func(context.Context, clusterpb.ClusterClient) error) (err error) {
	for {
		for i, n := range c.Nodes {
			// Skip stopped nodes: a call to a machine without power would hang, and leave no time for the other nodes.
			if c.Machines != nil && !n.Running() {
				err = cmp.Or(err, fmt.Errorf("%s is not running", n.Name))
				continue
			}
			err = c.CallNode(ctx, i, ChangeTimeout, call)
			switch status.Code(err) {
			case codes.OK:
				return nil
			case codes.FailedPrecondition, codes.InvalidArgument, codes.NotFound, codes.Unimplemented:
				return &Refusal{status.Convert(err).Message()}
			}
		}
		if !Sleep(ctx, PollInterval) {
			return err
		}
	}
}

// setPolicy shortens the time after which suspect nodes are marked as failed, and applies Config.Policies.
func (c *Cluster) setPolicy(ctx context.Context) error {
	ctx, cancel := c.WithTimeout(ctx, startTimeout)
	defer cancel()
	err := c.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		current, err := cl.GetPolicy(ctx, &clusterpb.GetPolicyRequest{})
		if err != nil {
			return err
		}
		p := current.Stored
		if p.Cluster == nil {
			p.Cluster = &metapb.ClusterPolicy{}
		}
		p.Cluster.FailedAfterMillis = uint64(FailedAfter.Milliseconds())
		p.Placement = cmp.Or(p.Placement, &metapb.PlacementPolicy{})
		p.Placement.FailoverAfterMillis = c.Config.FailoverMillis
		p.Cluster.PauseLatencyPermille = pauseLatencyPermille
		p.Cluster.FailedSharePermille, p.Cluster.FailedTier = uint32(1000*failedShare), "none"
		// A load-based split could separate keys that a workload needs in one range.
		for _, assignment := range append([]string{"split_load=off"}, c.Config.Policies...) {
			if err := policy.Set(p, assignment); err != nil {
				return err
			}
		}
		_, err = cl.SetPolicy(ctx, &clusterpb.SetPolicyRequest{Policy: p})
		return err
	})
	if err != nil {
		return fmt.Errorf("set the policy: %w", err)
	}
	return nil
}

// errCachedRecords means that a node could not read the node records, and returned a cached copy.
var errCachedRecords = errors.New("node records are not available")

// NodeRecords returns the node records from `sys`.
func (c *Cluster) NodeRecords(ctx context.Context) (nodes []*clusterpb.NodeInfo, err error) {
	err = c.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		resp, err := cl.ListNodes(ctx, &clusterpb.ListNodesRequest{})
		if err == nil && resp.Remembered {
			return errCachedRecords
		}
		nodes = resp.GetNodes()
		return err
	})
	return nodes, err
}

// NodeRecord returns the record of the node with the address of n.
func (c *Cluster) NodeRecord(ctx context.Context, n *Node) (*metapb.NodeRecord, error) {
	all, err := c.NodeRecords(ctx)
	if err != nil {
		return nil, err
	}
	for _, m := range all {
		if m.Record.Address == n.ClientAddr && !HasLeftForGood(m.Record) {
			return m.Record, nil
		}
	}
	return nil, fmt.Errorf("%s has no record", n.Name)
}

// HasLeftForGood reports whether a node has left for good.
func HasLeftForGood(r *metapb.NodeRecord) bool {
	return r.State == metapb.NodeState_NODE_STATE_LEFT || r.State == metapb.NodeState_NODE_STATE_REPLACED
}

// IsActive reports whether a node is a healthy member.
func IsActive(r *metapb.NodeRecord) bool { return r.State == metapb.NodeState_NODE_STATE_ACTIVE }

// WaitForRecord waits until matches returns true for the record of a node. what describes the awaited state in the
// error.
func (c *Cluster) WaitForRecord(
	ctx context.Context, n *Node, what string, matches func(*metapb.NodeRecord) bool,
) (*metapb.NodeRecord, error) {
	for {
		r, err := c.NodeRecord(ctx, n)
		if err == nil && matches(r) {
			return r, nil
		}
		if !Sleep(ctx, PollInterval) {
			return nil, fmt.Errorf("%s: timeout while waiting until it is %s: %v (%w)",
				n.Name, what, r, errors.Join(err, ctx.Err()))
		}
	}
}

// StartOperation starts an operation and returns its id.
func (c *Cluster) StartOperation(ctx context.Context, op *metapb.Operation) (id uint64, err error) {
	err = c.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		resp, err := cl.StartOperation(ctx, &clusterpb.StartOperationRequest{Operation: op})
		id = resp.GetOperation().GetOpId()
		return err
	})
	return id, err
}

// RunningOperations returns the active operations.
func (c *Cluster) RunningOperations(ctx context.Context) (ops []*metapb.Operation, err error) {
	err = c.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		resp, err := cl.ListOperations(ctx, &clusterpb.ListOperationsRequest{})
		ops = resp.GetOperations()
		return err
	})
	return ops, err
}

// WatchOperation watches an operation until reached returns true or the operation has ended. If the stream breaks, the
// watch continues at another node.
func (c *Cluster) WatchOperation(
	ctx context.Context, id uint64, reached func(*metapb.Operation) bool,
) (op *metapb.Operation, err error) {
	for {
		for i := range c.Nodes {
			err = c.CallNode(ctx, i, OperationTimeout, func(ctx context.Context, cl clusterpb.ClusterClient) error {
				in, err := cl.WatchOperation(ctx, &clusterpb.WatchOperationRequest{OpId: id})
				if err != nil {
					return err
				}
				for {
					resp, err := in.Recv()
					if err != nil {
						return err // including io.EOF at the end
					}
					op = resp.Operation
					if reached(op) || OperationEnded(op) {
						return nil
					}
				}
			})
			if op != nil && (reached(op) || OperationEnded(op)) {
				return op, nil
			}
		}
		if !Sleep(ctx, PollInterval) {
			return op, fmt.Errorf("operation %d: %s: %w", id, OpText(op), errors.Join(err, ctx.Err()))
		}
	}
}

// OperationEnded reports whether an operation is done, cancelled or failed.
func OperationEnded(op *metapb.Operation) bool {
	switch op.State {
	case metapb.OperationState_OPERATION_STATE_DONE, metapb.OperationState_OPERATION_STATE_CANCELLED,
		metapb.OperationState_OPERATION_STATE_FAILED:
		return true
	}
	return false
}

// OpText describes an operation, which may be nil, for a message.
func OpText(op *metapb.Operation) string {
	if op == nil {
		return "unknown"
	}
	return fmt.Sprintf("%s of %v, range %d to %v: %s, %d of %d left, waiting: %q, outcome: %q",
		op.Kind, op.Nodes, op.RangeId, op.Voters, op.State,
		op.Left, op.Total, op.Waiting, op.Outcome)
}

// RunOperation starts an operation and waits for its success. It returns a *refusal if the cluster refuses it.
func (c *Cluster) RunOperation(ctx context.Context, op *metapb.Operation) error {
	ctx, cancel := c.WithTimeout(ctx, OperationTimeout)
	defer cancel()
	id, err := c.StartOperation(ctx, op)
	if err != nil {
		return err
	}
	got, err := c.WatchOperation(ctx, id, OperationEnded)
	if err == nil && got.State != metapb.OperationState_OPERATION_STATE_DONE {
		err = fmt.Errorf("operation %d failed: %s", id, OpText(got))
	}
	return err
}

// CancelOperation cancels an operation unless it has ended.
func (c *Cluster) CancelOperation(ctx context.Context, id uint64) error {
	err := c.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		_, err := cl.ChangeOperation(ctx, &clusterpb.ChangeOperationRequest{
			OpId:   id,
			Change: clusterpb.OperationChange_OPERATION_CHANGE_CANCEL,
		})
		return err
	})
	var refused *Refusal
	if errors.As(err, &refused) {
		return nil // the operation has already ended
	}
	return err
}

// ChangeNode changes the state of a node.
func (c *Cluster) ChangeNode(ctx context.Context, node uint64, to clusterpb.NodeChange) error {
	return c.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		_, err := cl.ChangeNode(ctx, &clusterpb.ChangeNodeRequest{NodeId: node, Change: to})
		return err
	})
}

// WaitSafeToStop waits until the cluster reports that a node is safe to stop.
func (c *Cluster) WaitSafeToStop(ctx context.Context, node uint64) error {
	for {
		var resp *clusterpb.SafeToStopResponse
		err := c.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) (err error) {
			resp, err = cl.SafeToStop(ctx, &clusterpb.SafeToStopRequest{NodeIds: []uint64{node}})
			return err
		})
		if err == nil && resp.Safe {
			return nil
		}
		if !Sleep(ctx, PollInterval) {
			return fmt.Errorf("n%d does not become safe to stop: %v: %w",
				node, resp.GetFindings(), errors.Join(err, ctx.Err()))
		}
	}
}

// RangesOn returns the ranges in the index that have a replica on a node, and at most maxReplicas replicas in total.
func (c *Cluster) RangesOn(ctx context.Context, node uint64, maxReplicas int) (ids []uint64, err error) {
	all, err := c.WaitIndexComplete(ctx)
	for _, r := range all {
		if len(r.Descriptor_.GetReplicas()) <= maxReplicas &&
			slices.ContainsFunc(r.Descriptor_.GetReplicas(), func(x *metapb.Replica) bool { return x.NodeId == node }) {
			ids = append(ids, r.Descriptor_.GetRangeId())
		}
	}
	return ids, err
}

// WaitVacated waits until all replicas have left a node. It ignores ranges with a replica on every node, because their
// replicas have nowhere to go.
func (c *Cluster) WaitVacated(ctx context.Context, node uint64) error {
	for {
		left, err := c.RangesOn(ctx, node, len(c.Nodes)-1)
		if err == nil && len(left) == 0 {
			return nil
		}
		if !Sleep(ctx, PollInterval) {
			return fmt.Errorf("ranges %v still have replicas on n%d: %w", left, node, errors.Join(err, ctx.Err()))
		}
	}
}

// operationCounts contains the outcomes of operations, by nemesis. It is guarded by Cluster.mu.
type operationCounts map[string]*OperationCounts

// OperationCounts counts the operations of a nemesis by outcome.
type OperationCounts struct {
	Done    int    `json:"done"`
	Refused int    `json:"refused"` // refused while no other nemesis was active
	Last    string `json:"last"`    // reason of the last refusal
}

// RecordOutcome counts an operation as done or refused, according to err. A refusal does not fail the run, so it is
// returned as text for the timeline, with a nil error. whyRefused is empty unless the operation was refused.
func (c *Cluster) RecordOutcome(nemesis string, err error) (whyRefused string, failed error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.operations == nil {
		c.operations = make(operationCounts)
	}
	a := c.operations[nemesis]
	if a == nil {
		a = &OperationCounts{}
		c.operations[nemesis] = a
	}
	var refused *Refusal
	switch {
	case err == nil:
		a.Done++
		return "", nil
	case errors.As(err, &refused):
		if c.IsOnlyNemesis() { // otherwise the other nemesis may be the reason
			a.Refused++
			a.Last = refused.Why
		}
		return "skipped: " + refused.Error(), nil
	}
	return "", err
}

// Outcomes returns the counts of RecordOutcome, by nemesis. The caller may read them only while no nemesis runs.
func (c *Cluster) Outcomes() map[string]*OperationCounts {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.operations
}

// RecordViolation records a violated guarantee.
func (c *Cluster) RecordViolation(property, format string, args ...any) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.violations = append(c.violations,
		linearizability.Violation{Checker: property, What: fmt.Sprintf(format, args...)})
}

// TakeViolations returns the violations since the previous call.
func (c *Cluster) TakeViolations() []linearizability.Violation {
	c.mu.Lock()
	defer c.mu.Unlock()
	out := c.violations
	c.violations = nil
	return out
}

// IsOnlyNemesis reports whether the calling nemesis is the only active one. Only then may it expect the cluster to stay
// available.
func (c *Cluster) IsOnlyNemesis() bool { return !c.FaultsOverlap.Load() }

// Zones equals the default number of replicas, so each replica of a range can be in its own zone.
const Zones = 3
