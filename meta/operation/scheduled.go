package operation

import (
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/calendar"
)

// This file decides about scheduled operations, which store a command until its time (--at). Until then such an
// operation names no node and no range, so it delays nothing else. A scheduled rollout then becomes an ordinary one
// with the same id. The leader of `sys` runs the other tasks, and its successor repeats a task that was interrupted.

// Turn is what a scheduled operation needs now.
type Turn int

// The turns.
const (
	Wait    Turn = iota // its time has not come
	Perform             // run the task, or repeat it
	Miss                // it is too late for the task
)

// Schedule returns the record that stores a task with a new id. Errors are *base.Refused.
func Schedule(task *metapb.Scheduled, id uint64, ops []*metapb.Operation, nowMicros int64) (*metapb.Operation, error) {
	waiting := 0
	for _, op := range ops {
		if op.Scheduled != nil && Active(op) {
			waiting++
		}
	}
	switch {
	case task.GetTask() == nil:
		return nil, malformed("the scheduled operation has no task", "upgrade this node, or use another one")
	case task.AtUnixMicros <= nowMicros:
		return nil, malformed("the time has passed: it is "+formatMicros(nowMicros), "name a later time")
	case task.AtUnixMicros-nowMicros > maxScheduleAhead.Microseconds():
		return nil, malformed("the time is more than a year ahead", "name an earlier time")
	case proto.Size(task) > maxScheduledBytes:
		return nil, malformed(fmt.Sprintf("a scheduled operation may have at most %d KiB", maxScheduledBytes>>10),
			"declare only what changes")
	case waiting >= maxScheduled:
		return nil, &base.Refused{For: base.RefusedState, Instead: "cancel some of them: see cairn op ls",
			Reason: fmt.Sprintf("%d operations are scheduled already", waiting)}
	}
	task = proto.CloneOf(task)
	task.Attempts = 0
	return &metapb.Operation{
		OpId:              id,
		Generation:        1,
		Kind:              scheduled,
		State:             running,
		Scheduled:         task,
		Waiting:           "starts at " + formatMicros(task.AtUnixMicros),
		CreatedUnixMicros: nowMicros,
		ChangedUnixMicros: nowMicros,
	}, nil
}

// IsPending reports whether an operation is scheduled, and has not started.
func IsPending(op *metapb.Operation) bool {
	return op.Scheduled != nil && Active(op) && op.Scheduled.Attempts == 0
}

// TurnOf returns what to do with an active scheduled operation whose task does not run on this node. An apply that has
// started is always continued, because it would otherwise stay half done.
func TurnOf(op *metapb.Operation, nowMicros int64) Turn {
	s := op.Scheduled
	switch late := time.Duration(nowMicros-s.AtUnixMicros) * time.Microsecond; {
	case late < 0 && s.Attempts == 0:
		return Wait
	case late <= MaxLateness || s.GetApply() != nil && s.Attempts > 0:
		return Perform
	}
	return Miss
}

// Attempt returns the record that says that the task runs.
func Attempt(op *metapb.Operation, nowMicros int64) *metapb.Operation {
	return Changed(op, nowMicros, func(op *metapb.Operation) {
		op.Scheduled.Attempts++
		op.Waiting = ""
	})
}

// Missed returns the final record of an operation whose turn is Miss.
func Missed(op *metapb.Operation, nowMicros int64) *metapb.Operation {
	why := fmt.Errorf("it could not start within %.0f minutes after %s, so nothing was done",
		MaxLateness.Minutes(), formatMicros(op.Scheduled.AtUnixMicros))
	if op.Scheduled.Attempts > 0 {
		why = fmt.Errorf("it was interrupted, and it is too late to repeat it: check %s with cairn shard show",
			shardOf(op.Scheduled))
	}
	return Conclude(op, "" /* outcome */, why, nowMicros)
}

// Conclude returns the final record of a task. The operation has failed if failure is set.
func Conclude(op *metapb.Operation, outcome string, failure error, nowMicros int64) *metapb.Operation {
	return WithoutDeclaration(Changed(op, nowMicros, func(op *metapb.Operation) {
		op.State, op.Outcome, op.Waiting = done, outcome, ""
		if failure != nil {
			op.State, op.Outcome = failed, failure.Error()
		}
	}))
}

// WithoutDeclaration removes the text of a scheduled declaration from op, and returns op. Only admins may see that
// text, and it takes much space. op may be nil.
func WithoutDeclaration(op *metapb.Operation) *metapb.Operation {
	if apply := op.GetScheduled().GetApply(); apply != nil {
		apply.Text = ""
	}
	return op
}

// AwaitsWindow reports whether the next step of an operation needs an open maintenance window. That is so between the
// batches of a rollout. A rollback is a repair, and so is the end of a version's time to live, which sets Reason.
func AwaitsWindow(op *metapb.Operation) bool {
	r := op.Rollout
	return r != nil && op.State == running && r.Phase == metapb.RolloutPhase_ROLLOUT_PHASE_UNSPECIFIED &&
		!r.Reverting && r.Reason == "" && !r.Policy.GetIgnoreWindow()
}

func describeScheduled(s *metapb.Scheduled) string {
	switch task := s.Task.(type) {
	case *metapb.Scheduled_Rollout:
		if task.Rollout.GetKind() == metapb.RolloutKind_ROLLOUT_KIND_RESTART && len(task.Rollout.Scope) == 0 {
			return "restart all nodes"
		}
		return Describe(&metapb.Operation{Rollout: task.Rollout})
	case *metapb.Scheduled_Transfer:
		return fmt.Sprintf("transfer %s to %s", shardOf(s), base.NodeID(task.Transfer.GetToNode()))
	case *metapb.Scheduled_Drill:
		return "drill " + shardOf(s)
	}
	return strings.TrimSpace("apply " + s.GetApply().GetFile())
}

// shardOf returns the name of the shard of a transfer or a drill.
func shardOf(s *metapb.Scheduled) string {
	if d := s.GetDrill(); d != nil {
		return fmt.Sprintf("%s/%d", d.Group, d.Shard)
	}
	return s.GetTransfer().GetShard()
}

func formatMicros(unixMicros int64) string {
	return calendar.FormatTime(time.UnixMicro(unixMicros).UTC())
}
