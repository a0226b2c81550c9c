// Package replacement decides the steps of an operation that replaces the data of a shard: a restore or an upgrade.
// docs/design/postgres-backups.md has the argument for its safety.
//
//	check → prepare → stop → complete → switch → finish
//	  └────────┴────────┴───────┴→ discard
//
// The operation's record in `sys` names the step. The shard's descriptor follows that record with a mark, from which
// the copies derive what they may do. The leader of `sys` (node/operations) repeats one pass:
//
//  1. It reads the record and the descriptor, and proposes the result of Mark, if there is one.
//  2. It asks the copies that Asked returns for the step.
//  3. It stores the result of Driver.Next, unless the record has changed meanwhile.
//
// If the passes end while the shard is stopped, its own leader goes back (see Watchdog). The package does no I/O.
package replacement

import (
	"fmt"
	"maps"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// The steps.
const (
	Check    = metapb.ReplacementStep_REPLACEMENT_STEP_CHECK
	Prepare  = metapb.ReplacementStep_REPLACEMENT_STEP_PREPARE
	Stop     = metapb.ReplacementStep_REPLACEMENT_STEP_STOP
	Complete = metapb.ReplacementStep_REPLACEMENT_STEP_COMPLETE
	Switch   = metapb.ReplacementStep_REPLACEMENT_STEP_SWITCH
	Finish   = metapb.ReplacementStep_REPLACEMENT_STEP_FINISH
	Discard  = metapb.ReplacementStep_REPLACEMENT_STEP_DISCARD
)

// The kinds, as in shard.ReplacementKind.
const (
	restore = "restore"
	upgrade = "upgrade"
)

// Start returns an operation at its first step, without an ID. Errors are *base.Refused.
func Start(
	d *metapb.RangeDescriptor, kind string, options map[string]string, nowMicros int64,
) (*metapb.Operation, error) {
	switch {
	case kind != restore && kind != upgrade:
		return nil, &base.Refused{For: base.RefusedMalformed, Reason: `the kind must be "restore" or "upgrade"`}
	case len(fmt.Sprint(options)) > maxTextBytes:
		return nil, &base.Refused{For: base.RefusedMalformed, Reason: "the options are too long"}
	case desc.ModeOf(d) == desc.ModeDataless || desc.ModeOf(d) == desc.ModeSelfElecting:
		return nil, refuse("the shard has no data, or its database elects its own leaders", "use the database's tools")
	case leadership.FollowsUpstream(d):
		return nil, refuse("the shard follows a foreign primary", "run cairn shard promote first")
	case d.Shard.Paused:
		return nil, refuse("the shard is paused", "run cairn shard resume first")
	}
	r := newAttempt(d, &metapb.Replacement{Kind: kind, Options: options, Id: uint64(nowMicros)})
	if r.Source == 0 {
		return nil, refuse("the shard has no leader", "see cairn shard show")
	}
	return &metapb.Operation{
		Generation:        1,
		Kind:              metapb.OperationKind_OPERATION_KIND_REPLACE,
		State:             metapb.OperationState_OPERATION_STATE_RUNNING,
		CreatedUnixMicros: nowMicros,
		ChangedUnixMicros: nowMicros,
		Replacement:       r,
	}, nil
}

// FindActive returns the active operation that makes the same request as r, or nil. It returns *base.Refused if another
// replacement of the shard has not switched yet.
func FindActive(r *metapb.Replacement, ops []*metapb.Operation) (*metapb.Operation, error) {
	for _, op := range ops {
		switch other := op.Replacement; {
		case !operation.Active(op) || other.GetKeyspaceId() != r.KeyspaceId || other.Shard != r.Shard:
		case other.Step != Discard && other.Kind == r.Kind && maps.Equal(other.Options, r.Options):
			return op, nil
		case other.Step != Finish:
			return nil, refuse(fmt.Sprintf("operation %d (%s) is active", op.OpId, operation.Describe(op)),
				fmt.Sprintf("wait for it (cairn op show %d --wait), or cancel it (cairn op cancel %[1]d)", op.OpId))
		}
	}
	return nil, nil
}

// Cancel makes an active operation discard the new data. It is refused once the switch has been decided.
func Cancel(op *metapb.Operation, nowMicros int64) (operation.Change, error) {
	switch op.Replacement.Step {
	case Discard:
		return operation.Change{}, nil
	case Switch, Finish:
		return operation.Change{}, refuse("the shard has switched to the new data, and cannot go back",
			"to return to an earlier state, use cairn shard restore")
	}
	return operation.Change{Op: operation.Changed(op, nowMicros, func(op *metapb.Operation) {
		op.State, op.Waiting, op.Replacement.Step = metapb.OperationState_OPERATION_STATE_RUNNING, "", Discard
	})}, nil
}

// Pause keeps an operation from taking its next step. It is refused if that could prolong an outage.
func Pause(op *metapb.Operation, nowMicros int64) (operation.Change, error) {
	if step := op.Replacement.Step; step != Check && step != Prepare {
		return operation.Change{}, refuse("the operation can only be paused before it stops the shard",
			fmt.Sprintf("follow it with cairn op show %d --wait", op.OpId))
	}
	return operation.Pause(op, nil /* nodes */, nowMicros)
}

// StateAt returns the state that a shard must have during a step.
func StateAt(step metapb.ReplacementStep) metapb.ReplacementState {
	switch step {
	case Check, Prepare:
		return desc.Preparing
	case Stop, Complete:
		return desc.Stopped
	case Switch, Finish:
		return desc.Switched
	}
	return desc.Discarded
}

// IsMarked reports whether a shard is ready for the present step. The checks need no mark, because they change nothing.
func IsMarked(r *metapb.Replacement, d *metapb.RangeDescriptor) bool {
	mark := d.Shard.Replacement
	return r.Step == Check || mark.GetId() == r.Id && mark.GetState() == StateAt(r.Step)
}

// Mark returns the command that brings the descriptor up to date with the operation, or nil.
func Mark(r *metapb.Replacement, d *metapb.RangeDescriptor) *kvpb.MarkReplacement {
	cmd := &kvpb.MarkReplacement{Mark: &metapb.ReplacementMark{Id: r.Id, State: StateAt(r.Step)}}
	switch {
	case !desc.Advances(d, cmd.Mark), r.Step == Stop && d.Shard.Paused:
		return nil
	case r.Step == Switch:
		cmd.Source, cmd.Prepared, cmd.History = r.Source, r.Builders, r.History
	case r.Step == Stop && r.Kind == upgrade: // only the leader is known to have every acknowledged write
		cmd.Source = r.Source
	}
	return cmd
}

// Asked returns the replicas that have to take the present step now. It includes those that are done, so that a step
// ends only when all of them still have its result.
func Asked(r *metapb.Replacement, d *metapb.RangeDescriptor) []*metapb.Replica {
	var ids []uint64
	switch leader := d.ShardLeader.GetReplicaId(); {
	case !IsMarked(r, d), r.Step == Switch, r.Step == Discard:
	case r.Step == Stop && slices.Contains(r.Failed, leader) && !wantsLatest(r):
	case r.Step == Stop, r.Step == Finish:
		ids = []uint64{leader}
	case r.SourceDone:
		ids = r.Builders
	default:
		ids = []uint64{r.Source}
	}
	return slices.DeleteFunc(slices.Clone(d.Replicas), func(replica *metapb.Replica) bool {
		return !slices.Contains(ids, replica.ReplicaId)
	})
}

// Stage describes the present step for an operator. It returns "" if r is nil.
func Stage(r *metapb.Replacement) string {
	return map[metapb.ReplacementStep]string{
		Check:    "checking",
		Prepare:  "preparing beside the present data",
		Stop:     "stopping the shard",
		Complete: "completing the new data while the shard is stopped",
		Switch:   "switching; the way back ends here",
		Finish:   "switched; bringing all copies up",
		Discard:  "going back to the present data",
	}[r.GetStep()]
}

// Plan describes what an operation will do after its checks.
func Plan(r *metapb.Replacement, d *metapb.RangeDescriptor) []string {
	source := base.NodeID(desc.Replica(d, base.ReplicaID(r.Source)).GetNodeId())
	return append(slices.Clone(r.Notes),
		fmt.Sprintf("prepare the new data beside the present data, first on %s", source),
		"stop the shard, and complete the new data; up to here, a failure or cairn op cancel goes back",
		"switch to the new data, and accept writes again; the way back ends here")
}

// newAttempt returns the attempt that follows last. Its source is 0 if no copy qualifies. IDs start from a time, so
// they also differ from those that a storage has seen in another group or cluster.
func newAttempt(d *metapb.RangeDescriptor, last *metapb.Replacement) *metapb.Replacement {
	r := &metapb.Replacement{
		Group:         d.Shard.Group,
		Shard:         desc.ShardNumber(d),
		KeyspaceId:    d.KeyspaceId,
		Kind:          last.Kind,
		Options:       last.Options,
		FormerSources: last.FormerSources,
		Id:            max(last.Id, d.Shard.Replacement.GetId()) + 1,
		Step:          Check,
	}
	for _, replica := range d.Replicas {
		id := replica.ReplicaId
		if replica.Kind != desc.Witness {
			r.Builders = append(r.Builders, id)
		}
		switch {
		case !desc.IsVotingCopy(d, id), r.Kind == restore && slices.Contains(r.FormerSources, id):
		case id == d.ShardLeader.GetReplicaId(), r.Kind == restore && r.Source == 0:
			r.Source = id
		}
	}
	return r
}

// wantsLatest reports whether a restore must keep the leader's last writes. Only that leader knows whether they are
// archived.
func wantsLatest(r *metapb.Replacement) bool { return r.Options["latest"] == "true" }

func refuse(reason, instead string) error {
	return &base.Refused{For: base.RefusedState, Reason: reason, Instead: instead}
}
