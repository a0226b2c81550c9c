package apply_test

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/raftgroup"
)

func freeze(at, left *metapb.RangeDescriptor) *kvpb.Command {
	return &kvpb.Command{
		NowMicros: 1000,
		Body:      &kvpb.Command_Freeze{Freeze: &kvpb.Freeze{ExpectedGeneration: at.Generation, Left: left}},
	}
}

func unfreeze(at, left *metapb.RangeDescriptor) *kvpb.Command {
	return &kvpb.Command{
		NowMicros: 1000,
		Body:      &kvpb.Command_Unfreeze{Unfreeze: &kvpb.Unfreeze{ExpectedGeneration: at.Generation, Left: left}},
	}
}

func merge(expected uint64, right *kvpb.FrozenRange) *kvpb.Command {
	return &kvpb.Command{
		NowMicros: 1000,
		Body:      &kvpb.Command_Merge{Merge: &kvpb.Merge{ExpectedGeneration: expected, Right: right}},
	}
}

func abortMerge(expected uint64) *kvpb.Command {
	return &kvpb.Command{
		NowMicros: 1000,
		Body:      &kvpb.Command_AbortMerge{AbortMerge: &kvpb.AbortMerge{ExpectedGeneration: expected}},
	}
}

func subsumed(expected uint64) *kvpb.Command {
	return &kvpb.Command{
		NowMicros: 1000,
		Body:      &kvpb.Command_Subsumed{Subsumed: &kvpb.Subsumed{ExpectedGeneration: expected}},
	}
}

// parseMerge parses a step of a merge. The proposer knows the current descriptor, except that the variants
// freeze-stale, unfreeze-stale, abort-stale and subsumed-stale expect generation 1.
//
//	freeze DESCRIPTOR    freeze for this left range
//	unfreeze DESCRIPTOR  unfreeze, given the range that has the left range's first key
//	merge                subsume the range of the last freeze, at the generation planned then
//	merge-now            the same, at the current generation
//	merge-of DESCRIPTOR  subsume this right range
//	abort
//	subsumed
//	bump REVISION
//	unpublish GENERATION DESCRIPTOR
//	unpublish-at KEY GENERATION
func (s *story) parseMerge(
	t *testing.T, verb, arg string, at *metapb.RangeDescriptor,
) (*kvpb.Command, *metapb.RangeDescriptor) {
	next := func(d *metapb.RangeDescriptor, err error) *metapb.RangeDescriptor {
		if err != nil {
			return at
		}
		return d
	}
	old := &metapb.RangeDescriptor{Generation: 1}
	switch first, second, _ := strings.Cut(arg, " "); verb {
	case "freeze":
		left := descriptor(t, arg)
		return freeze(at, left), next(desc.Freeze(left, at))
	case "freeze-stale":
		return freeze(old, descriptor(t, arg)), at
	case "unfreeze":
		left := descriptor(t, arg)
		return unfreeze(at, left), next(desc.Unfreeze(at, left))
	case "unfreeze-stale":
		return unfreeze(old, descriptor(t, arg)), at
	case "merge":
		planned := s.frozen.Descriptor_.Frozen.IntoGeneration
		if planned != at.Generation {
			return merge(planned, s.frozen), at
		}
		return merge(planned, s.frozen), next(desc.Merge(at, s.frozen.Descriptor_))
	case "merge-now":
		return merge(at.Generation, s.frozen), at
	case "merge-of":
		return merge(at.Generation, &kvpb.FrozenRange{Descriptor_: descriptor(t, arg), AppliedIndex: 12}), at
	case "abort":
		return abortMerge(at.Generation), next(desc.AbortMerge(at))
	case "abort-stale":
		return abortMerge(1), at
	case "subsumed":
		return subsumed(at.Generation), next(desc.FinishMerge(at))
	case "subsumed-stale":
		return subsumed(1), at
	case "bump":
		return &kvpb.Command{
			NowMicros: 1000,
			Body: &kvpb.Command_BumpRevision{
				BumpRevision: &kvpb.BumpRevision{Key: at.Start, Revision: number(t, first)},
			},
		}, at
	case "unpublish":
		return unpublish(route.DescriptorKey(descriptor(t, second)), number(t, first)), at
	case "unpublish-at":
		return unpublish([]byte(first), number(t, second)), at
	}
	if cmd := parseLease(t, verb, arg); cmd != nil {
		return cmd, at
	}
	t.Fatalf("unknown entry %q %q", verb, arg)
	return nil, nil
}

func number(t *testing.T, s string) (n int64) {
	_, err := fmt.Sscan(s, &n)
	must(t, err)
	return n
}

func unpublish(key []byte, generation int64) *kvpb.Command {
	return &kvpb.Command{NowMicros: 1000, Body: &kvpb.Command_UnpublishDescriptor{
		UnpublishDescriptor: &kvpb.UnpublishDescriptor{Key: key, Generation: uint64(generation)},
	}}
}

func (s *story) printMerge(b *strings.Builder, m proto.Message) {
	switch r := m.(type) {
	case *kvpb.FreezeResponse:
		s.frozen = r.Right
		fmt.Fprintf(b, "frozen at index %d, revision %d, compacted %d\n",
			r.Right.AppliedIndex, r.Right.Revision, r.Right.Compacted)
	case *kvpb.UnfreezeResponse:
		fmt.Fprintf(b, "unfrozen: %s\n", desc.Format(r.Descriptor_))
	case *kvpb.MergeResponse:
		fmt.Fprintf(b, "merged: %s\n", desc.Format(r.Descriptor_))
	case *kvpb.AbortMergeResponse:
		fmt.Fprintf(b, "aborted: %s\n", desc.Format(r.Descriptor_))
	case *kvpb.SubsumedResponse:
		fmt.Fprintf(b, "subsumed: %s\n", desc.Format(r.Descriptor_))
	case *kvpb.UnpublishDescriptorResponse:
		fmt.Fprintf(b, "deleted %v\n", r.Deleted)
	default:
		printLease(b, m)
	}
}

// drawMergeStep draws a legal or illegal step of a merge of d with a neighbour, and returns the resulting descriptor.
func drawMergeStep(t *rapid.T, d *metapb.RangeDescriptor) (*kvpb.Command, *metapb.RangeDescriptor) {
	left := desc.Clone(d)
	left.RangeId, left.Start, left.End, left.Frozen, left.Absorbing = d.RangeId+1<<40, nil, d.Start, nil, 0
	right := desc.Clone(d)
	right.RangeId, right.Start, right.End, right.Frozen, right.Absorbing = d.RangeId+2<<40, d.End, []byte("z"), nil, 0
	expected := desc.Clone(d)
	stale := rapid.IntRange(0, 3).Draw(t, "stale") == 0
	if stale {
		expected.Generation--
	}
	var cmd *kvpb.Command
	var next *metapb.RangeDescriptor
	var err error
	switch rapid.IntRange(0, 4).Draw(t, "step of a merge") {
	case 0:
		cmd = freeze(expected, left)
		next, err = desc.Freeze(left, d)
	case 1:
		left.Generation = d.GetFrozen().GetIntoGeneration() + rapid.Uint64Range(0, 2).Draw(t, "grown")
		cmd = unfreeze(expected, left)
		next, err = desc.Unfreeze(d, left)
	case 2:
		cmd = abortMerge(expected.Generation)
		next, err = desc.AbortMerge(d)
	case 3:
		cmd = subsumed(expected.Generation)
		next, err = desc.FinishMerge(d)
	case 4:
		right.Frozen = &metapb.Frozen{IntoRangeId: d.RangeId, IntoGeneration: d.Generation, IntoStart: d.Start}
		revision := rapid.Int64Range(1, 2000).Draw(t, "its revision")
		cmd = merge(expected.Generation, &kvpb.FrozenRange{
			Descriptor_:  right,
			AppliedIndex: 11,
			Revision:     revision,
			Compacted:    rapid.Int64Range(-1, revision).Draw(t, "its mark"),
		})
		next, err = desc.Merge(d, right)
	}
	if err != nil || stale || desc.IsFrozen(d) && next.Frozen != nil {
		return cmd, d
	}
	return cmd, next
}

// TestUncommittedMergeHasNoEffect: a merge whose batch is not committed leaves both ranges unchanged.
func TestUncommittedMergeHasNoEffect(t *testing.T) {
	eng := openEngine(t)
	left := bootstrap(t, eng, 1, descriptor(t, "r9 ks9 [b, k) gen 5: 1@n1 next 2"))
	right := bootstrap(t, eng, 1, descriptor(t, "r10 ks9 [k, p) gen 5: 1@n1 next 2 frozen for r9 gen 5 at b"))
	before, _ := right.storedState(t)
	cmd := merge(5, &kvpb.FrozenRange{
		Descriptor_:  right.machine.Descriptor(),
		AppliedIndex: apply.InitialIndex,
		Revision:     7,
		Compacted:    -1,
	})
	e := entry(t, apply.InitialIndex+1, raftgroup.ProposalID{Node: 1, Seq: 1}, cmd, nil)
	if err := left.apply(t, true, e); err != errDropped {
		t.Fatal(err)
	}
	if after, _ := right.storedState(t); !desc.Equal(after.Descriptor, before.Descriptor) ||
		desc.Format(left.machine.Descriptor()) != "r9 ks9 [b, k) gen 5: 1@n1 next 2" {
		t.Errorf("after an uncommitted merge: got %s and %s",
			desc.Format(left.machine.Descriptor()), desc.Format(after.Descriptor))
	}
	must(t, left.apply(t, false, e))
	if _, err := apply.ReadView(eng, base.RangeID(10)); err == nil {
		t.Error("the right range still exists after the merge")
	}
}
