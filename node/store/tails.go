package store

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sort"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/kv/segments"
	"github.com/cairndb/cairn/raftgroup"
)

// A Raft log has two parts: old entries in the engine, followed by a tail in the log segments, which all ranges share.
// Either may be empty.
//
//	truncated | in the engine | in segments |
//	                          ^ tail.first  ^ last index
//
// New entries go to the segments. Most are truncated there; the rest move to the engine when their segment expires
// (expiry.go). A crash can lose the latest writes to the engine and to the segments independently.
// docs/design/storage.md explains why the log is valid in every such case.

// Tails locates the entries that are in log segments. A nil *Tails has none. It is not safe for concurrent use.
type Tails struct {
	log     *segments.Log
	byRange map[base.RangeID]*tail
}

// tail is a series of consecutive entries. It is never empty.
type tail struct {
	first   uint64
	records []record
}

// record locates the entries of one append in the segments. It covers the indexes (previous.last, last], or
// [tail.first, last] if it is the first record. Any other entries of that append were truncated or overwritten.
type record struct {
	lastIndex uint64
	ref       segments.Ref
}

func (t *tail) lastRecord() record { return t.records[len(t.records)-1] }

// find returns the position of the first record that ends at or after index.
func (t *tail) find(index uint64) int {
	return sort.Search(len(t.records), func(i int) bool { return t.records[i].lastIndex >= index })
}

func (ts *Tails) get(id base.RangeID) *tail {
	if ts == nil {
		return nil
	}
	return ts.byRange[id]
}

// add records an append of the entries [first, last]. They replace all existing entries with an index of at least
// first.
func (ts *Tails) add(id base.RangeID, first, last uint64, ref segments.Ref) error {
	t := ts.byRange[id]
	switch {
	case t == nil || first <= t.first:
		t = &tail{first: first}
		ts.byRange[id] = t
	case first > t.lastRecord().lastIndex+1:
		return missingEntry(id, t.lastRecord().lastIndex+1)
	default:
		t.records = t.records[:t.find(first-1)+1]
		t.records[len(t.records)-1].lastIndex = first - 1
	}
	assert.Debug(len(t.records) == 0 || t.lastRecord().ref.End() <= ref.At,
		"the records of a log are not in the order of their positions")
	t.records = append(t.records, record{last, ref})
	return nil
}

// dropUpTo forgets the entries up to and including index.
func (ts *Tails) dropUpTo(id base.RangeID, index uint64) {
	switch t := ts.get(id); {
	case t == nil || index < t.first:
	case index >= t.lastRecord().lastIndex:
		delete(ts.byRange, id)
	default:
		t.first, t.records = index+1, t.records[t.find(index+1):]
		assert.Debug(t.first <= t.records[0].lastIndex, "a tail starts with a record that has no entries")
	}
}

// discard forgets a range's tail. It also writes the current position of the log to w as a mark, so that openTails
// skips the range's earlier records after a restart.
func (ts *Tails) discard(w engine.Writer, id base.RangeID) error {
	if ts == nil {
		return nil
	}
	if t := ts.byRange[id]; t != nil {
		// The mark must not be ahead of the durable log: after a crash, new records could be written below the mark,
		// and would be skipped.
		if err := ts.log.Sync(t.lastRecord().ref.End()); err != nil {
			return err
		}
		delete(ts.byRange, id)
	}
	if mark := ts.log.Durable(); mark != 0 {
		return w.Set(keys.RaftDiscarded(id), appendUint64(nil, uint64(mark)))
	}
	return nil
}

// read returns consecutive entries of a tail that begin with index: at least one, and at most the rest of a record.
func (ts *Tails) read(id base.RangeID, index uint64) ([]*raftpb.Entry, error) {
	t := ts.byRange[id]
	assert.Debug(index >= t.first, "a truncated or moved entry is read from a segment")
	at := t.find(index)
	if at == len(t.records) {
		return nil, missingEntry(id, index)
	}
	raw, err := ts.log.Read(t.records[at].ref)
	if err != nil {
		return nil, err
	}
	_, entries, err := DecodeRecord(raw)
	if err != nil {
		return nil, err
	}
	first := entries[0].GetIndex()
	return entries[index-first : t.records[at].lastIndex-first+1], nil
}

func missingEntry(id base.RangeID, index uint64) error {
	return &base.Corruption{Where: "raft log of " + id.String(), Cause: fmt.Errorf("entry %d is missing", index)}
}

// ReadTails reads the log segments of a stopped node's store, and changes nothing. The caller closes the
// result.
func ReadTails(eng engine.Engine) (*Tails, error) {
	return openTails(segments.Config{Engine: eng, ReadOnly: true})
}

// Close closes the files that ReadTails opened.
func (ts *Tails) Close() error { return ts.log.Close() }

// Entries returns the tail of a range's log.
func (ts *Tails) Entries(id base.RangeID) (all []*raftpb.Entry, err error) {
	for t := ts.get(id); t != nil && t.first+uint64(len(all)) <= t.lastRecord().lastIndex; {
		entries, err := ts.read(id, t.first+uint64(len(all)))
		if err != nil {
			return nil, err
		}
		all = append(all, entries...)
	}
	return all, nil
}

// openTails replays the appends in the segments, and drops the entries that were discarded, truncated, or moved to the
// engine.
func openTails(cfg segments.Config) (*Tails, error) {
	ts := &Tails{byRange: make(map[base.RangeID]*tail)}
	discarded := make(map[base.RangeID]uint64)
	log, err := segments.Open(cfg, func(ref segments.Ref, raw []byte) error {
		id, entries, err := DecodeRecord(raw)
		if _, known := discarded[id]; err == nil && !known {
			discarded[id], err = readUint(cfg.Engine, keys.RaftDiscarded(id))
		}
		if err != nil || uint64(ref.At) < discarded[id] {
			return err
		}
		return ts.add(id, entries[0].GetIndex(), entries[len(entries)-1].GetIndex(), ref)
	})
	if err != nil {
		return nil, err
	}
	ts.log = log
	inEngine := &logStore{eng: cfg.Engine}
	for id, t := range ts.byRange {
		truncated, err := readTruncated(cfg.Engine, id)
		last := truncated.Index
		if err == nil {
			last, err = inEngine.lastIndex(id, last)
		}
		if err == nil && t.first > last+1 {
			err = missingEntry(id, last+1)
		}
		if err != nil {
			return nil, errors.Join(err, log.Close())
		}
		ts.dropUpTo(id, last)
	}
	return ts, nil
}

// Tails returns a copy of the current tails, which must not be closed. Reading an entry fails once its segment has been
// released.
func (s *Store) Tails(ctx context.Context) (*Tails, error) {
	all := &Tails{log: s.log, byRange: make(map[base.RangeID]*tail)}
	for _, w := range s.workers {
		copied := make(chan struct{})
		copyTails := func(*raftgroup.Loop) {
			for id, t := range w.tails.byRange {
				all.byRange[id] = &tail{t.first, slices.Clone(t.records)}
			}
			close(copied)
		}
		if !w.mailbox.call(copyTails) {
			return nil, base.ErrStopped
		}
		select {
		case <-copied:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return all, nil
}

// appendRecord encodes consecutive entries: the range and the first index, then the term, type and data of each. All
// numbers are varints.
func appendRecord(b []byte, id base.RangeID, entries []*raftpb.Entry) []byte {
	b = binary.AppendUvarint(binary.AppendUvarint(b, uint64(id)), entries[0].GetIndex())
	for _, e := range entries {
		b = binary.AppendUvarint(binary.AppendUvarint(b, e.GetTerm()), uint64(e.GetType()))
		b = protowire.AppendBytes(b, e.GetData())
	}
	return b
}

// DecodeRecord decodes a record of a log segment. It returns at least one entry. Their data aliases b.
func DecodeRecord(b []byte) (id base.RangeID, entries []*raftpb.Entry, err error) {
	valid := true
	skip := func(n int) {
		valid = valid && n > 0
		if valid {
			b = b[n:]
		}
	}
	number := func() uint64 {
		v, n := binary.Uvarint(b)
		skip(n)
		return v
	}
	id = base.RangeID(number())
	for index := number(); valid && len(b) > 0; index++ {
		e := &raftpb.Entry{Index: new(index), Term: new(number()), Type: raftpb.EntryType(number()).Enum()}
		data, n := protowire.ConsumeBytes(b)
		skip(n)
		if len(data) > 0 {
			e.Data = slices.Clip(data)
		}
		entries = append(entries, e)
	}
	if !valid || len(entries) == 0 {
		return 0, nil, &base.Corruption{Where: "raft log", Cause: errors.New("invalid record in a segment")}
	}
	return id, entries, nil
}
