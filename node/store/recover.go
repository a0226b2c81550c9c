package store

import (
	"errors"
	"math"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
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

// Recover atomically carries out one step of a recovery plan in the store of a stopped node. It returns false if the
// step was done before. It applies the rest of the log, as a new leader would. Then it calls addWrites, if not nil,
// which may add to the same batch. A dry run writes nothing.
func Recover(
	eng engine.Engine, tails *Tails, step *clusterpb.Step, addWrites func(engine.Batch) error, dryRun bool,
) (changed bool, err error) {
	next := step.Descriptor_
	logs := &logStore{eng: eng, tails: tails}
	stored, err := logs.Load(base.RangeID(next.RangeId))
	if err != nil || stored.Descriptor.GetRecovery() >= next.Recovery {
		return false, err
	}
	if err := logs.checkUnchanged(step, &stored, dryRun); err != nil {
		return false, err
	}
	b := eng.NewIndexedBatch()
	defer b.Close()
	if step.Source == nil {
		err = createEmpty(b, step)
	} else {
		err = logs.recoverReplica(eng, b, step, &stored)
	}
	if err == nil && addWrites != nil {
		err = addWrites(b)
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
		Instead: "apply this plan on no further node, and make a new plan",
	}
}

// checkUnchanged refuses a step if the store changed since the plan was made. A log that has grown, even by the empty
// entry of a new leader, shows that the range got its quorum back: its other voters may serve it now.
func (s *logStore) checkUnchanged(step *clusterpb.Step, stored *raftgroup.StoredReplica, dryRun bool) error {
	next := step.Descriptor_
	changed := outdatedPlan(step)
	if source := step.Source; source != nil {
		if stored.Descriptor == nil {
			return changed
		}
		current, err := s.describe(stored, 0 /* createdMicros */)
		if err == nil && (current.ReplicaId != source.ReplicaId || current.LastIndex != source.LastIndex ||
			current.LastTerm != source.LastTerm ||
			current.Descriptor_.Generation != source.Descriptor_.Generation) {
			return changed
		}
		return err
	}
	if stored.Descriptor != nil || stored.Tombstone > base.ReplicaID(next.Replicas[0].ReplicaId) {
		return changed // the node has received a replica, or the planned replica was created and has moved away
	}
	if dryRun {
		return nil // the overlap check could fail only because the dry run has not written the earlier steps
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
		if d != nil && desc.Overlap(d, next) {
			return changed
		}
	}
	return nil
}

// recoverReplica applies the rest of the log and installs the plan's descriptor. It installs the descriptor just before
// the first entry that would change the old descriptor. So the earlier entries have the effects that clients may have
// seen. Later descriptor changes, which the plan does not know, are rejected because their generation is outdated.
func (s *logStore) recoverReplica(
	eng engine.Engine, b engine.Batch, step *clusterpb.Step, stored *raftgroup.StoredReplica,
) error {
	next := step.Descriptor_
	id := base.RangeID(next.RangeId)
	entries, err := s.readEntries(id, stored.Applied+1, stored.LastIndex+1, math.MaxUint64, 0 /* usedBytes */, nil)
	if err != nil {
		return err
	}
	trial := eng.NewIndexedBatch()
	defer trial.Close()
	// A trial run finds the first descriptor change. Its error is ignored: a merge may fail because the other range is
	// missing, and a corrupt entry will fail again below.
	n, _ := applyEntries(trial, id, entries)
	if _, err := applyEntries(b, id, entries[:n]); err != nil {
		return err
	}
	if err := apply.Recover(b, next); err != nil {
		return err
	}
	// applyEntries may stop again, because some descriptor changes, such as a shard's new leader, are valid for any
	// generation.
	for rest := entries[n:]; len(rest) > 0; rest = rest[min(n+1, len(rest)):] {
		if n, err = applyEntries(b, id, rest); err != nil {
			return err
		}
	}
	if err := apply.SettleIntents(b, id); err != nil {
		return err
	}
	a := appender{hardStates: map[base.RangeID]termVote{}}
	_, err = a.writeOne(b, &raftgroup.Append{
		Range: id, ReplicaID: base.ReplicaID(next.Replicas[0].ReplicaId),
		HardState: &raftpb.HardState{
			Term:   new(stored.HardState.GetTerm() + recoveryTerms),
			Vote:   new(uint64(0)),
			Commit: new(stored.HardState.GetCommit()),
		},
	})
	return err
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

// createEmpty creates a replica for a range that has no surviving one. It may replace an uninitialized replica.
func createEmpty(b engine.Batch, step *clusterpb.Step) error {
	next := step.Descriptor_
	for _, s := range append(apply.Spans(next), keys.UnreplicatedSpan(base.RangeID(next.RangeId))) {
		if err := b.DeleteRange(s.Start, s.End); err != nil {
			return err
		}
	}
	return WriteReplica(b, next, base.ReplicaID(next.Replicas[0].ReplicaId))
}
