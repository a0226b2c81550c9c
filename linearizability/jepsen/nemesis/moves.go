package nemesis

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
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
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
func moveRanges(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	work, end := context.WithCancel(context.WithoutCancel(ctx)) // the workers run until the heal
	stop := make(chan struct{})
	var wg sync.WaitGroup
	for range moveWorkers {
		r := base.NewRand(r.Uint64())
		wg.Go(func() {
			for cluster.SleepUnlessStopped(work, stop, changePause(c)) {
				if r.Int63n(3) == 0 {
					transferOnce(work, c, r)
				} else {
					moveOnce(work, c, r)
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
		return cancelMoves(ctx, c)
	}
	return fmt.Sprintf("%d workers relocate ranges and transfer leaderships", moveWorkers), heal, nil
}

// cancelMoves cancels every active relocation.
func cancelMoves(ctx context.Context, c *cluster.Cluster) error {
	ops, err := c.RunningOperations(ctx)
	for _, op := range ops {
		if op.Kind == metapb.OperationKind_OPERATION_KIND_RELOCATE {
			err = errors.Join(err, c.CancelOperation(ctx, op.OpId))
		}
	}
	return err
}

// drawRange returns a random range from the index, or nil if there is none. In virtual time, that is sometimes one of
// Cairn's own ranges, whose leaders run the schedulers and the operations.
func drawRange(ctx context.Context, c *cluster.Cluster, r *base.Rand) (*metapb.RangeDescriptor, error) {
	var all []*clusterpb.IndexedRange
	own := c.Machines != nil && cluster.OneIn(r, 4)
	err := c.CallNode(ctx, c.RandomNode(r), cluster.ChangeTimeout,
		func(ctx context.Context, cl clusterpb.ClusterClient) error {
			resp, err := cl.ListRanges(ctx, &clusterpb.ListRangesRequest{})
			all = slices.DeleteFunc(resp.GetRanges(), func(x *clusterpb.IndexedRange) bool {
				isOwn := base.KeyspaceID(x.Descriptor_.GetKeyspaceId()) < base.KeyspaceDefault
				return isOwn != own
			})
			return err
		})
	if err != nil || len(all) == 0 {
		return nil, err
	}
	return all[r.Int63n(int64(len(all)))].Descriptor_, nil
}

// moveOnce relocates a range to random nodes, sometimes with a chosen leader, and counts the outcome.
func moveOnce(ctx context.Context, c *cluster.Cluster, r *base.Rand) {
	d, err := drawRange(ctx, c, r)
	if d == nil || err != nil {
		return
	}
	ask, cancel := c.WithTimeout(ctx, cluster.ChangeTimeout)
	all, err := c.NodeRecords(ask)
	cancel()
	if err != nil {
		return
	}
	var candidates []uint64
	for _, m := range all {
		if cluster.IsActive(m.Record) && !m.Record.Cordoned {
			candidates = append(candidates, m.Record.NodeId)
		}
	}
	if len(candidates) < cluster.Zones {
		return
	}
	for i := range cluster.Zones { // shuffle the first three
		j := i + int(r.Int63n(int64(len(candidates)-i)))
		candidates[i], candidates[j] = candidates[j], candidates[i]
	}
	op := &metapb.Operation{
		Kind:    metapb.OperationKind_OPERATION_KIND_RELOCATE,
		RangeId: d.GetRangeId(),
		Voters:  candidates[:cluster.Zones],
	}
	if r.Int63n(2) == 0 {
		op.Leader = candidates[r.Int63n(cluster.Zones)]
	}
	wait, cancel := c.WithTimeout(ctx, moveTimeout)
	defer cancel()
	id, err := c.StartOperation(wait, op)
	if err == nil && r.Int63n(5) == 0 { // the operation may be active or not started yet
		countChange(c, cluster.Changes{Moves: 1}, c.CancelOperation(wait, id))
		return
	}
	var got *metapb.Operation
	if err == nil {
		got, err = c.WatchOperation(wait, id, cluster.OperationEnded)
	}
	if err == nil && got.State == metapb.OperationState_OPERATION_STATE_DONE {
		checkMoved(ctx, c, d.GetRangeId(), op, got)
	}
	countChange(c, cluster.Changes{Moves: 1}, err)
	if err != nil && id != 0 && ctx.Err() == nil {
		undo, cancel := c.WithTimeout(ctx, cluster.ChangeTimeout)
		defer cancel()
		_ = c.CancelOperation(undo, id) // if this fails, the heal cancels the operation
	}
}

// checkMoved checks that a completed relocation has moved the range. A later decision may have moved it again, so only
// a descriptor without any of the requested nodes is a violation.
func checkMoved(ctx context.Context, c *cluster.Cluster, id uint64, want, got *metapb.Operation) {
	var current *metapb.RangeDescriptor
	err := c.CallNode(ctx, 0 /* node */, cluster.ChangeTimeout,
		func(ctx context.Context, cl clusterpb.ClusterClient) error {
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
		c.RecordViolation("completed relocations take effect", "range %d was relocated to %v (%s), but is on %v",
			id, want.Voters, got.Outcome, current.Replicas)
	}
}

// transferOnce transfers the leadership of a range to a random voter.
func transferOnce(ctx context.Context, c *cluster.Cluster, r *base.Rand) {
	d, err := drawRange(ctx, c, r)
	if d == nil || err != nil {
		return
	}
	to := d.Replicas[r.Int63n(int64(len(d.Replicas)))].NodeId
	err = c.CallNode(ctx, c.RandomNode(r), cluster.ChangeTimeout,
		func(ctx context.Context, cl clusterpb.ClusterClient) error {
			_, err := cl.TransferRange(ctx, &clusterpb.TransferRangeRequest{RangeId: d.GetRangeId(), ToNode: to})
			return err
		})
	countChange(c, cluster.Changes{Transfers: 1}, err)
}

// countChange counts a change by its outcome.
func countChange(c *cluster.Cluster, done cluster.Changes, err error) {
	var refused *cluster.Refusal
	switch code := status.Code(err); {
	case err == nil:
	case errors.As(err, &refused), code == codes.FailedPrecondition, code == codes.Aborted,
		code == codes.InvalidArgument, code == codes.NotFound:
		done = cluster.Changes{Refused: 1}
	default:
		done = cluster.Changes{Unanswered: 1}
	}
	c.RangeChanges.Add(done)
}
