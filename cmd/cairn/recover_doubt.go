package main

import (
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/desc"
)

// A restore or an upgrade is in doubt if no survivor has seen its end. The lost nodes may have switched to its data, or
// have gone back. Only the operator can know, so cairn recover plan asks.

// doubtChoice is a value of --in-doubt.
type doubtChoice string

const (
	doubtFinish doubtChoice = "finish" // where a survivor has all of the new data
	doubtUndo   doubtChoice = "undo"
)

func (c doubtChoice) validate() error {
	if c != "" && c != doubtFinish && c != doubtUndo {
		return cli.UsageErrorf("--in-doubt: unknown action %q (valid: finish, undo)", c)
	}
	return nil
}

// applyTo hides the new data in the surveys if the plan must not use it.
func (c doubtChoice) applyTo(surveys []*clusterpb.Survey) {
	if c != doubtUndo {
		return
	}
	for _, s := range surveys {
		for _, r := range s.Replicas {
			r.Completed = nil
		}
	}
}

// check returns an error if a plan ends a restore or an upgrade in a way that the operator has not chosen.
func (c doubtChoice) check(plan *clusterpb.Plan) error {
	shards := map[doubtChoice][]string{}
	for _, s := range plan.Steps {
		if choice := doubtChoiceOf(s); choice != "" {
			shards[choice] = append(shards[choice], cli.RangeName(s.Descriptor_))
		}
	}
	if len(shards) == 0 || len(shards[c]) > 0 {
		return nil
	}
	const reason = "the plan was not written, because no survivor has seen how a restore or an upgrade has ended"
	finished, undone := strings.Join(shards[doubtFinish], ", "), strings.Join(shards[doubtUndo], ", ")
	if finished == "" {
		return cli.UsageErrorf("%s, and none has all of the new data of %s: to return to the former data, "+
			"add --in-doubt undo, and repeat the operation afterwards", reason, undone)
	}
	if undone != "" {
		undone = " (no survivor has that of " + undone + ", which returns to the former data in both cases)"
	}
	return cli.UsageErrorf("%s. Add --in-doubt finish to continue with the new data of %s%s. "+
		"If the operation has failed or was cancelled, add --in-doubt undo, which deletes the new data",
		reason, finished, undone)
}

// doubtChoiceOf returns how a step ends a restore or an upgrade that is in doubt, or "".
func doubtChoiceOf(s *clusterpb.Step) doubtChoice {
	switch {
	case finishesReplacement(s):
		return doubtFinish
	case s.InDoubt:
		return doubtUndo
	}
	return ""
}

func finishesReplacement(s *clusterpb.Step) bool {
	return s.InDoubt && s.Descriptor_.Shard.GetReplacement().GetState() == desc.Switched
}
