package raftgroup

import (
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// logView is a group's log as Raft sees it (raft.Storage): bounds and terms in memory, entries in the LogStore. It
// changes when an Append effect is emitted, because the driver makes the batch readable before the next step.
type logView struct {
	store     *stepStore
	id        base.RangeID
	truncated TruncatedState
	last      uint64
	terms     Terms
	hardState *raftpb.HardState // the latest HardState; only written if its term or vote is new
	desc      *metapb.RangeDescriptor
	applied   uint64

	recent recentEntries

	bytes uint64    // size of the entries that were appended since the replica was loaded, less the truncated ones
	marks []logMark // how these bytes are distributed over the log, for truncation by size
}

// logMark records the size of the entries between the previous mark and index (inclusive).
type logMark struct{ index, bytes uint64 }

var _ raft.Storage = (*logView)(nil)

// markBytes is the minimum size that a mark covers, and so the granularity of truncation by size.
const markBytes = 64 << 10

// InitialState implements raft.Storage.
func (l *logView) InitialState() (*raftpb.HardState, *raftpb.ConfState, error) {
	return l.hardState, ConfState(l.desc), nil
}

// Entries implements raft.Storage.
func (l *logView) Entries(lo, hi, maxSize uint64) ([]*raftpb.Entry, error) {
	if lo <= l.truncated.Index {
		return nil, raft.ErrCompacted
	}
	if hi > l.last+1 {
		return nil, raft.ErrUnavailable
	}
	if held := l.recent.slice(lo, hi, maxSize); held != nil {
		return append([]*raftpb.Entry(nil), held...), nil // Raft may retain the slice, and the cache reuses its array
	}
	return l.store.entries(l.id, lo, hi, maxSize, l.terms), nil
}

// Term implements raft.Storage.
func (l *logView) Term(i uint64) (uint64, error) {
	switch {
	case i == l.truncated.Index:
		return l.truncated.Term, nil
	case i < l.truncated.Index:
		return 0, raft.ErrCompacted
	case i > l.last:
		return 0, raft.ErrUnavailable
	}
	return l.terms.At(i), nil
}

// LastIndex implements raft.Storage.
func (l *logView) LastIndex() (uint64, error) { return l.last, nil }

// FirstIndex implements raft.Storage.
func (l *logView) FirstIndex() (uint64, error) { return l.truncated.Index + 1, nil }

// Snapshot implements raft.Storage. It returns the metadata of the current state; the driver takes the actual snapshot.
func (l *logView) Snapshot() (*raftpb.Snapshot, error) {
	if l.desc == nil || l.applied < l.truncated.Index {
		return nil, raft.ErrSnapshotTemporarilyUnavailable
	}
	term, err := l.Term(l.applied)
	if err != nil {
		return nil, err
	}
	return &raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{
		ConfState: ConfState(l.desc), Index: new(l.applied), Term: new(term),
	}}, nil
}

// append appends entries, replacing existing ones, and returns the previous last index.
func (l *logView) append(entries []*raftpb.Entry) (oldLast uint64) {
	oldLast = l.last
	first := entries[0].GetIndex()
	assert.That(first > l.truncated.Index && first <= l.last+1,
		"%s: append at %d to a log of %d..%d", l.id, first, l.truncated.Index+1, l.last)
	assert.That(first > l.applied, "an applied entry is overwritten")
	for len(l.marks) > 0 && l.marks[len(l.marks)-1].index >= first {
		l.bytes -= l.marks[len(l.marks)-1].bytes
		l.marks = l.marks[:len(l.marks)-1]
	}
	for _, e := range entries {
		l.terms.append(e.GetIndex(), e.GetTerm())
		size := uint64(len(e.GetData())) + entryOverhead
		l.bytes += size
		if n := len(l.marks); n > 0 && l.marks[n-1].bytes < markBytes {
			l.marks[n-1].bytes += size
			l.marks[n-1].index = e.GetIndex()
		} else {
			l.marks = append(l.marks, logMark{e.GetIndex(), size})
		}
	}
	l.last = entries[len(entries)-1].GetIndex()
	l.recent.append(entries)
	return oldLast
}

// entryOverhead is the approximate size of an entry without its data: key, index and term.
const entryOverhead = 40

// truncate drops the log up to and including index.
func (l *logView) truncate(index uint64) TruncatedState {
	term, err := l.Term(index)
	assert.That(err == nil && index <= l.applied, "%s: truncation at %d, applied %d: %v",
		l.id, index, l.applied, err)
	l.truncated = TruncatedState{index, term}
	l.terms.truncate(index)
	i := 0
	for ; i < len(l.marks) && l.marks[i].index <= index; i++ {
		l.bytes -= l.marks[i].bytes
	}
	l.marks = append(l.marks[:0:0], l.marks[i:]...)
	return l.truncated
}

// reset empties the log after a snapshot was installed.
func (l *logView) reset(m *raftpb.SnapshotMetadata) {
	l.truncated = TruncatedState{m.GetIndex(), m.GetTerm()}
	l.last = m.GetIndex()
	l.terms, l.marks, l.bytes = Terms{}, nil, 0
	l.recent.reset()
}

// truncationIndex returns the index up to which the log can be truncated so that at most keepEntries and keepBytes of
// applied entries remain, or 0 if truncation is not worthwhile yet.
func (l *logView) truncationIndex(keepEntries, keepBytes uint64) uint64 {
	kept := l.applied - min(l.applied, l.truncated.Index)
	to := uint64(0)
	// Exceed the limit by a quarter before truncating, so that truncations are rare.
	if kept > keepEntries+keepEntries/4 {
		to = l.applied - keepEntries
	}
	if l.bytes > keepBytes+keepBytes/4 {
		over := l.bytes - keepBytes
		for _, m := range l.marks {
			if m.bytes > over {
				break
			}
			over -= m.bytes
			to = max(to, min(m.index, l.applied))
		}
	}
	if to <= l.truncated.Index {
		return 0
	}
	return to
}
