package apply

import (
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/desc"
)

// The commands of a merge. See meta/desc/merge.go for the steps and docs/design/ranges.md for an
// overview. As in a split, the data stays in place: Merge extends the left descriptor and deletes the right-hand
// range's local state in the same batch. The command carries the state of the right range, because the log of the left
// must not depend on anything else. The proposer must ensure that the right range's keys are present and durable on all
// replicas. The store checks this.
//
// Neither range may have an intent: the left range's revision must stay below its intent's ceiling (meta/txn), and a
// merge may raise that revision.

// freeze stops all changes to the range, so that its left neighbor can subsume it.
func (p *pass) freeze(c *kvpb.Freeze) (cmdResult, error) {
	if c.GetExpectedGeneration() != p.desc.Generation {
		return refused(p.staleError())
	}
	if p.bulk != nil {
		return refused(p.bulkDeleteError("range"))
	}
	if p.intents != nil {
		return refused(p.lockedError())
	}
	next, err := desc.Freeze(c.GetLeft(), p.desc)
	if desc.Partitioned(p.desc) {
		next, err = desc.FreezeShard(c.Left, p.desc, c.Stop)
	}
	if err != nil {
		return refused(fmt.Errorf("freeze %s: %w", p.id, err))
	}
	p.desc = next
	return cmdResult{response: &kvpb.FreezeResponse{Right: &kvpb.FrozenRange{
		Descriptor_: next, AppliedIndex: p.applied.index + 1,
		Revision: int64(p.counters.Revision), Compacted: int64(p.counters.Compacted),
	}}}, nil
}

// unfreeze reverts freeze.
func (p *pass) unfreeze(c *kvpb.Unfreeze) (cmdResult, error) {
	if c.GetExpectedGeneration() != p.desc.Generation {
		return refused(p.staleError())
	}
	next, err := desc.Unfreeze(p.desc, c.GetLeft())
	if err != nil {
		return refused(fmt.Errorf("unfreeze %s: %w", p.id, err))
	}
	p.desc = next
	return cmdResult{response: &kvpb.UnfreezeResponse{Descriptor_: next}}, nil
}

// merge subsumes the right neighbor.
func (p *pass) merge(c *kvpb.Merge) (cmdResult, error) {
	if c.GetExpectedGeneration() != p.desc.Generation {
		return refused(p.staleError())
	}
	if p.intents != nil { // the right range's revision may be above the intent's ceiling
		return refused(p.lockedError())
	}
	right := c.GetRight().GetDescriptor_()
	next, err := desc.Merge(p.desc, right)
	if desc.Partitioned(p.desc) {
		next, err = desc.MergeShards(p.desc, right, c.Stop)
	}
	if err != nil {
		return refused(fmt.Errorf("merge into %s: %w", p.id, err))
	}
	// Close the iterator, so that the next read opens a new one and sees all that was applied to the right range.
	if err := p.data.Close(); err != nil {
		return cmdResult{}, err
	}
	if err := p.mergeLeases(base.RangeID(right.RangeId)); err != nil {
		return cmdResult{}, err
	}
	if err := p.mergeRecords(base.RangeID(right.RangeId)); err != nil {
		return cmdResult{}, err
	}
	localState := keys.RangeLocalSpan(base.RangeID(right.RangeId))
	if err := p.batch.DeleteRange(localState.Start, localState.End); err != nil {
		return cmdResult{}, err
	}
	p.desc = next
	p.counters.Revision = max(p.counters.Revision, base.Revision(c.Right.Revision))
	p.counters.Compacted = max(p.counters.Compacted, base.Revision(c.Right.Compacted))
	p.resetCaches() // the caches lack the right range's keys and leases
	p.out.Merges = append(p.out.Merges, c.Right)
	return cmdResult{response: &kvpb.MergeResponse{Descriptor_: next}}, nil
}

// abortMerge invalidates all earlier plans to merge with a right neighbor.
func (p *pass) abortMerge(c *kvpb.AbortMerge) (cmdResult, error) {
	next, err := p.advanceDescriptor(c.GetExpectedGeneration(), desc.AbortMerge)
	if err != nil {
		return refused(err)
	}
	return cmdResult{response: &kvpb.AbortMergeResponse{Descriptor_: next}}, nil
}

// finishMerge completes a merge on the left range.
func (p *pass) finishMerge(c *kvpb.Subsumed) (cmdResult, error) {
	next, err := p.advanceDescriptor(c.GetExpectedGeneration(), desc.FinishMerge)
	if err != nil {
		return refused(err)
	}
	return cmdResult{response: &kvpb.SubsumedResponse{Descriptor_: next}}, nil
}

// advanceDescriptor replaces the descriptor with the result of step, if the generation is current.
func (p *pass) advanceDescriptor(
	expected uint64, step func(*metapb.RangeDescriptor) (*metapb.RangeDescriptor, error),
) (*metapb.RangeDescriptor, error) {
	if expected != p.desc.Generation {
		return nil, p.staleError()
	}
	next, err := step(p.desc)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", p.id, err)
	}
	p.desc = next
	return next, nil
}

func (p *pass) staleError() error { return &base.StaleGeneration{Range: p.id, Current: p.desc} }
