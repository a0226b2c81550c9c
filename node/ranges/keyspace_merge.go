package ranges

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
)

// Merge merges the range that holds key with its right neighbor, after moving the neighbor's replicas to the same
// nodes. With dryRun it only returns the expected result.
func (m *Keyspaces) Merge(ctx context.Context, name string, key []byte, dryRun bool) (*metapb.RangeDescriptor, error) {
	ks, err := m.findAny(ctx, name)
	if err != nil {
		return nil, err
	}
	if splits, err := m.cfg.Cluster.CanSplit(ctx, ks); err != nil {
		return nil, err
	} else if !splits {
		return nil, status.Errorf(codes.FailedPrecondition,
			"keyspace %s always has a single range: only ranges of sharded keyspaces can be merged", name)
	}
	left, right, err := m.neighbors(ctx, ks, key)
	if err != nil {
		return nil, err
	}
	if dryRun {
		whole := desc.Clone(left)
		whole.End, whole.Generation = right.End, max(left.Generation, right.Generation)+2
		return whole, nil
	}
	for tries := 1; ; tries++ {
		left, right, err = m.align(ctx, key, left, right)
		if err != nil {
			return nil, err
		}
		whole, err := m.MergeNow(ctx, left, right)
		if err == nil {
			return whole, nil
		}
		aborted := status.Errorf(codes.Aborted, "merge of %s and %s aborted, and any changes are being reverted: %v",
			base.RangeID(left.RangeId), base.RangeID(right.RangeId), err)
		var stale *base.StaleGeneration
		if !errors.As(err, &stale) || tries == alignTries {
			return nil, aborted
		}
		// The planner may have moved one of the ranges. After a split or another merge, the caller has to decide again.
		nextLeft, nextRight, err := m.neighbors(ctx, ks, key)
		if err != nil || !desc.SameSpan(left, nextLeft) || !desc.SameSpan(right, nextRight) {
			return nil, aborted
		}
		left, right = nextLeft, nextRight
	}
}

// align tries to move right to the nodes of left, which holds key. It returns both ranges as they are afterwards.
func (m *Keyspaces) align(
	ctx context.Context, key []byte, left, right *metapb.RangeDescriptor,
) (_, _ *metapb.RangeDescriptor, err error) {
	for tries := 0; tries < alignTries && !desc.SameNodes(left, right); tries++ {
		if err := m.cfg.Cluster.Align(ctx, right, left); err != nil {
			return nil, nil, err
		}
		left, right, err = m.neighbors(ctx, base.KeyspaceID(left.KeyspaceId), key)
		if err != nil {
			return nil, nil, err
		}
	}
	return left, right, nil
}

// neighbors returns the range that holds key and its right neighbor.
func (m *Keyspaces) neighbors(
	ctx context.Context, ks base.KeyspaceID, key []byte,
) (left, right *metapb.RangeDescriptor, err error) {
	if left, err = m.awaitStable(ctx, ks, key); err != nil {
		return nil, nil, err
	}
	if len(left.End) == 0 {
		return nil, nil, status.Errorf(codes.FailedPrecondition,
			"%s is the last range of its keyspace and has no right neighbour to merge", base.RangeID(left.RangeId))
	}
	right, err = m.awaitStable(ctx, ks, left.End)
	return left, right, err
}

// awaitStable returns the range that holds key once it has no merge and no replica change in progress. It finishes a
// merge that is already decided. Otherwise it waits for up to 2*MergeFreezeTimeout: once for the node that runs the
// merge, and once more for the range's leader to end an abandoned merge. Most replica changes end sooner.
func (m *Keyspaces) awaitStable(ctx context.Context, ks base.KeyspaceID, key []byte) (*metapb.RangeDescriptor, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*MergeFreezeTimeout)
	defer cancel()
	tick := time.NewTicker(alignPoll)
	defer tick.Stop()
	for {
		d, err := m.cfg.Cluster.Descriptor(ctx, ks, key)
		moving := slices.ContainsFunc(d.GetReplicas(), func(r *metapb.Replica) bool {
			return r.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER && r.Kind != desc.Observer
		})
		switch {
		case err != nil || !desc.IsFrozen(d) && d.Absorbing == 0 && !moving:
			return d, err
		case d.Absorbing != 0:
			if _, err := m.FinishMerge(ctx, d); err == nil {
				continue
			}
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil, status.Errorf(codes.Unavailable,
				"%s has an unfinished merge or replica change: check it with cairn range ls, and try again",
				base.RangeID(d.RangeId))
		}
	}
}

// MergeNow merges two neighbors. It fails if either range no longer has the generation of the given descriptor.
func (m *Keyspaces) MergeNow(
	ctx context.Context, left, right *metapb.RangeDescriptor,
) (*metapb.RangeDescriptor, error) {
	return m.drive(ctx, change.BeginMerge(left, right))
}

// ResolveMerge abandons the merge that has frozen the given right-hand range, unless the left range has already
// subsumed it. It returns nil if the merge was abandoned.
func (m *Keyspaces) ResolveMerge(ctx context.Context, right *metapb.RangeDescriptor) (*metapb.RangeDescriptor, error) {
	return m.drive(ctx, change.ResumeMerge(right))
}

// FinishMerge lets a range change again after it has subsumed its neighbor.
func (m *Keyspaces) FinishMerge(ctx context.Context, left *metapb.RangeDescriptor) (*metapb.RangeDescriptor, error) {
	return m.drive(ctx, change.FinishMerge(left))
}

// drive executes the steps of a merge.
func (m *Keyspaces) drive(ctx context.Context, run *change.Merge) (*metapb.RangeDescriptor, error) {
	for {
		switch step := run.Next(); {
		case step.Propose != nil:
			run.Answered(m.cfg.Cluster.Write(ctx, step.Propose.Keyspace, step.Propose.Key, step.Propose.Command))
		case step.Confirm != nil:
			run.Confirmed(m.confirm(ctx, step.Confirm))
		case step.Lookup != nil:
			run.Found(m.cfg.Cluster.Descriptor(ctx, step.Lookup.Keyspace, step.Lookup.Key))
		default:
			return step.Done.Merged, step.Done.Err
		}
	}
}

// confirm asks c.Nodes in parallel whether they have applied c.Generation. It returns the number of confirmations, as
// soon as there are c.Need of them, and at the latest after MergeConfirmTime.
func (m *Keyspaces) confirm(ctx context.Context, c *change.MergeConfirm) int {
	ctx, cancel := context.WithTimeout(ctx, MergeConfirmTime)
	defer cancel()
	var confirmed atomic.Int64
	inParallel(c.Nodes, func(n base.NodeID) error {
		err := m.cfg.Cluster.AwaitGeneration(ctx, n, c.Range, c.Generation)
		if err == nil && confirmed.Add(1) >= int64(c.Need) {
			cancel()
		}
		return err
	})
	return int(confirmed.Load())
}
