package eval

import (
	"encoding/binary"
	"errors"
	"math"

	"github.com/cespare/xxhash/v2"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// newest is higher than every revision.
const newest base.Revision = math.MaxInt64

// finder looks up single keys. It opens an iterator on the first lookup and keeps it, since opening costs more than a
// lookup. If the reader is a batch, each write to it must be reported with recordWrite: the iterator does not see later
// writes, so the finder reopens it to look up a key that may have been written since.
type finder struct {
	reader engine.Reader
	bulk   *BulkDeletes
	iter   VersionIterator
	stale  bool   // the bulk deletions have changed since the iterator was opened
	key    []byte // scratch
	// written holds the hashes of the keys written since the iterator was opened. A collision only costs a new
	// iterator, so the choice of hash does not affect results.
	written map[uint64]struct{}
}

// maxWritten limits the size of written. Beyond it, a new iterator is cheaper than the memory.
const maxWritten = 1 << 14

// find returns the latest version (a value or a tombstone) of a key at or below rev, and whether there is one.
// Record.Value is valid until the next call.
func (f *finder) find(ks base.KeyspaceID, key []byte, rev base.Revision) (Record, bool, error) {
	f.key = keys.Data(f.key[:0], ks, key, rev)
	if f.stale {
		if err := f.close(); err != nil {
			return Record{}, false, err
		}
	}
	if f.iter != nil && len(f.written) > 0 {
		if _, hit := f.written[xxhash.Sum64(f.key[:len(f.key)-keys.RevisionLen])]; hit {
			if err := f.close(); err != nil {
				return Record{}, false, err
			}
		}
	}
	if f.iter == nil {
		var err error
		opts := engine.IterOptions{Lower: keys.AllData.Start, Upper: keys.AllData.End, Prefix: true}
		f.iter, err = f.bulk.newIter(f.reader, opts)
		if err != nil {
			return Record{}, false, err
		}
	}
	if !f.iter.SeekPrefixGE(f.key) {
		return Record{}, false, f.iter.Error()
	}
	_, mod, err := splitVersion(f.iter.Key())
	if err != nil {
		return Record{}, false, err
	}
	v, err := f.iter.Value()
	if err != nil {
		return Record{}, false, err
	}
	rec, err := DecodeRecord(mod, v)
	if err != nil {
		return Record{}, false, corruptRecord(f.iter.Key(), err)
	}
	return rec, true, nil
}

// findLive is like find, but treats a deleted key as missing.
func (f *finder) findLive(ks base.KeyspaceID, key []byte, rev base.Revision) (Record, bool, error) {
	rec, ok, err := f.find(ks, key, rev)
	return rec, ok && !rec.Tombstone, err
}

// findCached is like findLive, but tries the reader's row cache first. That pays off if rev is the current revision.
func (f *finder) findCached(ks base.KeyspaceID, key []byte, rev base.Revision) (Record, bool, error) {
	rows, ok := f.reader.(engine.RowReader)
	if !ok || f.bulk != nil {
		return f.findLive(ks, key, rev)
	}
	f.key = keys.DataPrefix(f.key[:0], ks, key)
	version, value, err := rows.Newest(f.key)
	if version == nil {
		return Record{}, false, err
	}
	_, mod, err := splitVersion(version)
	if err != nil || mod > rev {
		return f.findLive(ks, key, rev)
	}
	rec, err := DecodeRecord(mod, value)
	if err != nil {
		return Record{}, false, corruptRecord(version, err)
	}
	return rec, !rec.Tombstone, nil
}

// setBulk sets the bulk deletions that lookups take into account.
func (f *finder) setBulk(bulk *BulkDeletes) {
	if f.bulk != bulk {
		f.bulk, f.stale = bulk, true
	}
}

// recordWrite tells the finder that a version of the key with this prefix was written to the reader.
func (f *finder) recordWrite(prefix []byte) error {
	switch {
	case f.iter == nil:
		return nil
	case len(f.written) >= maxWritten:
		return f.close()
	case f.written == nil:
		f.written = map[uint64]struct{}{}
	}
	f.written[xxhash.Sum64(prefix)] = struct{}{}
	return nil
}

func (f *finder) close() error {
	clear(f.written)
	f.stale = false
	if f.iter == nil {
		return nil
	}
	it := f.iter
	f.iter = nil
	return it.Close()
}

var errNotData = errors.New("this is not the key of a version")

// scanner iterates over the live keys of a span at a revision, in order.
type scanner struct {
	iter    VersionIterator
	rev     base.Revision
	seek    []byte // scratch
	started bool

	// The engine key, stored value and revision of the current version. They are valid until the scanner advances.
	key, value []byte
	mod        base.Revision
	err        error
}

func newScanner(r engine.Reader, bulk *BulkDeletes, s engine.Span, rev base.Revision) (*scanner, error) {
	it, err := bulk.newIter(r, engine.IterOptions{Lower: s.Start, Upper: s.End})
	if err != nil {
		return nil, err
	}
	return &scanner{iter: it, rev: rev}, nil
}

// stepsBeforeSeek is how many versions above the wanted revision an iterator steps over. Beyond that, a seek is
// cheaper.
const stepsBeforeSeek = 4

// next advances to the next live key. It returns false at the end and on an error.
func (s *scanner) next() bool {
	for s.nextVersion() {
		if !isTombstone(s.value) {
			return true
		}
	}
	return false
}

// nextVersion is like next, but also stops at a key whose version at the scanner's revision is a tombstone.
func (s *scanner) nextVersion() bool {
	var ok bool
	if s.started {
		ok = s.iter.NextPrefix()
	} else {
		s.started, ok = true, s.iter.First()
	}
	for newer := 0; ok; {
		k := s.iter.Key()
		var prefix []byte
		prefix, s.mod, s.err = splitVersion(k)
		if s.err != nil {
			return false
		}
		if s.mod > s.rev {
			newer++
			if newer <= stepsBeforeSeek {
				ok = s.iter.Next()
				continue
			}
			s.seek = binary.BigEndian.AppendUint64(append(s.seek[:0], prefix...), ^uint64(s.rev))
			ok = s.iter.SeekGE(s.seek)
			continue
		}
		s.key = k
		s.value, s.err = s.iter.Value()
		return s.err == nil
	}
	s.err = s.iter.Error()
	return false
}

// prefix returns the prefix of the current engine key.
func (s *scanner) prefix() []byte { return s.key[:len(s.key)-keys.RevisionLen] }

// record decodes the current version. Record.Value is valid until next.
func (s *scanner) record() (Record, error) {
	rec, err := DecodeRecord(s.mod, s.value)
	if err != nil {
		return Record{}, corruptRecord(s.key, err)
	}
	return rec, nil
}

// userKey appends the current user key to dst.
func (s *scanner) userKey(dst []byte) ([]byte, error) {
	_, key, _, ok := keys.DecodeData(dst, s.key)
	if !ok {
		return nil, corruptRecord(s.key, errNotData)
	}
	return key, nil
}

// close closes the iterator and returns the first error of the scan.
func (s *scanner) close() error {
	err := s.iter.Close()
	if s.err != nil {
		return s.err
	}
	return err
}
