package desc

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// A merge is a series of steps that two neighbours take in turn, each in its own log. The right range freezes, and
// records the generation at which the left range may subsume it. Then the left range either subsumes it, or increases
// its own generation by any other step (AbortMerge does only that), which rules the merge out. Only then may the right
// range unfreeze. So a single log decides the outcome.
//
// After it subsumed its neighbour, the left range allows no step but FinishMerge. Otherwise it could split again at the
// same key, and would look like a range that gave the merge up. Replicas of the right range that have not learned of
// the merge could then unfreeze, as long as a majority of them remains.

var (
	errFrozen    = errors.New("the range is frozen, because it is being merged into its left neighbor")
	errSubsuming = errors.New("the range has just subsumed its right neighbor, whose replicas are still being removed")
)

// IsFrozen reports whether the range rejects writes, because its left neighbour may subsume it at any time.
func IsFrozen(d *metapb.RangeDescriptor) bool { return d.GetFrozen() != nil }

// Freeze begins a merge of two neighbours on the same nodes. The right range allows no other step until Unfreeze.
func Freeze(left, right *metapb.RangeDescriptor) (*metapb.RangeDescriptor, error) {
	if err := Mergeable(left, right); err != nil {
		return nil, err
	}
	next := successor(right)
	next.Frozen = &metapb.Frozen{IntoRangeId: left.RangeId, IntoGeneration: left.Generation, IntoStart: left.Start}
	return next, nil
}

// Mergeable returns an error that explains why two ranges cannot be merged now, or nil.
func Mergeable(left, right *metapb.RangeDescriptor) error {
	switch {
	case !Adjacent(left, right):
		return fmt.Errorf("%s and %s are not adjacent", Format(left), Format(right))
	case checkIdle(left) != nil:
		return fmt.Errorf("left range: %w", checkIdle(left))
	case checkIdle(right) != nil:
		return fmt.Errorf("right range: %w", checkIdle(right))
	case !SameNodes(left, right):
		return errors.New("the ranges have replicas on different nodes, or learners")
	case right.Shard != nil:
		return checkShardsMergeable(left, right)
	}
	return nil
}

// Merge completes a merge: left subsumes right, which must be frozen for left's current generation.
func Merge(left, right *metapb.RangeDescriptor) (*metapb.RangeDescriptor, error) {
	f := right.GetFrozen()
	switch {
	case f == nil || f.IntoRangeId != left.GetRangeId() || f.IntoGeneration != left.GetGeneration():
		return nil, fmt.Errorf("%s is not frozen for generation %d of %s",
			base.RangeID(right.GetRangeId()), left.GetGeneration(), base.RangeID(left.GetRangeId()))
	case !Adjacent(left, right) || !SameNodes(left, right) || checkIdle(left) != nil:
		// This should be unreachable, because Freeze checked the same conditions at this generation.
		return nil, errors.New("the ranges are not adjacent with replicas on the same nodes")
	}
	next := successor(left)
	next.End, next.Absorbing = bytes.Clone(right.End), right.RangeId
	next.Generation = max(left.Generation, right.Generation) + 1 // replaces both in every cache and index
	next.Recovery = max(left.Recovery, right.Recovery)
	return next, nil
}

// FinishMerge allows other steps again once the replicas of the subsumed range are gone.
func FinishMerge(d *metapb.RangeDescriptor) (*metapb.RangeDescriptor, error) {
	if d.GetAbsorbing() == 0 {
		return nil, errors.New("the range has not subsumed another one")
	}
	next := successor(d)
	next.Absorbing = 0
	return next, nil
}

// AbortMerge aborts a merge: the higher generation of left invalidates every Merge planned before.
func AbortMerge(left *metapb.RangeDescriptor) (*metapb.RangeDescriptor, error) {
	if err := checkIdle(left); err != nil {
		return nil, err
	}
	return successor(left), nil
}

// Unfreeze unfreezes the range right. current is the descriptor of the range that now contains the left neighbour's
// first key. It must prove that right will never be subsumed.
func Unfreeze(right, current *metapb.RangeDescriptor) (*metapb.RangeDescriptor, error) {
	if MergeOutcome(right, current) != Aborted {
		return nil, fmt.Errorf("%s may still be merged, according to %s",
			base.RangeID(right.GetRangeId()), Format(current))
	}
	next := successor(right)
	next.Frozen = nil
	return next, nil
}

// Outcome is the outcome of a merge for the frozen range.
type Outcome int

// Possible outcomes.
const (
	Unknown   Outcome = iota // the descriptor is not conclusive: read a newer one
	Undecided                // the left neighbour may still subsume the range, or give up
	Aborted                  // the range will never be subsumed, and may unfreeze
	Merged                   // the range was subsumed: this replica is obsolete
)

// MergeOutcome returns the outcome of a merge for the frozen range right. current is the descriptor of the range that
// contains the left neighbour's first key, as read from that range's leader after the freeze. The comparison relies on
// two facts: a range keeps its ID and first key until it is subsumed itself, and its generation grows before it is
// subsumed.
func MergeOutcome(right, current *metapb.RangeDescriptor) Outcome {
	f, ks := right.GetFrozen(), base.KeyspaceID(right.GetKeyspaceId())
	switch {
	case f == nil || !Contains(current, ks, f.IntoStart) || current.RangeId == right.RangeId:
		return Unknown
	case Contains(current, ks, right.Start) && current.Generation > right.Generation:
		return Merged
	case Contains(current, ks, right.Start):
		return Unknown // from before right was split off
	case current.RangeId == f.IntoRangeId && current.Generation < f.IntoGeneration:
		return Unknown // older than the freeze
	case current.RangeId == f.IntoRangeId && current.Generation == f.IntoGeneration:
		return Undecided
	}
	// The left range has changed without subsuming right. (If it had subsumed right and split again at the same key,
	// most replicas of right would be gone, and the rest could not commit an Unfreeze.)
	return Aborted
}

// Adjacent reports whether right begins where left ends.
func Adjacent(left, right *metapb.RangeDescriptor) bool {
	return left.GetKeyspaceId() == right.GetKeyspaceId() && left.GetRangeId() != right.GetRangeId() &&
		len(left.GetEnd()) > 0 && bytes.Equal(left.GetEnd(), right.GetStart())
}

// SameNodes reports whether two ranges have voters and observers on the same nodes, and no other replicas.
func SameNodes(a, b *metapb.RangeDescriptor) bool {
	if len(a.GetReplicas()) != len(b.GetReplicas()) {
		return false
	}
	for _, r := range a.GetReplicas() {
		other := ReplicaOn(b, base.NodeID(r.NodeId))
		if r.Role != voter && r.Kind != Observer || other.GetRole() != r.Role || other.Kind != r.Kind {
			return false
		}
	}
	return true
}

// checkIdle returns an error if a change is in progress. Then only the step that ends it is legal.
func checkIdle(d *metapb.RangeDescriptor) error {
	switch {
	case Joint(d):
		return errJoint
	case ConvertingAcks(d):
		return errConverting
	case IsFrozen(d):
		return errFrozen
	case d.GetAbsorbing() != 0:
		return errSubsuming
	}
	return nil
}

// FrozenError returns the retryable error for requests to a frozen range, which will soon unfreeze or be subsumed.
func FrozenError(d *metapb.RangeDescriptor) error {
	return &base.Throttled{
		What:       base.RangeID(d.GetRangeId()).String() + " during a merge",
		RetryAfter: base.ThrottleRetry,
	}
}

func validateFrozen(d *metapb.RangeDescriptor) error {
	f := d.GetFrozen()
	switch {
	case d.Absorbing != 0 && (d.Absorbing == d.RangeId || Joint(d)):
		return fmt.Errorf("invalid subsumed range %s: it is the range itself, or the configuration is joint",
			base.RangeID(d.Absorbing))
	case f == nil:
		return nil
	case f.IntoRangeId == 0 || f.IntoRangeId == d.RangeId || f.IntoGeneration == 0:
		return fmt.Errorf("invalid freeze for generation %d of %s", f.IntoGeneration, base.RangeID(f.IntoRangeId))
	case len(d.Start) == 0 || Joint(d) || d.Absorbing != 0:
		return errors.New("the range is frozen, but has no left neighbor, or another change is in progress")
	}
	return nil
}
