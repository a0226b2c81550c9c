package desc_test

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
)

// drawPair draws a range of voters, and two neighbours on the same nodes that result from its split and further steps.
func drawPair(t *rapid.T) (whole, left, right *metapb.RangeDescriptor) {
	whole = desctest.First(9, 9)
	for node := range rapid.IntRange(0, 4).Draw(t, "more nodes") {
		whole = upReplicate(t, whole, uint64(node)+2)
	}
	whole.Start, whole.End = []byte("b"), []byte("x")
	if rapid.Bool().Draw(t, "all") {
		whole.Start, whole.End = nil, nil
	}
	left, right, err := desc.Split(whole, []byte("k"), 10)
	if err != nil {
		t.Fatal(err)
	}
	goOn := func(d *metapb.RangeDescriptor, label string) *metapb.RangeDescriptor {
		d = desc.Clone(d)
		d.Generation += rapid.Uint64Range(0, 3).Draw(t, label)
		return d
	}
	return whole, goOn(left, "steps of the left"), goOn(right, "steps of the right")
}

func upReplicate(t *rapid.T, d *metapb.RangeDescriptor, node uint64) *metapb.RangeDescriptor {
	d = desc.Clone(d)
	d.Replicas = append(d.Replicas, &metapb.Replica{
		ReplicaId: d.NextReplicaId,
		NodeId:    node,
		Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
	})
	d.NextReplicaId++
	d.Generation += 2
	if err := desc.Validate(d); err != nil {
		t.Fatal(err)
	}
	return d
}

func legal(t *rapid.T, d *metapb.RangeDescriptor, err error) *metapb.RangeDescriptor {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
	if err := desc.Validate(d); err != nil {
		t.Fatalf("%s is invalid: %v", desc.Format(d), err)
	}
	if got := parse(t, desc.Format(d)); !desc.Equal(got, d) {
		t.Fatalf("%s was parsed as %s", desc.Format(d), desc.Format(got))
	}
	return d
}

// TestMergeRevertsSplit: merging both parts of a split restores the range with its replicas, and supersedes both parts.
// No step modifies its arguments.
func TestMergeRevertsSplit(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		whole, left, right := drawPair(t)
		keepLeft, keepRight := desc.Clone(left), desc.Clone(right)
		f, err := desc.Freeze(left, right)
		frozen := legal(t, f, err)
		keepFrozen := desc.Clone(frozen)
		m, err := desc.Merge(left, frozen)
		merged := legal(t, m, err)
		if !desc.Equal(left, keepLeft) || !desc.Equal(right, keepRight) || !desc.Equal(frozen, keepFrozen) {
			t.Fatal("a step has modified its argument")
		}
		if frozen.Generation != right.Generation+1 || !desc.IsFrozen(frozen) || !desc.SameSpan(frozen, right) {
			t.Fatalf("Freeze of %s: got %s", desc.Format(right), desc.Format(frozen))
		}
		if !desc.SameSpan(merged, whole) || merged.RangeId != left.RangeId || merged.Absorbing != right.RangeId ||
			merged.Generation <= left.Generation || merged.Generation <= frozen.Generation ||
			!desc.SameNodes(merged, whole) {
			t.Fatalf("Merge of %s and %s: got %s", desc.Format(left), desc.Format(frozen), desc.Format(merged))
		}
		if desc.MergeOutcome(frozen, merged) != desc.Merged {
			t.Fatalf("MergeOutcome for %s, merged into %s: want Merged", desc.Format(frozen), desc.Format(merged))
		}
		a, err := desc.FinishMerge(merged)
		after := legal(t, a, err)
		if after.Absorbing != 0 || after.Generation != merged.Generation+1 || !desc.SameSpan(after, whole) {
			t.Fatalf("Subsumed: got %s", desc.Format(after))
		}
		if _, err := desc.FinishMerge(after); err == nil {
			t.Fatal("Subsumed succeeded twice")
		}
		if _, _, err := desc.Split(after, []byte("k"), 11); err != nil {
			t.Fatalf("the merged range cannot be split: %v", err)
		}
	})
}

// TestFreezeRequiresVotersOnSameNodes: Freeze is legal exactly for neighbours without another step in progress, whose
// replicas are all voters on the same nodes.
func TestFreezeRequiresVotersOnSameNodes(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		left, right := desctest.Reachable(t, 4), desctest.Reachable(t, 4)
		left.KeyspaceId, right.KeyspaceId, right.RangeId = 9, 9, 10
		key := rapid.SampledFrom([]string{"", "k", "m"})
		left.End, right.Start = []byte(key.Draw(t, "end")), []byte(key.Draw(t, "start"))
		frozen, err := desc.Freeze(left, right)
		want := len(left.End) > 0 && string(left.End) == string(right.Start) &&
			onlyVoters(left) != "" && onlyVoters(left) == onlyVoters(right)
		if want != (err == nil) {
			t.Fatalf("Freeze for %s and %s: got error %v", desc.Format(left), desc.Format(right), err)
		}
		if err == nil {
			legal(t, frozen, nil)
		}
	})
}

// onlyVoters returns the nodes of a range, or nil if not all replicas are voters.
func onlyVoters(d *metapb.RangeDescriptor) string {
	var nodes [8]byte
	for _, r := range d.Replicas {
		if r.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER {
			return ""
		}
		nodes[r.NodeId] = 1
	}
	return string(nodes[:])
}

// TestMergeStatesRejectOtherSteps: a frozen range can only be unfrozen. A range that has subsumed another can only
// complete that.
func TestMergeStatesRejectOtherSteps(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		_, left, right := drawPair(t)
		frozen, err := desc.Freeze(left, right)
		legal(t, frozen, err)
		merged, err := desc.Merge(left, frozen)
		legal(t, merged, err)
		next := desc.Clone(right) // a right neighbour of the merged range, unless it is the last one
		next.RangeId, next.Start, next.End = 11, merged.End, nil
		before := desc.Clone(left) // a left neighbour, unless the range is the first one
		before.RangeId, before.Start, before.End = 12, nil, left.Start
		for _, d := range []*metapb.RangeDescriptor{frozen, merged} {
			if steps := desctest.Steps(d, nodes); len(steps) > 0 {
				t.Fatalf("next step of %s: got %s", desc.Format(d), desc.Format(steps[0]))
			}
			refuse := func(what string, err error) {
				if err == nil {
					t.Fatalf("%s: %s is legal", desc.Format(d), what)
				}
			}
			_, _, err := desc.Split(d, []byte("l"), 13)
			refuse("Split", err)
			_, err = desc.AbortMerge(d)
			refuse("GiveUp", err)
			_, err = desc.Freeze(d, next)
			refuse("Freeze as the left range", err)
			_, err = desc.Freeze(before, d)
			refuse("Freeze as the right range", err)
			forIt := desc.Clone(next)
			forIt.Frozen = &metapb.Frozen{IntoRangeId: d.RangeId, IntoGeneration: d.Generation, IntoStart: d.Start}
			_, err = desc.Merge(d, forIt)
			refuse("Merge", err)
			for _, to := range desctest.Steps(right, nodes) { // steps that are legal for the range before the freeze
				to = desc.Clone(to)
				to.RangeId, to.Start, to.End, to.Frozen, to.Absorbing = d.RangeId, d.Start, d.End, d.Frozen, d.Absorbing
				to.Generation = d.Generation + 1
				_, err = desc.Check(d, to)
				refuse("a change of replicas", err)
			}
		}
		if _, err := desc.FinishMerge(frozen); err == nil {
			t.Fatal("Subsumed succeeded for a frozen range")
		}
		if _, err := desc.Unfreeze(merged, left); err == nil {
			t.Fatal("Unfreeze succeeded for a range that is not frozen")
		}
	})
}

// TestAbortedMergeIsFinal: once the left range has continued, after AbortMerge or any other step, no earlier Merge is
// legal, and the right range can be unfrozen. Before that, it cannot.
func TestAbortedMergeIsFinal(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		_, left, right := drawPair(t)
		frozen, err := desc.Freeze(left, right)
		legal(t, frozen, err)
		if fate := desc.MergeOutcome(frozen, left); fate != desc.Undecided {
			t.Fatalf("MergeOutcome: got %d, want Undecided", fate)
		}
		if _, err := desc.Unfreeze(frozen, left); err == nil {
			t.Fatal("Unfreeze succeeded before the merge was aborted")
		}
		now, err := desc.AbortMerge(left)
		legal(t, now, err)
		if now.Generation != left.Generation+1 || !desc.SameSpan(now, left) {
			t.Fatalf("AbortMerge of %s: got %s", desc.Format(left), desc.Format(now))
		}
		for range rapid.IntRange(0, 5).Draw(t, "steps") {
			now = rapid.SampledFrom(desctest.Steps(now, nodes)).Draw(t, "step")
		}
		if _, err := desc.Merge(now, frozen); err == nil {
			t.Fatalf("%s can merge %s after the merge was aborted", desc.Format(now), desc.Format(frozen))
		}
		thawed, err := desc.Unfreeze(frozen, now)
		legal(t, thawed, err)
		want := desc.Clone(right)
		want.Generation = frozen.Generation + 1
		if !desc.Equal(thawed, want) {
			t.Fatalf("Unfreeze of %s: got %s", desc.Format(frozen), desc.Format(thawed))
		}
		if _, err := desc.Merge(left, thawed); err == nil {
			t.Fatal("Merge succeeded with a range that is not frozen")
		}
		again, err := desc.Freeze(left, thawed) // by a driver with an outdated descriptor
		legal(t, again, err)
		if _, err := desc.Merge(now, again); err == nil {
			t.Fatalf("%s can merge %s, which was frozen for an older generation", desc.Format(now), desc.Format(again))
		}
	})
}

// frozenForR9 is a range that is frozen for generation 5 of r9. The cases below are descriptors of the range that
// contains the key c.
const frozenForR9 = "r10 ks9 [k, p) gen 7: 1@n1 2@n2 next 3 frozen for r9 gen 5 at c"

func TestMergeOutcome(t *testing.T) {
	names := map[desc.Outcome]string{
		desc.Unknown:   "unknown",
		desc.Undecided: "undecided",
		desc.Aborted:   "aborted",
		desc.Merged:    "merged",
	}
	for _, c := range []struct{ what, now, want string }{
		{"unchanged", "r9 ks9 [c, k) gen 5: 1@n1 2@n2 next 3", "undecided"},
		{"merge aborted", "r9 ks9 [c, k) gen 6: 1@n1 2@n2 next 3", "aborted"},
		{"split later", "r9 ks9 [c, d) gen 6: 1@n1 2@n2 next 3", "aborted"},
		{"moved later", "r9 ks9 [c, k) gen 9: 1@n1 2@n2 4@n4(learner) next 5", "aborted"},
		{"frozen for another merge", "r9 ks9 [c, k) gen 6: 1@n1 2@n2 next 3 frozen for r8 gen 2 at a", "aborted"},
		{"subsumed by another range", "r8 ks9 [a, k) gen 3: 1@n1 2@n2 next 3 subsuming r9", "aborted"},
		{"subsumed by another range, then split before r10", "r20 ks9 [b, k) gen 8: 1@n1 2@n2 next 3", "aborted"},
		{"merged", "r9 ks9 [c, p) gen 8: 1@n1 2@n2 next 3 subsuming r10", "merged"},
		{"merged, then merged with the next range", "r9 ks9 [c, z) gen 11: 1@n1 2@n2 next 3", "merged"},
		{"merged, then subsumed by another range", "r8 ks9 [a, +∞) gen 11: 1@n1 2@n2 next 3", "merged"},
		{"merged, then split inside r10", "r9 ks9 [c, l) gen 11: 1@n1 2@n2 next 3", "merged"},
		// A leftover replica of r10 has no quorum then.
		{"merged, completed, then split at k", "r9 ks9 [c, k) gen 10: 1@n1 2@n2 next 3", "aborted"},
		{"before the freeze", "r9 ks9 [c, k) gen 4: 1@n1 2@n2 next 3", "unknown"},
		{"before the split", "r9 ks9 [c, p) gen 3: 1@n1 2@n2 next 3", "unknown"},
		{"another key", "r11 ks9 [p, z) gen 9: 1@n1 2@n2 next 3", "unknown"},
		{"another keyspace", "r9 ks8 [c, k) gen 6: 1@n1 2@n2 next 3", "unknown"},
		{"itself", "r10 ks9 [c, p) gen 9: 1@n1 2@n2 next 3", "unknown"},
	} {
		right, now := parse(t, frozenForR9), parse(t, c.now)
		fate := desc.MergeOutcome(right, now)
		if names[fate] != c.want {
			t.Errorf("%s: got %s, want %s", c.what, names[fate], c.want)
		}
		if thawed, err := desc.Unfreeze(right, now); (err == nil) != (fate == desc.Aborted) {
			t.Errorf("%s: Unfreeze returned %s, error %v", c.what, desc.Format(thawed), err)
		}
	}
	if desc.MergeOutcome(parse(t, frozenForR9), nil) != desc.Unknown {
		t.Error("MergeOutcome without a descriptor: want Unknown")
	}
	if desc.MergeOutcome(parse(t, "r10 ks9 [k, p) gen 7: 1@n1 2@n2 next 3"),
		parse(t, "r9 ks9 [c, k) gen 6: 1@n1 2@n2 next 3")) != desc.Unknown {
		t.Error("MergeOutcome for a range that is not frozen: want Unknown")
	}
}

// TestUnfreezeRequiresProof: Unfreeze requires a descriptor that proves that the merge was aborted.
func TestUnfreezeRequiresProof(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		right, now := parse(t, frozenForR9), desctest.First(1, 9)
		now.RangeId = rapid.Uint64Range(8, 11).Draw(t, "id")
		now.Generation = rapid.Uint64Range(1, 9).Draw(t, "generation")
		key := rapid.SampledFrom([]string{"", "a", "c", "d", "k", "l", "p"})
		now.Start, now.End = []byte(key.Draw(t, "start")), []byte(key.Draw(t, "end"))
		_, err := desc.Unfreeze(right, now)
		holds := func(k string) bool { return desc.Contains(now, 9, []byte(k)) }
		proof := now.RangeId != 10 && holds("c") && !holds("k") && (now.RangeId != 9 || now.Generation > 5)
		if (err == nil) != proof {
			t.Fatalf("Unfreeze with %s: got error %v", desc.Format(now), err)
		}
	})
}

func TestMergeRejectsInvalidRanges(t *testing.T) {
	const left, right = "r9 ks9 [c, k) gen 5: 1@n1 2@n2 next 3", "r10 ks9 [k, p) gen 7: 1@n1 2@n2 next 3"
	for _, c := range []struct{ what, left, right, wrong string }{
		{"as planned", left, right + " frozen for r9 gen 5 at c", ""},
		{"other replica ids", left, "r10 ks9 [k, p) gen 7: 5@n2 6@n1 next 9 frozen for r9 gen 5 at c", ""},
		{"not frozen", left, right, "not frozen"},
		{"frozen for another range", left, right + " frozen for r8 gen 5 at c", "not frozen"},
		{"frozen for an older generation", left, right + " frozen for r9 gen 4 at c", "not frozen"},
		{"frozen for a newer generation", left, right + " frozen for r9 gen 6 at c", "not frozen"},
		{"no neighbour", left, "r10 ks9 [l, p) gen 7: 1@n1 2@n2 next 3 frozen for r9 gen 5 at c", "not adjacent"},
		{"another keyspace", left, "r10 ks8 [k, p) gen 7: 1@n1 2@n2 next 3 frozen for r9 gen 5 at c", "not adjacent"},
		{"other nodes", left, "r10 ks9 [k, p) gen 7: 1@n1 2@n3 next 3 frozen for r9 gen 5 at c", "not adjacent"},
		{"learner on the right", left, "r10 ks9 [k, p) gen 7: 1@n1 2@n2(learner) next 3 frozen for r9 gen 5 at c",
			"not adjacent"},
		{"additional replica on the right", left,
			"r10 ks9 [k, p) gen 7: 1@n1 2@n2 3@n3 next 4 frozen for r9 gen 5 at c", "not adjacent"},
		{"left range frozen", left + " frozen for r8 gen 2 at a", right + " frozen for r9 gen 5 at c", "not adjacent"},
		{"left range has an unfinished merge", left + " subsuming r7",
			right + " frozen for r9 gen 5 at c", "not adjacent"},
	} {
		merged, err := desc.Merge(parse(t, c.left), parse(t, c.right))
		if (err == nil) != (c.wrong == "") || err != nil && !strings.Contains(err.Error(), c.wrong) {
			t.Errorf("%s: got %s, error %v; want %q", c.what, desc.Format(merged), err, c.wrong)
		}
	}
	if _, err := desc.Merge(parse(t, left), nil); err == nil {
		t.Error("Merge without a right range succeeded")
	}
}

// TestValidateMergeStates validates descriptors with merge states, as they are stored and received.
func TestValidateMergeStates(t *testing.T) {
	for _, c := range []struct {
		d  string
		ok bool
	}{
		{frozenForR9, true},
		{"r9 ks9 [c, p) gen 8: 1@n1 next 2 subsuming r10", true},
		{"r10 ks9 [k, p) gen 7: 1@n1 next 3 frozen for r0 gen 5 at c", false},
		{"r10 ks9 [k, p) gen 7: 1@n1 next 3 frozen for r10 gen 5 at c", false},
		{"r10 ks9 [k, p) gen 7: 1@n1 next 3 frozen for r9 gen 0 at c", false},
		{"r10 ks9 [-∞, p) gen 7: 1@n1 next 3 frozen for r9 gen 5 at c", false},
		{"r10 ks9 [k, p) gen 7: 1@n1 next 3 frozen for r9 gen 5 at c subsuming r11", false},
		{"r10 ks9 [k, p) gen 7: 1@n1(outgoing) 2@n2(incoming) next 3 frozen for r9 gen 5 at c", false},
		{"r9 ks9 [c, p) gen 8: 1@n1 next 2 subsuming r9", false},
		{"r9 ks9 [c, p) gen 8: 1@n1(outgoing) 2@n2(incoming) next 3 subsuming r10", false},
	} {
		d := parse(t, c.d)
		if err := desc.Validate(d); (err == nil) != c.ok {
			t.Errorf("Validate(%s): got error %v", c.d, err)
		}
		raw, err := desc.Encode(d)
		if err != nil {
			t.Fatal(err)
		}
		if back, err := desc.Decode(raw); c.ok && (err != nil || !proto.Equal(back, d) || desc.Format(back) != c.d) {
			t.Errorf("%s round-trips as %s: error %v", c.d, desc.Format(back), err)
		}
	}
}
