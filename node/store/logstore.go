package store

import (
	"errors"
	"fmt"

	"github.com/dgraph-io/ristretto/v2"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/raftgroup"
)

// logStore implements raftgroup.LogStore: it reads Raft logs from the engine and the log segments, through a cache.
// It never writes: a loop emits its writes as Append effects (append.go).
type logStore struct {
	eng   engine.Reader
	tails *Tails
	cache *entryCache
}

var _ raftgroup.LogStore = (*logStore)(nil)

// Load implements raftgroup.LogStore.
func (s *logStore) Load(id base.RangeID) (raftgroup.StoredReplica, error) {
	l, err := s.load(id)
	switch {
	case err != nil:
		return l, err
	case l.Applied > l.LastIndex:
		return l, missingEntry(id, l.LastIndex+1)
	}
	return l, s.commitConfChanges(id, &l)
}

// load returns the stored state without checking the log.
func (s *logStore) load(id base.RangeID) (raftgroup.StoredReplica, error) {
	var l raftgroup.StoredReplica
	if tomb, err := readUint(s.eng, keys.RaftTombstone(id)); err != nil {
		return l, err
	} else {
		l.Tombstone = base.ReplicaID(tomb)
	}
	replica, err := readUint(s.eng, keys.RaftReplicaID(id))
	if err == nil && replica == 0 && l.Tombstone != 0 {
		l.LastCommit, err = readLastCommit(s.eng, id)
	}
	if err != nil || replica == 0 {
		return l, err
	}
	l.ReplicaID = base.ReplicaID(replica)
	l.HardState = &raftpb.HardState{}
	if _, err := getProto(s.eng, keys.RaftHardState(id), l.HardState); err != nil {
		return l, err
	}
	l.Truncated, err = readTruncated(s.eng, id)
	if err != nil {
		return l, err
	}
	if h := l.HardState; h.GetTerm() < l.Truncated.Term {
		// After a split, the new replica has no HardState, or one from a vote before the split (split.go).
		l.HardState = &raftpb.HardState{
			Term:   new(l.Truncated.Term),
			Vote:   new(uint64(0)),
			Commit: new(max(h.GetCommit(), l.Truncated.Index)),
		}
	}
	l.LastIndex, err = s.lastIndex(id, l.Truncated.Index)
	if err != nil {
		return l, err
	}
	replicated, err := apply.Load(s.eng, id)
	if err != nil {
		return l, err
	}
	if replicated != nil {
		l.Applied = replicated.AppliedIndex()
		l.Descriptor = replicated.Descriptor()
	}
	return l, nil
}

// commitConfChanges raises the commit index to the second-to-last configuration change in the log. That change must be
// committed, because a leader proposes a change only after it has applied the previous one. A replica that did not know
// this could campaign in a configuration that is two changes old, whose quorums need not overlap with the current ones
// (etcd #12359).
func (s *logStore) commitConfChanges(id base.RangeID, l *raftgroup.StoredReplica) error {
	var previous uint64
	for next := max(l.Applied, l.Truncated.Index) + 1; next <= l.LastIndex; {
		entries, err := s.readEntries(id, next, l.LastIndex+1, uint64(PageBytes), 0 /* usedBytes */, nil)
		if err != nil {
			return err
		}
		for _, e := range entries {
			if e.GetType() != raftpb.EntryNormal {
				l.HardState.Commit, previous = new(max(l.HardState.GetCommit(), previous)), e.GetIndex()
			}
		}
		next += uint64(len(entries))
	}
	return nil
}

// Descriptor implements raftgroup.LogStore.
func (s *logStore) Descriptor(id base.RangeID) (*metapb.RangeDescriptor, error) {
	return apply.LoadDescriptor(s.eng, id)
}

func (s *logStore) lastIndex(id base.RangeID, truncated uint64) (uint64, error) {
	if t := s.tails.get(id); t != nil {
		return max(truncated, t.lastRecord().lastIndex), nil
	}
	span := keys.RaftLogSpan(id)
	it, err := s.eng.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		return 0, err
	}
	defer it.Close()
	last := truncated
	if it.Last() {
		_, index, ok := keys.DecodeRaftLogEntry(it.Key())
		if !ok {
			return 0, &base.Corruption{
				Where: "raft log of " + id.String(),
				Cause: fmt.Errorf("key %s", keys.Pretty(it.Key())),
			}
		}
		last = max(last, index)
	}
	return last, it.Error()
}

// Entries implements raftgroup.LogStore.
func (s *logStore) Entries(id base.RangeID, lo, hi, maxBytes uint64, terms raftgroup.Terms) ([]*raftpb.Entry, error) {
	out := make([]*raftpb.Entry, 0, min(hi-lo, 1024))
	var bytes uint64
	for i := lo; i < hi; i++ {
		e := s.cache.get(id, i, terms.At(i))
		if e == nil {
			n := len(out)
			out, err := s.readEntries(id, i, hi, maxBytes, bytes, out)
			for _, e := range out[min(n, len(out)):] {
				s.cache.put(id, e) // other slow followers will need it too
			}
			return out, err
		}
		bytes += uint64(proto.Size(e))
		if bytes > maxBytes && len(out) > 0 {
			return out, nil
		}
		out = append(out, e)
	}
	return out, nil
}

// readEntries reads the entries [lo, hi) from disk, and appends them to out until their total size would exceed
// maxBytes. usedBytes is the size of the entries already in out. The first entry of out may have any size.
func (s *logStore) readEntries(
	id base.RangeID, lo, hi, maxBytes, usedBytes uint64, out []*raftpb.Entry,
) ([]*raftpb.Entry, error) {
	full := false
	add := func(e *raftpb.Entry) bool {
		usedBytes += uint64(proto.Size(e))
		full = usedBytes > maxBytes && len(out) > 0
		if !full {
			out, lo = append(out, e), lo+1
		}
		return !full && lo < hi
	}
	inEngine := hi
	if t := s.tails.get(id); t != nil {
		inEngine = min(hi, t.first)
	}
	if lo < inEngine {
		if err := s.scanEngine(id, lo, inEngine, add); err != nil {
			return nil, err
		}
	}
	for !full && lo < hi {
		if lo < inEngine {
			return nil, missingEntry(id, lo)
		}
		entries, err := s.tails.read(id, lo)
		if err != nil {
			return nil, err
		}
		for len(entries) > 0 && add(entries[0]) {
			entries = entries[1:]
		}
	}
	return out, nil
}

// scanEngine visits the entries [lo, hi) that the engine has, until visit returns false.
func (s *logStore) scanEngine(id base.RangeID, lo, hi uint64, visit func(*raftpb.Entry) bool) error {
	it, err := s.eng.NewIter(engine.IterOptions{Lower: keys.RaftLogEntry(id, lo), Upper: keys.RaftLogEntry(id, hi)})
	if err != nil {
		return err
	}
	defer it.Close()
	for ok := it.First(); ok; ok, lo = it.Next(), lo+1 {
		if e, err := decodeEntry(it, id, lo); err != nil || !visit(e) {
			return err
		}
	}
	return it.Error()
}

func decodeEntry(it engine.Iterator, id base.RangeID, want uint64) (*raftpb.Entry, error) {
	value, err := it.Value()
	if err != nil {
		return nil, err
	}
	e := &raftpb.Entry{}
	err = proto.Unmarshal(value, e)
	if err == nil && e.GetIndex() != want {
		err = fmt.Errorf("found entry %d where %d should be", e.GetIndex(), want)
	}
	if err != nil {
		return nil, &base.Corruption{Where: "raft log of " + id.String(), Cause: err}
	}
	return e, nil
}

// Term implements raftgroup.LogStore.
func (s *logStore) Term(id base.RangeID, index uint64) (uint64, error) {
	es, err := s.readEntries(id, index, index+1, 1 /* maxBytes */, 0 /* usedBytes */, nil)
	if err != nil {
		return 0, err
	}
	return es[0].GetTerm(), nil
}

// readUint reads a number written by appendUint64, or 0 if there is none.
func readUint(r engine.Reader, key []byte) (uint64, error) {
	v, err := r.Get(key)
	if errors.Is(err, engine.ErrNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	n, rest, ok := cutUint(v)
	if !ok || len(rest) != 0 {
		return 0, &base.Corruption{Where: keys.Pretty(key), Cause: errors.New("not a number")}
	}
	return n, nil
}

func readTruncated(r engine.Reader, id base.RangeID) (raftgroup.TruncatedState, error) {
	key := keys.RaftTruncated(id)
	v, err := r.Get(key)
	if errors.Is(err, engine.ErrNotFound) {
		return raftgroup.TruncatedState{}, nil
	}
	if err != nil {
		return raftgroup.TruncatedState{}, err
	}
	index, rest, ok := cutUint(v)
	term, rest, ok2 := cutUint(rest)
	if !ok || !ok2 || len(rest) != 0 {
		return raftgroup.TruncatedState{}, &base.Corruption{
			Where: keys.Pretty(key),
			Cause: errors.New("not two numbers"),
		}
	}
	return raftgroup.TruncatedState{Index: index, Term: term}, nil
}

// readLastCommit is the inverse of encodeKnownCommit. It returns the zero value if nothing is stored.
func readLastCommit(r engine.Reader, id base.RangeID) (raftgroup.KnownCommit, error) {
	key := keys.RaftLastCommit(id)
	v, err := r.Get(key)
	switch {
	case errors.Is(err, engine.ErrNotFound):
		return raftgroup.KnownCommit{}, nil
	case err != nil:
		return raftgroup.KnownCommit{}, err
	case len(v) != 4*8:
		return raftgroup.KnownCommit{}, &base.Corruption{Where: keys.Pretty(key), Cause: errors.New("not four numbers")}
	}
	replica, v, _ := cutUint(v)
	term, v, _ := cutUint(v)
	index, v, _ := cutUint(v)
	logTerm, _, _ := cutUint(v)
	return raftgroup.KnownCommit{Replica: base.ReplicaID(replica), Term: term, Index: index, LogTerm: logTerm}, nil
}

// getProto reads a message into m. It returns false if there is none.
func getProto(r engine.Reader, key []byte, m proto.Message) (bool, error) {
	v, err := r.Get(key)
	if errors.Is(err, engine.ErrNotFound) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	if err := proto.Unmarshal(v, m); err != nil {
		return false, &base.Corruption{Where: keys.Pretty(key), Cause: err}
	}
	return true, nil
}

// entryCache caches Raft entries that were read from disk for lagging followers. (Loops keep the newest entries in
// memory anyway.) Range, term and index determine the content of an entry, so the cache never needs invalidation. Its
// keys are hashes of these three numbers, and get checks the value to rule out a collision.
type entryCache struct {
	cache *ristretto.Cache[uint64, *cachedEntry]
}

type cachedEntry struct {
	id    base.RangeID
	entry *raftpb.Entry
}

func newEntryCache(bytes int64) (*entryCache, error) {
	c, err := ristretto.NewCache(&ristretto.Config[uint64, *cachedEntry]{
		NumCounters: bytes / 32, // ten times the number of entries of typical size, as ristretto advises
		MaxCost:     bytes,
		BufferItems: 64,
	})
	if err != nil {
		return nil, err
	}
	return &entryCache{cache: c}, nil
}

func entryHash(id base.RangeID, index, term uint64) uint64 {
	return base.NewRand(uint64(id)<<48 ^ term<<32 ^ index).Uint64()
}

func (c *entryCache) put(id base.RangeID, e *raftpb.Entry) {
	c.cache.Set(entryHash(id, e.GetIndex(), e.GetTerm()), &cachedEntry{id: id, entry: e}, int64(len(e.GetData()))+200)
}

// get returns an entry, or nil if it is not cached.
func (c *entryCache) get(id base.RangeID, index, term uint64) *raftpb.Entry {
	x, ok := c.cache.Get(entryHash(id, index, term))
	if !ok || x.id != id || x.entry.GetIndex() != index || x.entry.GetTerm() != term {
		return nil
	}
	return x.entry
}

func (c *entryCache) bytes() int64 { return c.cache.MaxCost() - c.cache.RemainingCost() }

func (c *entryCache) close() { c.cache.Close() }
