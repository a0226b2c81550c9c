package store

import (
	"encoding/binary"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/kv/segments"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/raftgroup"
)

// appender writes the Append effects of a pass into one batch, so that the HardStates, suffix deletions and replica IDs
// of all ranges become durable together. The entries go to the log segments, after the batch is durable.
type appender struct {
	eng        engine.Engine
	hardStates map[base.RangeID]termVote // last HardState written, to detect a new term or vote
	buf        []byte
	tails      *Tails
}

type termVote struct{ term, vote uint64 }

// write puts the appends into b. It reports whether the batch must be synced before messages that depend on it are
// sent.
func (a *appender) write(b engine.Writer, appends []raftgroup.Append) (mustSync bool, err error) {
	for i := range appends {
		ap := &appends[i]
		assert.Debug(ap.Snapshot == nil, "a snapshot is written like an ordinary append")
		if ap.HardState != nil {
			// The HardState becomes durable before the entries, so its commit index could refer to entries that a crash
			// loses. So omit the commit index, which the replica can learn again from the leader.
			ap.HardState = &raftpb.HardState{Term: ap.HardState.Term, Vote: ap.HardState.Vote}
		}
		s, err := a.writeOne(b, ap)
		if err != nil {
			return false, err
		}
		mustSync = mustSync || s
	}
	return mustSync, nil
}

func (a *appender) writeOne(b engine.Writer, ap *raftgroup.Append) (mustSync bool, err error) {
	if ap.Destroy != 0 {
		return true, a.destroy(b, ap)
	}
	if ap.ReplicaID != 0 {
		if err := b.Set(keys.RaftReplicaID(ap.Range), appendUint64(nil, uint64(ap.ReplicaID))); err != nil {
			return false, err
		}
		mustSync = true
	}
	if ap.HardState != nil {
		if err := a.setProto(b, keys.RaftHardState(ap.Range), ap.HardState); err != nil {
			return false, err
		}
		tv := termVote{ap.HardState.GetTerm(), ap.HardState.GetVote()}
		old, known := a.hardStates[ap.Range]
		assert.Debug(tv.term >= old.term, "the stored term of a replica decreases")
		if !known || old != tv {
			a.hardStates[ap.Range], mustSync = tv, true
		}
	}
	if len(ap.Entries) > 0 {
		needed, err := a.prepareTail(b, ap)
		if err != nil {
			return false, err
		}
		mustSync = mustSync || needed
	}
	if t := ap.Truncate; t != nil {
		if err := b.Set(keys.RaftTruncated(ap.Range), appendUint64(appendUint64(nil, t.Index), t.Term)); err != nil {
			return false, err
		}
		if err := a.truncateEntries(b, ap); err != nil {
			return false, err
		}
	}
	return mustSync, nil
}

// prepareTail prepares the engine for appending entries to the range's tail (tails.go). If the entries overwrite a part
// of the log that is in the engine, it deletes that part. It reports whether b must be durable before the entries are
// written.
func (a *appender) prepareTail(b engine.Writer, ap *raftgroup.Append) (mustSync bool, err error) {
	first := ap.Entries[0].GetIndex()
	assert.Debug(first <= ap.OldLast+1, "an append leaves a gap in the log")
	if t := a.tails.get(ap.Range); first > ap.OldLast || t != nil && first >= t.first {
		return first == apply.InitialIndex+1, nil // the split that created the range may not be durable yet
	}
	if err := b.DeleteRange(keys.RaftLogEntry(ap.Range, first), keys.RaftLogSpan(ap.Range).End); err != nil {
		return false, err
	}
	return true, a.tails.discard(b, ap.Range)
}

// appendTails appends the entries to the log segments, and returns their end position, or 0 if there are no entries.
// The log calls awaitEngineSync before it writes them, so that a new term or vote is durable before its entries.
func (a *appender) appendTails(
	appends []raftgroup.Append, awaitEngineSync func() error,
) (end segments.Position, err error) {
	for i := range appends {
		id, entries := appends[i].Range, appends[i].Entries
		if len(entries) == 0 {
			continue
		}
		assert.That(entries[len(entries)-1].GetIndex()-entries[0].GetIndex() == uint64(len(entries)-1),
			"the entries of an append are not consecutive, but a record stores only the first index")
		a.buf = appendRecord(a.buf[:0], id, entries)
		ref := a.tails.log.Append(a.buf, awaitEngineSync)
		if err := a.tails.add(id, entries[0].GetIndex(), entries[len(entries)-1].GetIndex(), ref); err != nil {
			return 0, err
		}
		end, awaitEngineSync = ref.End(), nil
	}
	return end, nil
}

func (a *appender) truncateEntries(b engine.Writer, ap *raftgroup.Append) error {
	t := a.tails.get(ap.Range)
	inEngine := t == nil || ap.OldFirst < t.first
	a.tails.dropUpTo(ap.Range, ap.Truncate.Index)
	if !inEngine {
		return nil // range tombstones slow down reads
	}
	return b.DeleteRange(keys.RaftLogSpan(ap.Range).Start, keys.RaftLogEntry(ap.Range, ap.Truncate.Index+1))
}

// writeEntries writes entries to the part of a log that is in the engine.
func (a *appender) writeEntries(b engine.Writer, id base.RangeID, entries []*raftpb.Entry) error {
	for _, e := range entries {
		if err := a.setProto(b, keys.RaftLogEntry(id, e.GetIndex()), e); err != nil {
			return err
		}
	}
	return nil
}

// destroy deletes all data of a replica and writes its tombstone, atomically.
func (a *appender) destroy(b engine.Writer, ap *raftgroup.Append) error {
	delete(a.hardStates, ap.Range)
	if err := a.tails.discard(b, ap.Range); err != nil {
		return err
	}
	span := keys.UnreplicatedSpan(ap.Range)
	if err := b.DeleteRange(span.Start, span.End); err != nil {
		return err
	}
	if err := b.Delete(keys.RaftReplicaID(ap.Range)); err != nil {
		return err
	}
	// Use the engine's descriptor, because the loop's descriptor may predate a split that gave some keys to another
	// range.
	stored, err := apply.LoadDescriptor(a.eng, ap.Range)
	if err != nil {
		return err
	}
	spans := []keys.Span{keys.RangeLocalSpan(ap.Range)} // a merged or uninitialized replica has no other data
	if stored != nil {
		spans = apply.Spans(stored)
	}
	for _, s := range spans {
		if err := b.DeleteRange(s.Start, s.End); err != nil {
			return err
		}
	}
	if c := ap.LastCommit; c != nil {
		if err := b.Set(keys.RaftLastCommit(ap.Range), encodeKnownCommit(c)); err != nil {
			return err
		}
	}
	return b.Set(keys.RaftTombstone(ap.Range), appendUint64(nil, uint64(ap.Destroy)))
}

func (a *appender) setProto(b engine.Writer, key []byte, m proto.Message) error {
	var err error
	a.buf, err = (proto.MarshalOptions{}).MarshalAppend(a.buf[:0], m)
	if err != nil {
		return fmt.Errorf("%s: %w", keys.Pretty(key), err)
	}
	return b.Set(key, a.buf)
}

// writeReplica writes the Raft state of a new replica whose log is empty and starts after (index, term).
func writeReplica(b engine.Writer, id base.RangeID, replica base.ReplicaID, index, term uint64) error {
	hs := &raftpb.HardState{Term: new(term), Vote: new(uint64), Commit: new(index)}
	a := appender{hardStates: map[base.RangeID]termVote{}}
	if _, err := a.writeOne(b, &raftgroup.Append{Range: id, ReplicaID: replica, HardState: hs}); err != nil {
		return err
	}
	// Write the key directly, because Append.Truncate would add a range tombstone. Each new range tombstone makes
	// Pebble's next read sort all range tombstones of the memtable again.
	return b.Set(keys.RaftTruncated(id), appendUint64(appendUint64(nil, index), term))
}

func encodeKnownCommit(c *raftgroup.KnownCommit) (b []byte) {
	for _, v := range []uint64{uint64(c.Replica), c.Term, c.Index, c.LogTerm} {
		b = appendUint64(b, v)
	}
	return b
}

// appendUint64 appends v as eight bytes, big-endian.
func appendUint64(b []byte, v uint64) []byte { return binary.BigEndian.AppendUint64(b, v) }

func cutUint(b []byte) (v uint64, rest []byte, ok bool) {
	if len(b) < 8 {
		return 0, b, false
	}
	return binary.BigEndian.Uint64(b), b[8:], true
}

// onSnapshotInstalled records the HardState of an installed snapshot.
func (a *appender) onSnapshotInstalled(ap *raftgroup.Append) {
	if ap.HardState != nil {
		a.hardStates[ap.Range] = termVote{ap.HardState.GetTerm(), ap.HardState.GetVote()}
	}
}
