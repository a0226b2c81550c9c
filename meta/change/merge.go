package change

import (
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

// MergeStep is the next action of a Merge. Exactly one field is set.
type MergeStep struct {
	Propose *MergeProposal
	Confirm *MergeConfirm
	Lookup  *MergeLookup
	Done    *MergeDone
}

// MergeProposal proposes a command to the range that holds Key. Report the result with Answered.
type MergeProposal struct {
	Keyspace base.KeyspaceID
	Key      []byte
	Command  *kvpb.Command
}

// MergeConfirm asks nodes whether their replicas of a range have durably applied a generation. Report the number of
// confirmations with Confirmed, as soon as Need nodes have confirmed.
type MergeConfirm struct {
	Nodes      []base.NodeID
	Range      base.RangeID
	Generation base.Generation
	Need       int
}

// MergeLookup reads the descriptor of the range that holds Key, linearizably, from that range. Report it with Found.
type MergeLookup struct {
	Keyspace base.KeyspaceID
	Key      []byte
}

// MergeDone ends a Merge. Merged is the left range's descriptor if the merge has happened, now or earlier. Otherwise
// Err is the reason, or says that the outcome is unknown.
type MergeDone struct {
	Merged *metapb.RangeDescriptor
	Err    error
}

// ErrMergeAborted means that the merge was abandoned. Both ranges continue as before.
var ErrMergeAborted = errors.New("merge abandoned")

// maxMergeSteps limits the lookups and proposals of a Merge. It allows for a few retries after conflicts with other
// Merges.
const maxMergeSteps = 16

// Merge is a merge in progress.
type Merge struct {
	left, right *metapb.RangeDescriptor // right is nil in a Merge that FinishMerge created
	frozen      *kvpb.FrozenRange
	leftStop    *kvpb.ShardStop
	next        MergeStep
	abortReason error // why the merge is abandoned
	budget      int   // how many more lookups and proposals are allowed
}

// BeginMerge merges right into left.
func BeginMerge(left, right *metapb.RangeDescriptor) *Merge {
	return BeginShardMerge(left, right, nil /* leftStop */, nil /* rightStop */)
}

// BeginShardMerge is BeginMerge for two shards whose leaders have stopped.
func BeginShardMerge(left, right *metapb.RangeDescriptor, leftStop, rightStop *kvpb.ShardStop) *Merge {
	r := &Merge{left: left, right: right, leftStop: leftStop, budget: maxMergeSteps}
	if err := desc.Mergeable(left, right); err != nil {
		return r.end(nil, err)
	}
	r.propose(right, &kvpb.Command{
		Body: &kvpb.Command_Freeze{
			Freeze: &kvpb.Freeze{ExpectedGeneration: right.Generation, Left: left, Stop: rightStop},
		},
	})
	return r
}

// ResumeMerge ends the merge for which right is frozen. It never proposes the merge itself. If the left range has not
// subsumed right yet, ResumeMerge aborts the merge and unfreezes right.
func ResumeMerge(right *metapb.RangeDescriptor) *Merge {
	r := &Merge{right: right, budget: maxMergeSteps}
	if !desc.IsFrozen(right) {
		return r.end(nil, fmt.Errorf("%s is not frozen", base.RangeID(right.RangeId)))
	}
	r.lookUpLeft()
	return r
}

// FinishMerge lets left change again after it has subsumed another range.
func FinishMerge(left *metapb.RangeDescriptor) *Merge {
	r := &Merge{left: left, budget: maxMergeSteps}
	if left.Absorbing == 0 {
		return r.end(left, nil)
	}
	isObserver := func(n base.NodeID) bool { return desc.ReplicaOn(left, n).Kind == desc.Observer }
	nodes := slices.DeleteFunc(nodesOf(left), isObserver)
	r.confirm(left, nodes, len(nodes)/2+1)
	return r
}

// Next returns the next action.
func (r *Merge) Next() MergeStep { return r.next }

// Answered reports the result of the proposal.
func (r *Merge) Answered(m proto.Message, err error) {
	var ambiguous *base.Ambiguous
	if errors.As(err, &ambiguous) || r.budget <= 0 {
		// The proposal may have been applied. If the right range stays frozen, its leader calls ResumeMerge after a
		// while.
		r.end(nil, err)
		return
	}
	r.budget--
	switch m := m.(type) {
	case *kvpb.FreezeResponse:
		if err == nil {
			r.onFrozen(m.Right)
			return
		}
	case *kvpb.MergeResponse:
		if err == nil {
			r.end(m.Descriptor_, nil)
			return
		}
	case *kvpb.SubsumedResponse:
		if err == nil {
			r.end(m.Descriptor_, nil)
			return
		}
	case *kvpb.UnfreezeResponse:
		if err == nil {
			r.end(nil, r.abortError())
			return
		}
	}
	var stale *base.StaleGeneration
	if _, unfreeze := r.next.Propose.Command.Body.(*kvpb.Command_Unfreeze); unfreeze && errors.As(err, &stale) {
		r.end(nil, r.abortError()) // another Merge has unfrozen it
		return
	}
	r.onRefused(err)
}

// onRefused continues after a proposal that changed nothing, or whose effect must be looked up.
func (r *Merge) onRefused(err error) {
	switch {
	case r.frozen == nil && !desc.IsFrozen(r.right):
		r.end(nil, err) // nothing has started
	default:
		if r.abortReason == nil {
			r.abortReason = err
		}
		r.lookUpLeft()
	}
}

func (r *Merge) onFrozen(f *kvpb.FrozenRange) {
	r.frozen, r.right = f, f.Descriptor_
	nodes := nodesOf(r.right)
	r.confirm(r.right, nodes, len(nodes))
}

// Confirmed reports the number of nodes that confirmed.
func (r *Merge) Confirmed(n int) {
	need := r.next.Confirm.Need
	switch {
	case r.right == nil && n < need:
		r.end(nil, fmt.Errorf("%d of %d nodes have not applied the merge yet", need-n, need))
	case r.right == nil:
		r.propose(r.left, &kvpb.Command{
			Body: &kvpb.Command_Subsumed{Subsumed: &kvpb.Subsumed{ExpectedGeneration: r.left.Generation}},
		})
	case n < need:
		r.abortReason = fmt.Errorf("%d of %d nodes have not confirmed that their replicas are complete", need-n, need)
		r.proposeAbort(r.left)
	default:
		r.propose(r.left, &kvpb.Command{
			Body: &kvpb.Command_Merge{
				Merge: &kvpb.Merge{ExpectedGeneration: r.left.Generation, Right: r.frozen, Stop: r.leftStop},
			},
		})
	}
}

// Found reports the range that now holds the left range's first key.
func (r *Merge) Found(current *metapb.RangeDescriptor, err error) {
	r.budget--
	if err != nil || r.budget <= 0 {
		r.end(nil, errors.Join(errNotResolved, err))
		return
	}
	switch desc.MergeOutcome(r.right, current) {
	case desc.Merged:
		r.end(current, nil)
	case desc.Undecided:
		r.proposeAbort(current)
	case desc.Aborted:
		r.propose(r.right, &kvpb.Command{
			Body: &kvpb.Command_Unfreeze{
				Unfreeze: &kvpb.Unfreeze{ExpectedGeneration: r.right.Generation, Left: current},
			},
		})
	default:
		r.end(nil, errNotResolved)
	}
}

var errNotResolved = errors.New("the outcome of the merge is not known yet")

func (r *Merge) abortError() error {
	if r.abortReason == nil {
		return ErrMergeAborted
	}
	return fmt.Errorf("%w: %w", ErrMergeAborted, r.abortReason)
}

func (r *Merge) proposeAbort(left *metapb.RangeDescriptor) {
	r.propose(left, &kvpb.Command{
		Body: &kvpb.Command_AbortMerge{AbortMerge: &kvpb.AbortMerge{ExpectedGeneration: left.Generation}},
	})
}

func (r *Merge) propose(to *metapb.RangeDescriptor, cmd *kvpb.Command) {
	r.next = MergeStep{Propose: &MergeProposal{Keyspace: base.KeyspaceID(to.KeyspaceId), Key: to.Start, Command: cmd}}
}

func (r *Merge) confirm(d *metapb.RangeDescriptor, nodes []base.NodeID, need int) {
	r.next = MergeStep{
		Confirm: &MergeConfirm{
			Nodes:      nodes,
			Range:      base.RangeID(d.RangeId),
			Generation: desc.Generation(d),
			Need:       need,
		},
	}
}

func (r *Merge) lookUpLeft() {
	r.next = MergeStep{
		Lookup: &MergeLookup{Keyspace: base.KeyspaceID(r.right.KeyspaceId), Key: r.right.GetFrozen().GetIntoStart()},
	}
}

func (r *Merge) end(merged *metapb.RangeDescriptor, err error) *Merge {
	r.next = MergeStep{Done: &MergeDone{Merged: merged, Err: err}}
	return r
}

func nodesOf(d *metapb.RangeDescriptor) (nodes []base.NodeID) {
	for _, rep := range d.Replicas {
		nodes = append(nodes, base.NodeID(rep.NodeId))
	}
	return nodes
}
