package change_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
)

// TestMergeStories runs the dialogues in testdata/merge. The first three commands start a Merge, and the others
// report the outcome of its step. Each command prints the next step.
//
//	begin         the input has the left and the right range
//	resume        the input has the right range
//	finish        the input has the left range
//	done          the proposal was applied
//	stale         the proposal was stale; the input has the current descriptor
//	ambiguous     the outcome of the proposal is unknown
//	refused       the proposal was refused, with a reason
//	confirmed n=  n nodes have confirmed
//	found         the input has a descriptor, or nothing if the lookup failed
func TestMergeStories(t *testing.T) {
	datadriven.Walk(t, "testdata/merge", func(t *testing.T, path string) {
		s := &mergeStory{}
		datadriven.RunTest(t, path, func(t *testing.T, c *datadriven.TestData) string {
			s.do(t, c)
			return next(s.run)
		})
	})
}

type mergeStory struct {
	run         *change.Merge
	left, right *metapb.RangeDescriptor
}

func parse(t *testing.T, line string) *metapb.RangeDescriptor {
	t.Helper()
	d, err := desctest.Parse(line)
	if err != nil {
		t.Fatal(err)
	}
	return d
}

func (s *mergeStory) do(t *testing.T, c *datadriven.TestData) {
	lines := strings.Split(c.Input, "\n")
	switch c.Cmd {
	case "begin":
		s.left, s.right = parse(t, lines[0]), parse(t, lines[1])
		s.run = change.BeginMerge(s.left, s.right)
	case "resume":
		s.right = parse(t, lines[0])
		s.run = change.ResumeMerge(s.right)
	case "finish":
		s.left = parse(t, lines[0])
		s.run = change.FinishMerge(s.left)
	case "done":
		s.run.Answered(s.effect(t), nil)
	case "stale":
		d := parse(t, lines[0])
		s.run.Answered(nil, &base.StaleGeneration{Range: base.RangeID(d.RangeId), Current: d})
	case "ambiguous":
		s.run.Answered(nil, &base.Ambiguous{Cause: errors.New("the connection broke")})
	case "refused":
		s.run.Answered(nil, errors.New(c.Input))
	case "confirmed":
		var n int
		c.ScanArgs(t, "n", &n)
		s.run.Confirmed(n)
	case "found":
		if c.Input == "" {
			s.run.Found(nil, errors.New("no leader"))
			return
		}
		s.run.Found(parse(t, lines[0]), nil)
	default:
		c.Fatalf(t, "unknown command %s", c.Cmd)
	}
}

// effect applies the proposal to the ranges of the scenario.
func (s *mergeStory) effect(t *testing.T) proto.Message {
	must := func(d *metapb.RangeDescriptor, err error) *metapb.RangeDescriptor {
		if err != nil {
			t.Fatal(err)
		}
		return d
	}
	switch body := s.run.Next().Propose.Command.Body.(type) {
	case *kvpb.Command_Freeze:
		s.right = must(desc.Freeze(body.Freeze.Left, s.right))
		return &kvpb.FreezeResponse{
			Right: &kvpb.FrozenRange{Descriptor_: s.right, AppliedIndex: 20, Revision: 7, Compacted: 3},
		}
	case *kvpb.Command_Merge:
		s.left = must(desc.Merge(s.left, body.Merge.Right.Descriptor_))
		return &kvpb.MergeResponse{Descriptor_: s.left}
	case *kvpb.Command_AbortMerge:
		return &kvpb.AbortMergeResponse{}
	case *kvpb.Command_Unfreeze:
		s.right = must(desc.Unfreeze(s.right, body.Unfreeze.Left))
		return &kvpb.UnfreezeResponse{Descriptor_: s.right}
	case *kvpb.Command_Subsumed:
		s.left = must(desc.FinishMerge(s.left))
		return &kvpb.SubsumedResponse{Descriptor_: s.left}
	}
	t.Fatal("the Run proposes nothing")
	return nil
}

// next prints the next step of a Merge.
func next(r *change.Merge) string {
	switch step := r.Next(); {
	case step.Propose != nil:
		return fmt.Sprintf("propose to the range of %s %q: %s\n",
			step.Propose.Keyspace, step.Propose.Key, command(step.Propose.Command))
	case step.Confirm != nil:
		c := step.Confirm
		return fmt.Sprintf("confirm generation %d of %s on %d of %v\n", c.Generation, c.Range, c.Need, c.Nodes)
	case step.Lookup != nil:
		return fmt.Sprintf("look up the range of %s %q\n", step.Lookup.Keyspace, step.Lookup.Key)
	default:
		if step.Done.Err != nil {
			return fmt.Sprintf("ends: %v\n", step.Done.Err)
		}
		return fmt.Sprintf("ends: merged into %s\n", desc.Format(step.Done.Merged))
	}
}

func command(c *kvpb.Command) string {
	switch body := c.Body.(type) {
	case *kvpb.Command_Freeze:
		return fmt.Sprintf("at generation %d, freeze for %s",
			body.Freeze.ExpectedGeneration, desc.Format(body.Freeze.Left))
	case *kvpb.Command_Merge:
		r := body.Merge.Right
		return fmt.Sprintf("at generation %d, merge %s at index %d, revision %d, compacted at %d",
			body.Merge.ExpectedGeneration, desc.Format(r.Descriptor_), r.AppliedIndex, r.Revision, r.Compacted)
	case *kvpb.Command_AbortMerge:
		return fmt.Sprintf("at generation %d, abort the merge", body.AbortMerge.ExpectedGeneration)
	case *kvpb.Command_Unfreeze:
		return fmt.Sprintf("at generation %d, unfreeze with %s",
			body.Unfreeze.ExpectedGeneration, desc.Format(body.Unfreeze.Left))
	case *kvpb.Command_Subsumed:
		return fmt.Sprintf("at generation %d, complete the merge", body.Subsumed.ExpectedGeneration)
	}
	return fmt.Sprintf("%T", c.Body)
}

// TestMergeEnds: a Merge ends after a limited number of steps, whatever the outcomes are.
func TestMergeEnds(t *testing.T) {
	left := parse(t, "r9 ks9 [b, k) gen 5: 1@n1 2@n2 next 3")
	frozen := parse(t, "r10 ks9 [k, p) gen 8: 1@n1 2@n2 next 3 frozen for r9 gen 5 at b")
	run := change.ResumeMerge(frozen)
	for steps := 0; run.Next().Done == nil; steps++ {
		if steps > 100 {
			t.Fatalf("the Run does not end: %s", next(run))
		}
		if run.Next().Lookup != nil {
			run.Found(left, nil) // as if the merge was not aborted
			continue
		}
		run.Answered(nil, errors.New("refused"))
	}
	if err := run.Next().Done.Err; err == nil {
		t.Error("the Run ended without an error")
	}
}
