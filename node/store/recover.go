package store

import (
	"bytes"
	"cmp"
	"errors"
	"math"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// This file reads and rewrites replicas without going through Raft. It is used to take a backup from a single store,
// and to recover ranges that have lost their quorum permanently (meta/recovery).

// lastWriteEntries limits how many entries at the end of a log are searched for the time of the last write. Few are
// needed, because nearly all entries carry a time. The empty first entry of a leader does not.
const lastWriteEntries = 64

// scanBytes limits the size of the entries that eachUnapplied holds in memory.
const scanBytes = 4 << 20

// Replicas calls visit with the state of every initialized replica in the store, in the order of range IDs.
// createdMicros is when the cluster was created.
func Replicas(r engine.Reader, tails *Tails, createdMicros int64, visit func(*clusterpb.Replica) error) error {
	ids, err := localRanges(r)
	if err != nil {
		return err
	}
	logs := &logStore{eng: r, tails: tails}
	for _, id := range ids {
		stored, err := logs.load(id)
		if err != nil {
			return err
		}
		if stored.Descriptor == nil {
			continue // it never received a snapshot
		}
		out, err := logs.describe(&stored, createdMicros)
		if err != nil {
			return err
		}
		if err := visit(out); err != nil {
			return err
		}
	}
	return nil
}

// describe returns the state of an initialized replica.
func (s *logStore) describe(stored *raftgroup.StoredReplica, createdMicros int64) (*clusterpb.Replica, error) {
	out := &clusterpb.Replica{
		Descriptor_: stored.Descriptor, ReplicaId: uint64(stored.ReplicaID), AppliedIndex: stored.Applied,
		LastIndex: stored.LastIndex, LastTerm: stored.Truncated.Term,
	}
	err := s.eachUnapplied(out, func(e *raftpb.Entry) {
		out.Changing = out.Changing || e.GetType() != raftpb.EntryNormal
		for _, cmd := range commandsOf(e) {
			out.Subsumes = cmp.Or(cmd.GetMerge().GetRight().GetDescriptor_().GetRangeId(), out.Subsumes)
			out.Unfreezes = out.Unfreezes || cmd.GetUnfreeze() != nil
		}
	})
	if err != nil {
		return nil, err
	}
	return out, s.describeTail(out, stored.Truncated.Index, createdMicros)
}

// eachUnapplied calls visit for the entries of a replica's log that are not applied yet.
func (s *logStore) eachUnapplied(replica *clusterpb.Replica, visit func(*raftpb.Entry)) error {
	id := base.RangeID(replica.Descriptor_.RangeId)
	for next := replica.AppliedIndex + 1; next <= replica.LastIndex; {
		entries, err := s.readEntries(id, next, replica.LastIndex+1, scanBytes, 0 /* usedBytes */, nil)
		if err != nil {
			return err
		}
		for _, e := range entries {
			visit(e)
		}
		next += uint64(len(entries))
	}
	return nil
}

// UnappliedCommands calls visit for the commands that a replica has in its log, but has not applied yet. After a loss
// of power, that may include all writes of the last seconds.
func UnappliedCommands(r engine.Reader, tails *Tails, replica *clusterpb.Replica, visit func(*kvpb.Command)) error {
	return (&logStore{eng: r, tails: tails}).eachUnapplied(replica, func(e *raftpb.Entry) {
		for _, cmd := range commandsOf(e) {
			visit(cmd)
		}
	})
}

// commandsOf returns the commands of an entry. It omits invalid ones, which have no effect.
func commandsOf(e *raftpb.Entry) (all []*kvpb.Command) {
	if e.GetType() != raftpb.EntryNormal {
		return nil
	}
	for _, c := range raftgroup.DecodeCommands(nil, e.GetData()) {
		if cmd := (&kvpb.Command{}); proto.Unmarshal(c.Data, cmd) == nil {
			all = append(all, cmd)
		}
	}
	return all
}

// LastAppliedWrite returns when the replica's last applied command was proposed. Unlike Replica.LastWriteUnixMicros, it
// ignores unapplied entries.
func LastAppliedWrite(
	r engine.Reader, tails *Tails, replica *clusterpb.Replica, createdMicros int64,
) (unixMicros int64, err error) {
	truncated, err := readTruncated(r, base.RangeID(replica.Descriptor_.RangeId))
	if err != nil {
		return 0, err
	}
	applied := &clusterpb.Replica{
		Descriptor_: replica.Descriptor_,
		LastIndex:   min(replica.AppliedIndex, replica.LastIndex),
	}
	err = (&logStore{eng: r, tails: tails}).describeTail(applied, truncated.Index, createdMicros)
	return applied.LastWriteUnixMicros, err
}

// describeTail sets the term of the last entry, and the time at which the newest command was proposed.
func (s *logStore) describeTail(out *clusterpb.Replica, truncated uint64, createdMicros int64) error {
	for i := out.LastIndex; i > truncated && i+lastWriteEntries > out.LastIndex; i-- {
		entries, err := s.readEntries(base.RangeID(out.Descriptor_.RangeId),
			i, i+1, 1 /* maxBytes */, 0 /* usedBytes */, nil)
		if err != nil {
			return err
		}
		if i == out.LastIndex {
			out.LastTerm = entries[0].GetTerm()
		}
		for _, cmd := range slices.Backward(commandsOf(entries[0])) {
			if cmd.NowMicros > 0 {
				out.LastWriteUnixMicros = createdMicros + cmd.NowMicros
				return nil
			}
		}
	}
	return nil
}

// recoveryTerms is added to a recovered replica's term, to exceed any term that the lost replicas may have reached.
const recoveryTerms = 1000

// Recover atomically carries out steps of a recovery plan in the store of a stopped node. These are either one step
// without a source, or all steps that have the same source, in the order of their keys. A source counts as one with
// the range that it is merged into (Step.MergedInto). Recover returns false if the steps were done before.
//
// It applies the rest of the source's log, as a new leader would. Then it calls addWrites for each step, which may add
// to the same batch. A dry run writes nothing.
func Recover(
	eng engine.Engine, tails *Tails, steps []*clusterpb.Step, addWrites func(engine.Batch, *clusterpb.Step) error,
	dryRun bool,
) (changed bool, err error) {
	logs, first := &logStore{eng: eng, tails: tails}, steps[0]
	stored, err := logs.Load(base.RangeID(first.Descriptor_.RangeId))
	if err != nil || stored.Descriptor.GetRecovery() >= first.Descriptor_.Recovery {
		return false, err
	}
	for _, step := range steps {
		if err := logs.checkUnchanged(step, dryRun); err != nil {
			return false, err
		}
	}
	b := eng.NewIndexedBatch()
	defer b.Close()
	switch {
	case first.Source == nil:
		err = createEmpty(eng, tails, b, first, dryRun)
	case len(steps) > 1 && steps[1].MergedInto != 0:
		err = logs.recoverMerged(eng, b, steps, dryRun)
	default:
		err = logs.recoverFrom(eng, b, steps, 0 /* mergeEntries */)
	}
	for i := 0; err == nil && i < len(steps); i++ {
		err = addWrites(b, steps[i])
	}
	if err != nil || dryRun {
		return dryRun && err == nil, err
	}
	wait, err := b.CommitSync()
	if err != nil {
		return false, err
	}
	return true, wait()
}

// CheckStillLost checks a step that another node carries out. It returns *base.Refused if the local replica shows that
// the range has had a quorum since the plan was made. The store must then not reject the lost nodes, which would make
// them exit.
func CheckStillLost(eng engine.Engine, tails *Tails, step *clusterpb.Step) error {
	logs := &logStore{eng: eng, tails: tails}
	stored, err := logs.Load(base.RangeID(step.Descriptor_.RangeId))
	if err != nil || step.LastTerm == 0 {
		return err
	}
	if stored.Descriptor == nil || stored.Descriptor.Recovery >= step.Descriptor_.Recovery {
		return nil
	}
	local, err := logs.describe(&stored, 0 /* createdMicros */)
	if err != nil {
		return err
	}
	if local.LastTerm > step.LastTerm || local.LastTerm == step.LastTerm && local.LastIndex > step.LastIndex {
		return outdatedPlan(step)
	}
	return nil
}

func outdatedPlan(step *clusterpb.Step) error {
	return &base.Refused{
		For:     base.RefusedChanged,
		Reason:  base.RangeID(step.Descriptor_.RangeId).String() + " has changed since the plan was made",
		Instead: "apply this plan on no further node, start this node again, and make a new plan",
	}
}

// checkUnchanged refuses a step if the store changed since the plan was made. A log that has grown, even by the empty
// entry of a new leader, shows that the range got its quorum back: its other voters may serve it now.
func (s *logStore) checkUnchanged(step *clusterpb.Step, dryRun bool) error {
	if step.Source != nil {
		if err := s.checkSource(step); err != nil || continuesSource(step) {
			return err
		}
	}
	next := step.Descriptor_
	stored, err := s.Load(base.RangeID(next.RangeId))
	if err != nil {
		return err
	}
	hasReplica := stored.Descriptor != nil && !slices.Contains(step.Replaces, next.RangeId)
	if hasReplica || stored.Tombstone > base.ReplicaID(next.Replicas[0].ReplicaId) {
		return outdatedPlan(step) // the node has received a replica, or the planned one was created and has moved away
	}
	if dryRun || step.Source != nil {
		return nil // the overlap check could fail only because the earlier steps are not written yet
	}
	ids, err := localRanges(s.eng)
	if err != nil {
		return err
	}
	for _, id := range ids {
		d, err := apply.LoadDescriptor(s.eng, id)
		if err != nil {
			return err
		}
		if d != nil && desc.Overlap(d, next) && !slices.Contains(step.Replaces, d.RangeId) {
			return outdatedPlan(step)
		}
	}
	return nil
}

// checkSource refuses a step whose source has changed.
func (s *logStore) checkSource(step *clusterpb.Step) error {
	source := step.Source
	stored, err := s.Load(base.RangeID(source.Descriptor_.RangeId))
	if err != nil {
		return err
	}
	if stored.Descriptor == nil {
		return outdatedPlan(step)
	}
	current, err := s.describe(&stored, 0 /* createdMicros */)
	if err == nil && (current.ReplicaId != source.ReplicaId || current.LastIndex != source.LastIndex ||
		current.LastTerm != source.LastTerm || current.Descriptor_.Generation != source.Descriptor_.Generation) {
		return outdatedPlan(step)
	}
	return err
}

// continuesSource reports whether a step recovers the range of its source, instead of splitting another range off.
func continuesSource(step *clusterpb.Step) bool {
	return step.Source.Descriptor_.RangeId == step.Descriptor_.RangeId
}

// recoverMerged recovers the ranges of the first two steps, whose merge is in the log of the first. If the merge takes
// effect, the writes that follow it are applied to the keys of both ranges, which are then divided again.
func (s *logStore) recoverMerged(eng engine.Engine, b engine.Batch, steps []*clusterpb.Step, dryRun bool) error {
	n, err := s.entriesThroughMerge(eng, steps[0].Source, steps[1].Source.Descriptor_.End)
	if err != nil {
		return err
	}
	if n == 0 {
		if err := s.recoverFrom(eng, b, steps[:1], 0 /* mergeEntries */); err != nil {
			return err
		}
		return s.recoverFrom(eng, b, steps[1:], 0 /* mergeEntries */)
	}
	if !dryRun { // the right range gets a new log, and discarding the old one also changes tails
		if err := s.tails.discard(b, base.RangeID(steps[1].Descriptor_.RangeId)); err != nil {
			return err
		}
	}
	return s.recoverFrom(eng, b, steps, n)
}

// entriesThroughMerge returns how many unapplied entries of a replica it takes until a merge extends it to end. It
// returns 0 if the range rejects the merge.
func (s *logStore) entriesThroughMerge(eng engine.Engine, left *clusterpb.Replica, end []byte) (int, error) {
	id := base.RangeID(left.Descriptor_.RangeId)
	stored, err := s.Load(id)
	if err != nil {
		return 0, err
	}
	entries, err := s.unappliedEntries(&stored)
	if err != nil {
		return 0, err
	}
	trial := eng.NewIndexedBatch()
	defer trial.Close()
	for i := range entries {
		if _, err := applyEntries(trial, id, entries[i:i+1]); err != nil {
			return 0, err
		}
		d, err := apply.LoadDescriptor(trial, id)
		if err != nil {
			return 0, err
		}
		if bytes.Equal(d.End, end) {
			return i + 1, nil
		}
		if !bytes.Equal(d.End, stored.Descriptor.End) {
			break // after a split, the two ranges are no neighbors
		}
	}
	return 0, nil
}

func (s *logStore) unappliedEntries(stored *raftgroup.StoredReplica) ([]*raftpb.Entry, error) {
	return s.readEntries(base.RangeID(stored.Descriptor.RangeId),
		stored.Applied+1, stored.LastIndex+1, math.MaxUint64, 0 /* usedBytes */, nil)
}

// recoverFrom applies the rest of a replica's log, and then divides its keys among the steps. If no step continues the
// replica itself, it keeps its first keys, until the node learns that its range has removed it. mergeEntries is the
// result of entriesThroughMerge, or 0.
func (s *logStore) recoverFrom(eng engine.Engine, b engine.Batch, steps []*clusterpb.Step, mergeEntries int) error {
	own := steps[0]
	id := base.RangeID(own.Source.Descriptor_.RangeId)
	stored, err := s.Load(id)
	if err != nil {
		return err
	}
	entries, err := s.unappliedEntries(&stored)
	if err != nil {
		return err
	}
	trial := eng.NewIndexedBatch()
	defer trial.Close()
	for i := range mergeEntries {
		_, trialErr := applyEntries(trial, id, entries[i:i+1])
		if _, err := applyEntries(b, id, entries[i:i+1]); err != nil || trialErr != nil {
			return cmp.Or(err, trialErr)
		}
	}
	whole, err := apply.LoadDescriptor(b, id)
	if err != nil {
		return err
	}
	whole.Generation += desc.RecoveryStep
	if continuesSource(own) {
		end := whole.End
		whole, steps = desc.Clone(own.Descriptor_), steps[1:]
		whole.End = end
	}
	if err := applyRest(b, trial, entries[mergeEntries:], whole); err != nil {
		return err
	}
	for _, step := range slices.Backward(steps) {
		if err := splitOff(b, id, step.Descriptor_); err != nil {
			return err
		}
	}
	if !continuesSource(own) {
		left := desc.Clone(stored.Descriptor)
		left.End = own.Descriptor_.Start
		return apply.SetDescriptor(b, left)
	}
	if err := apply.Shrink(b, id, own.Descriptor_.End); err != nil {
		return err
	}
	a := appender{hardStates: map[base.RangeID]termVote{}}
	_, err = a.writeOne(b, &raftgroup.Append{
		Range: id, ReplicaID: base.ReplicaID(whole.Replicas[0].ReplicaId),
		HardState: &raftpb.HardState{
			Term:   new(stored.HardState.GetTerm() + recoveryTerms),
			Vote:   new(uint64(0)),
			Commit: new(stored.HardState.GetCommit()),
		},
	})
	return err
}

// applyRest applies the rest of a replica's log, and settles its intents. It installs the descriptor next just before
// the first entry that would change the old descriptor. So the earlier entries have the effects that clients may have
// seen. Later descriptor changes, which the plan does not know, are rejected because their generation is outdated.
// trial is a batch with the same state of the replica as b, which the caller discards.
func applyRest(b, trial engine.Batch, entries []*raftpb.Entry, next *metapb.RangeDescriptor) error {
	id := base.RangeID(next.RangeId)
	// A trial run finds the first descriptor change. An error only ends that run: a merge may fail because the other
	// range is missing, and a corrupt entry will fail again below.
	n, trialErr := applyEntries(trial, id, entries)
	if _, err := applyEntries(b, id, entries[:n]); err != nil {
		return err
	}
	if err := apply.SetDescriptor(b, next); err != nil {
		return err
	}
	for i := n; i < len(entries); i++ {
		if _, err := applyEntries(b, id, entries[i:i+1]); err != nil {
			return err
		}
		if i > n && trialErr == nil {
			_, trialErr = applyEntries(trial, id, entries[i:i+1])
		}
		if err := followSplit(b, trial, id); err != nil {
			return err
		}
	}
	if err := apply.SetEnd(b, id, next.End); err != nil {
		return err
	}
	return apply.SettleIntents(b, id)
}

// followSplit makes a range end where it does in the trial run, if it has split there. It keeps the other keys, but
// rejects later commands for them, as its leader did. Those commands would take the revisions of later writes.
func followSplit(b, trial engine.Batch, id base.RangeID) error {
	split, err := apply.LoadDescriptor(trial, id)
	if err != nil {
		return err
	}
	d, err := apply.LoadDescriptor(b, id)
	if err != nil || len(split.End) == 0 || !desc.EndAfter(d.End, split.End) {
		return err
	}
	return apply.SetEnd(b, id, split.End)
}

// applyEntries applies entries to a replica in an indexed batch. It stops after the first entry that changes the
// descriptor, and returns the position of that entry, or len(entries) if there is none.
func applyEntries(b engine.Batch, id base.RangeID, entries []*raftpb.Entry) (n int, err error) {
	r, err := apply.Load(b, id)
	if err != nil {
		return 0, err
	}
	data := eval.NewApplier(b)
	defer func() { err = errors.Join(err, data.Close()) }()
	var result apply.Result
	for n = range entries {
		err := r.Apply(data, entries[n:n+1], 0 /* no node awaits outcomes */, &result)
		if err != nil || result.Applied.Descriptor != nil {
			return n, err
		}
	}
	return len(entries), nil
}

// splitOff creates the replica of next from the keys of another range. It deletes the keys after next, of which another
// range has newer versions.
func splitOff(b engine.Batch, from base.RangeID, next *metapb.RangeDescriptor) error {
	id := base.RangeID(next.RangeId)
	uninitialized := keys.UnreplicatedSpan(id)
	if err := b.DeleteRange(uninitialized.Start, uninitialized.End); err != nil {
		return err
	}
	if err := apply.Shrink(b, from, next.End); err != nil {
		return err
	}
	if err := apply.SplitOff(b, from, next); err != nil {
		return err
	}
	return writeReplica(b, id, base.ReplicaID(next.Replicas[0].ReplicaId), apply.InitialIndex, apply.InitialTerm)
}

// createEmpty creates a replica for a range that has no surviving one. It may replace an uninitialized replica, and
// those that the step names.
func createEmpty(eng engine.Engine, tails *Tails, b engine.Batch, step *clusterpb.Step, dryRun bool) error {
	next := step.Descriptor_
	for _, id := range step.Replaces {
		old, err := apply.LoadDescriptor(eng, base.RangeID(id))
		if err != nil {
			return err
		}
		if old == nil || dryRun { // the deletion also changes tails
			continue
		}
		a := appender{eng: eng, tails: tails}
		removal := &raftgroup.Append{Range: base.RangeID(id), Destroy: base.ReplicaID(old.NextReplicaId)}
		if err := a.destroy(b, removal); err != nil {
			return err
		}
	}
	for _, s := range append(apply.Spans(next), keys.UnreplicatedSpan(base.RangeID(next.RangeId))) {
		if err := b.DeleteRange(s.Start, s.End); err != nil {
			return err
		}
	}
	return WriteReplica(b, next, base.ReplicaID(next.Replicas[0].ReplicaId))
}
