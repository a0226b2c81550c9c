package sim

import (
	"errors"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/node/store"
)

// This file checks crash images. A crash image is the content of a disk that survives a crash.

// checkCrashImage checks the data that remains after a crash.
func (r *rules) checkCrashImage(n *node) {
	d, ok := n.disk.(*mapDisk)
	if !ok {
		return
	}
	r.world.count("crash images checked")
	for _, info := range r.world.ranges {
		delete(r.crashApplied, nodeRange{n.id, info.id})
	}
	tails, err := store.ReadTails(d.eng)
	if err != nil {
		r.world.violate("crash image is valid", "%s: %v", n.id, err)
		return
	}
	defer tails.Close()
	for _, info := range r.world.ranges {
		if err := r.checkReplicaImage(n, d.eng, tails, info.id); err != nil {
			r.world.violate("crash image is valid", "%s: %s: %v", n.id, info.id, err)
		}
	}
}

// checkRestart checks that a process has loaded the state in the crash image, and that everything applied is committed.
func (r *rules) checkRestart(p *process) {
	for _, id := range p.store.Ranges() {
		st, ok := p.driver.Status(id)
		if !ok || st.Replica == 0 {
			continue
		}
		r.claimReplicaID(p.node.id, id, st.Replica)
		appliedAtCrash := r.crashApplied[nodeRange{p.node.id, id}]
		if st.Applied < appliedAtCrash || st.Commit < st.Applied {
			r.world.violate("commit index is monotonic",
				"%s starts %s with applied index %d and commit index %d, but the crash image has applied index %d",
				p.node.id, id, st.Applied, st.Commit, appliedAtCrash)
		}
	}
}

// checkReplicaImage checks one replica in a crash image. Its log must be valid, with truncated <= applied <= last
// index. Its data must equal that of other replicas at the same applied index.
func (r *rules) checkReplicaImage(n *node, eng *engine.Mem, tails *store.Tails, id base.RangeID) error {
	if _, err := eng.Get(keys.RaftReplicaID(id)); errors.Is(err, engine.ErrNotFound) {
		if _, err := eng.Get(keys.RangeDescriptor(id)); !errors.Is(err, engine.ErrNotFound) {
			return errors.New("range state without a replica id")
		}
		return nil
	}
	v, err := apply.ReadView(eng, id)
	if _, missing := eng.Get(keys.RangeDescriptor(id)); errors.Is(missing, engine.ErrNotFound) {
		return nil // uninitialized: it waits for its first snapshot
	}
	if err != nil {
		return err
	}
	r.crashApplied[nodeRange{n.id, id}] = v.AppliedIndex
	last, err := checkLog(eng, tails, id)
	if err != nil {
		return err
	}
	if last.commit > last.index {
		return fmt.Errorf("the log ends at index %d, before the commit index %d", last.index, last.commit)
	}
	if last.truncated > v.AppliedIndex || v.AppliedIndex > last.index {
		return fmt.Errorf("applied index %[3]d is outside of the log (%[1]d, %[2]d]",
			last.truncated, last.index, v.AppliedIndex)
	}
	if _, ok := r.checksums[rangeIndex{id, v.AppliedIndex}]; ok {
		r.compareChecksum(n, eng, id)
	}
	return nil
}

// logBounds holds the truncated index, the last index and the commit index of a log.
type logBounds struct{ truncated, index, commit uint64 }

// checkLog checks that a log has no gap, and that its terms never decrease or exceed the term of the HardState.
func checkLog(eng *engine.Mem, tails *store.Tails, id base.RangeID) (logBounds, error) {
	raw, err := eng.Get(keys.RaftTruncated(id))
	if err != nil || len(raw) < 16 {
		return logBounds{}, fmt.Errorf("invalid truncated state %x: %w", raw, err)
	}
	end := logBounds{truncated: decodeUint64(raw), index: decodeUint64(raw)}
	term := decodeUint64(raw[8:])
	hard := &raftpb.HardState{}
	switch raw, err = eng.Get(keys.RaftHardState(id)); {
	case errors.Is(err, engine.ErrNotFound) && end.truncated == apply.InitialIndex:
		hard.Term, hard.Commit = new(term), new(end.truncated) // a range created by a split has no log at first
	case err != nil:
		return end, fmt.Errorf("HardState: %w", err)
	}
	if err := proto.Unmarshal(raw, hard); err != nil && len(raw) > 0 {
		return end, fmt.Errorf("HardState: %w", err)
	}
	end.commit = hard.GetCommit()
	entries, err := storedEntries(eng, tails, id)
	for _, e := range entries {
		if e.GetIndex() != end.index+1 || e.GetTerm() < term || e.GetTerm() > hard.GetTerm() {
			return end, fmt.Errorf("entry %d/%d follows entry %d/%d, with term %d in the HardState",
				e.GetTerm(), e.GetIndex(), term, end.index, hard.GetTerm())
		}
		end.index, term = e.GetIndex(), e.GetTerm()
	}
	return end, err
}

// storedEntries returns a range's entries in the engine, followed by those in the log segments.
func storedEntries(eng *engine.Mem, tails *store.Tails, id base.RangeID) (entries []*raftpb.Entry, err error) {
	span := keys.RaftLogSpan(id)
	it, err := eng.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		return nil, err
	}
	defer it.Close()
	for ok := it.First(); ok; ok = it.Next() {
		e := &raftpb.Entry{}
		raw, err := it.Value()
		if err = errors.Join(err, proto.Unmarshal(raw, e)); err != nil {
			return nil, err
		}
		entries = append(entries, e)
	}
	tail, err := tails.Entries(id)
	return append(entries, tail...), errors.Join(err, it.Error())
}
