package jepsen

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// This file contains the nemesis that relocates ranges to random nodes and transfers their leaderships.

const (
	// moveWorkers is the number of goroutines that relocate ranges, each one range at a time.
	moveWorkers = 2
	// moveTimeout is the time after which a worker cancels a relocation.
	moveTimeout = 20 * time.Second
	// moveGracePeriod is the time for which the heal waits for active relocations before it cancels them. Without it, a
	// run with short stages might complete no relocation, and would fail for that reason.
	moveGracePeriod = 5 * time.Second
)

// moveRanges relocates ranges and transfers leaderships in the background. The heal cancels the relocations that do not
// complete within moveGracePeriod.
func moveRanges(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
	work, end := context.WithCancel(context.WithoutCancel(ctx)) // the workers run until the heal
	stop := make(chan struct{})
	var wg sync.WaitGroup
	for range moveWorkers {
		r := base.NewRand(r.Uint64())
		wg.Go(func() {
			for sleepUnlessStopped(work, stop, changePause) {
				if r.Int63n(3) == 0 {
					c.transferOnce(work, r)
				} else {
					c.moveOnce(work, r)
				}
			}
		})
	}
	heal := func(ctx context.Context) error {
		close(stop)
		late := time.AfterFunc(moveGracePeriod, end)
		wg.Wait()
		late.Stop()
		end()
		return c.cancelMoves(ctx)
	}
	return fmt.Sprintf("%d workers relocate ranges and transfer leaderships", moveWorkers), heal, nil
}

// cancelMoves cancels every active relocation.
func (c *Cluster) cancelMoves(ctx context.Context) error {
	ops, err := c.runningOperations(ctx)
	for _, op := range ops {
		if op.Kind == metapb.OperationKind_OPERATION_KIND_RELOCATE {
			err = errors.Join(err, c.cancelOperation(ctx, op.OpId))
		}
	}
	return err
}

// drawRange returns a random range from the index, excluding Cairn's own ranges. It returns nil if there is none.
func (c *Cluster) drawRange(ctx context.Context, r *base.Rand) (*metapb.RangeDescriptor, error) {
	var all []*clusterpb.IndexedRange
	err := c.callNode(ctx, c.randomNode(r), changeTimeout, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		resp, err := cl.ListRanges(ctx, &clusterpb.ListRangesRequest{})
		all = slices.DeleteFunc(resp.GetRanges(), func(x *clusterpb.IndexedRange) bool {
			return base.KeyspaceID(x.Descriptor_.GetKeyspaceId()) < base.KeyspaceDefault
		})
		return err
	})
	if err != nil || len(all) == 0 {
		return nil, err
	}
	return all[r.Int63n(int64(len(all)))].Descriptor_, nil
}

// randomNode returns the index of a random node.
func (c *Cluster) randomNode(r *base.Rand) int { return int(r.Int63n(int64(len(c.Nodes)))) }

// moveOnce relocates a range to random nodes, sometimes with a chosen leader, and counts the outcome.
func (c *Cluster) moveOnce(ctx context.Context, r *base.Rand) {
	d, err := c.drawRange(ctx, r)
	if d == nil || err != nil {
		return
	}
	ask, cancel := c.withTimeout(ctx, changeTimeout)
	all, err := c.nodeRecords(ask)
	cancel()
	if err != nil {
		return
	}
	var candidates []uint64
	for _, m := range all {
		if isActive(m.Record) && !m.Record.Cordoned {
			candidates = append(candidates, m.Record.NodeId)
		}
	}
	if len(candidates) < zones {
		return
	}
	for i := range zones { // shuffle the first three
		j := i + int(r.Int63n(int64(len(candidates)-i)))
		candidates[i], candidates[j] = candidates[j], candidates[i]
	}
	op := &metapb.Operation{
		Kind:    metapb.OperationKind_OPERATION_KIND_RELOCATE,
		RangeId: d.GetRangeId(),
		Voters:  candidates[:zones],
	}
	if r.Int63n(2) == 0 {
		op.Leader = candidates[r.Int63n(zones)]
	}
	wait, cancel := c.withTimeout(ctx, moveTimeout)
	defer cancel()
	id, err := c.startOperation(wait, op)
	if err == nil && r.Int63n(5) == 0 { // the operation may be active or not started yet
		c.countChange(Changes{Moves: 1}, c.cancelOperation(wait, id))
		return
	}
	var got *metapb.Operation
	if err == nil {
		got, err = c.watchOperation(wait, id, operationEnded)
	}
	if err == nil && got.State == metapb.OperationState_OPERATION_STATE_DONE {
		c.checkMoved(ctx, d.GetRangeId(), op, got)
	}
	c.countChange(Changes{Moves: 1}, err)
	if err != nil && id != 0 && ctx.Err() == nil {
		undo, cancel := c.withTimeout(ctx, changeTimeout)
		defer cancel()
		_ = c.cancelOperation(undo, id) // if this fails, the heal cancels the operation
	}
}

// checkMoved checks that a completed relocation has moved the range. A later decision may have moved it again, so only
// a descriptor without any of the requested nodes is a violation.
func (c *Cluster) checkMoved(ctx context.Context, id uint64, want, got *metapb.Operation) {
	var current *metapb.RangeDescriptor
	err := c.callNode(ctx, 0 /* node */, changeTimeout, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		resp, err := cl.ListRanges(ctx, &clusterpb.ListRangesRequest{})
		for _, r := range resp.GetRanges() {
			if r.Descriptor_.GetRangeId() == id {
				current = r.Descriptor_
			}
		}
		return err
	})
	if err != nil || current == nil {
		return // no response, or the range was merged
	}
	isRequested := func(r *metapb.Replica) bool { return slices.Contains(want.Voters, r.NodeId) }
	if !slices.ContainsFunc(current.Replicas, isRequested) {
		c.recordViolation("completed relocations take effect", "range %d was relocated to %v (%s), but is on %v",
			id, want.Voters, got.Outcome, current.Replicas)
	}
}

// transferOnce transfers the leadership of a range to a random voter.
func (c *Cluster) transferOnce(ctx context.Context, r *base.Rand) {
	d, err := c.drawRange(ctx, r)
	if d == nil || err != nil {
		return
	}
	to := d.Replicas[r.Int63n(int64(len(d.Replicas)))].NodeId
	err = c.callNode(ctx, c.randomNode(r), changeTimeout, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		_, err := cl.TransferRange(ctx, &clusterpb.TransferRangeRequest{RangeId: d.GetRangeId(), ToNode: to})
		return err
	})
	c.countChange(Changes{Transfers: 1}, err)
}

// countChange counts a change by its outcome.
func (c *Cluster) countChange(done Changes, err error) {
	var refused *refusal
	switch code := status.Code(err); {
	case err == nil:
	case errors.As(err, &refused), code == codes.FailedPrecondition, code == codes.Aborted,
		code == codes.InvalidArgument, code == codes.NotFound:
		done = Changes{Refused: 1}
	default:
		done = Changes{Unanswered: 1}
	}
	c.rangeChanges.add(done)
}
