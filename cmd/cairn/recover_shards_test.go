package main

import (
	"fmt"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

func TestPlanNeedsChoiceForReplacementInDoubt(t *testing.T) {
	step := func(state metapb.ReplacementState, inDoubt bool) *clusterpb.Step {
		shard := &metapb.ShardSettings{Replacement: &metapb.ReplacementMark{Id: 7, State: state}}
		source := &clusterpb.Replica{Copy: &clusterpb.Copy{Whole: true}}
		return &clusterpb.Step{Descriptor_: &metapb.RangeDescriptor{Shard: shard}, Source: source, InDoubt: inDoubt}
	}
	known, finished, undone := step(desc.Discarded, false), step(desc.Switched, true), step(desc.Discarded, true)
	for s, want := range map[*clusterpb.Step]string{known: "", finished: "FINISHES", undone: "UNDO"} {
		got := describeLoss(s)
		if strings.Contains(got, want+" a restore or upgrade") != s.InDoubt {
			t.Errorf("%v: got the loss %q, want the warning %q", s, got, want)
		}
	}
	for _, c := range []struct {
		steps  []*clusterpb.Step
		choice doubtChoice
		want   string
	}{
		{[]*clusterpb.Step{known}, "", "<nil>"},
		{[]*clusterpb.Step{finished}, "", "Add --in-doubt finish"},
		{[]*clusterpb.Step{finished, undone}, "", "in both cases"},
		{[]*clusterpb.Step{finished, undone}, doubtFinish, "<nil>"},
		{[]*clusterpb.Step{undone}, "", "none has all of the new data"},
		{[]*clusterpb.Step{undone}, doubtFinish, "none has all of the new data"},
		{[]*clusterpb.Step{undone}, doubtUndo, "<nil>"},
	} {
		if err := c.choice.check(&clusterpb.Plan{Steps: c.steps}); !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%v with %q: got the error %v, want %q", c.steps, c.choice, err, c.want)
		}
	}
}
