// Package merge merges two neighbouring ranges, or ends a merge that another node began. A Run is a state machine
// without I/O: Next returns an action, and the driver performs the action and reports the result, until Next returns
// Done. The node and the simulator drive the same code.
//
// docs/explanation/life-of-a-split.md explains the steps, and why no crash leaves a gap or an overlap. In short: Begin
// freezes the right range, lets its nodes confirm that they have all of it on disk, and lets the left range subsume it.
// If that fails, the left range's log records that the merge is abandoned, and only then does the right range unfreeze.
// Resume ends the merge of a range that stays frozen after its driver died. Finish lets the left range change again,
// once most replicas of the right range are gone.
//
// Losing a Run does no harm, because the descriptors record its progress. Several Runs may exist for one range, on
// several nodes, because each step names the generation that it expects.
package merge

import (
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Step is the next action of a Run. Exactly one field is set.
type Step struct {
	Propose *Proposal
	Confirm *Confirm
	Lookup  *Lookup
	Done    *Done
}

// Proposal proposes a command to the range that holds Key. Report the result with Answered.
type Proposal struct {
	Keyspace base.KeyspaceID
	Key      []byte
	Command  *kvpb.Command
}

// Confirm asks nodes whether their replicas of a range have durably applied a generation. Report the number of
// confirmations with Confirmed, as soon as Need nodes have confirmed.
type Confirm struct {
	Nodes      []base.NodeID
	Range      base.RangeID
	Generation base.Generation
	Need       int
}

// Lookup reads the descriptor of the range that holds Key, linearizably, from that range. Report it with Found.
type Lookup struct {
	Keyspace base.KeyspaceID
	Key      []byte
}

// Done ends a Run. Merged is the left range's descriptor if the merge has happened, now or earlier. Otherwise Err is
// the reason, or says that the outcome is unknown.
type Done struct {
	Merged *metapb.RangeDescriptor
	Err    error
}

// ErrAborted means that the merge was abandoned. Both ranges continue as before.
var ErrAborted = errors.New("merge abandoned")

// maxSteps limits the lookups and proposals of a Run. It allows for a few retries after conflicts with other Runs.
const maxSteps = 16

// Run is a merge in progress.
type Run struct {
	left, right *metapb.RangeDescriptor // right is nil in a Run that Finish created
	frozen      *kvpb.FrozenRange
	leftStop    *kvpb.ShardStop
	next        Step
	abortReason error // why the merge is abandoned
	budget      int   // how many more lookups and proposals are allowed
}

// Begin merges right into left.
func Begin(left, right *metapb.RangeDescriptor) *Run {
	return BeginShards(left, right, nil /* leftStop */, nil /* rightStop */)
}

// BeginShards is Begin for two shards whose leaders have stopped.
func BeginShards(left, right *metapb.RangeDescriptor, leftStop, rightStop *kvpb.ShardStop) *Run {
	r := &Run{left: left, right: right, leftStop: leftStop, budget: maxSteps}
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

// Resume ends the merge for which right is frozen. It never proposes the merge itself. If the left range has not
// subsumed right yet, Resume aborts the merge and unfreezes right.
func Resume(right *metapb.RangeDescriptor) *Run {
	r := &Run{right: right, budget: maxSteps}
	if !desc.IsFrozen(right) {
		return r.end(nil, fmt.Errorf("%s is not frozen", base.RangeID(right.RangeId)))
	}
	r.lookUpLeft()
	return r
}

// Finish lets left change again after it has subsumed another range.
func Finish(left *metapb.RangeDescriptor) *Run {
	r := &Run{left: left, budget: maxSteps}
	if left.Absorbing == 0 {
		return r.end(left, nil)
	}
	isObserver := func(n base.NodeID) bool { return desc.ReplicaOn(left, n).Kind == desc.Observer }
	nodes := slices.DeleteFunc(nodesOf(left), isObserver)
	r.confirm(left, nodes, len(nodes)/2+1)
	return r
}

// Next returns the next action.
func (r *Run) Next() Step { return r.next }

// Answered reports the result of the proposal.
func (r *Run) Answered(m proto.Message, err error) {
	var ambiguous *base.Ambiguous
	if errors.As(err, &ambiguous) || r.budget <= 0 {
		// The proposal may have been applied. If the right range stays frozen, its leader calls Resume after a while.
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
		r.end(nil, r.abortError()) // another Run has unfrozen it
		return
	}
	r.onRefused(err)
}

// onRefused continues after a proposal that changed nothing, or whose effect must be looked up.
func (r *Run) onRefused(err error) {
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

func (r *Run) onFrozen(f *kvpb.FrozenRange) {
	r.frozen, r.right = f, f.Descriptor_
	nodes := nodesOf(r.right)
	r.confirm(r.right, nodes, len(nodes))
}

// Confirmed reports the number of nodes that confirmed.
func (r *Run) Confirmed(n int) {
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
func (r *Run) Found(current *metapb.RangeDescriptor, err error) {
	if r.budget--; err != nil || r.budget <= 0 {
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

func (r *Run) abortError() error {
	if r.abortReason == nil {
		return ErrAborted
	}
	return fmt.Errorf("%w: %w", ErrAborted, r.abortReason)
}

func (r *Run) proposeAbort(left *metapb.RangeDescriptor) {
	r.propose(left, &kvpb.Command{
		Body: &kvpb.Command_AbortMerge{AbortMerge: &kvpb.AbortMerge{ExpectedGeneration: left.Generation}},
	})
}

func (r *Run) propose(to *metapb.RangeDescriptor, cmd *kvpb.Command) {
	r.next = Step{Propose: &Proposal{Keyspace: base.KeyspaceID(to.KeyspaceId), Key: to.Start, Command: cmd}}
}

func (r *Run) confirm(d *metapb.RangeDescriptor, nodes []base.NodeID, need int) {
	r.next = Step{
		Confirm: &Confirm{Nodes: nodes, Range: base.RangeID(d.RangeId), Generation: desc.Generation(d), Need: need},
	}
}

func (r *Run) lookUpLeft() {
	r.next = Step{
		Lookup: &Lookup{Keyspace: base.KeyspaceID(r.right.KeyspaceId), Key: r.right.GetFrozen().GetIntoStart()},
	}
}

func (r *Run) end(merged *metapb.RangeDescriptor, err error) *Run {
	r.next = Step{Done: &Done{Merged: merged, Err: err}}
	return r
}

func nodesOf(d *metapb.RangeDescriptor) (nodes []base.NodeID) {
	for _, rep := range d.Replicas {
		nodes = append(nodes, base.NodeID(rep.NodeId))
	}
	return nodes
}
