package apply

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
)

// The versions of a range between the compacted revision and a given applied revision are immutable and equal on all
// replicas that have applied that revision. So HashVersions can compare replicas under load: page by page, at their own
// pace, and at different applied indexes.

// Position is the place of a version, in key order with the latest version of each key first.
type Position struct {
	Key      []byte
	Revision base.Revision
}

// Page selects the versions to hash: those in (After, Until] that a read at Revision may need, in a range compacted at
// Compacted.
type Page struct {
	Revision, Compacted base.Revision
	After, Until        *Position         // nil means the first and the last version
	State               []byte            // hash state of the previous page; empty starts a new hash
	Bytes               int               // approximate number of bytes to read
	Bulk                *eval.BulkDeletes // the range's unfinished deletions, as the reader sees them
}

// Hashed is the result of a page.
type Hashed struct {
	Sum     uint64
	State   []byte
	End     bool     // the page reached the end of the selection
	Reached Position // last version of the page; unset at the end
	// Number and size of the hashed versions of this page.
	Versions, Bytes int
}

// HashVersions hashes a page of the range d. It calls pace with the approximate size before reading each part, and
// aborts if pace fails. The reader must show a fixed state, in which the range has applied Revision and is compacted at
// or below Compacted.
func HashVersions(
	r engine.Reader, d *metapb.RangeDescriptor, p Page, pace func(bytes int) error,
) (out Hashed, err error) {
	h := hasher{digest: xxhash.New(), compacted: p.Compacted, limit: p.Revision}
	if len(p.State) > 0 {
		if err := h.digest.UnmarshalBinary(p.State); err != nil {
			return out, fmt.Errorf("%w: %w", ErrState, err)
		}
	}
	out, err = h.scanPage(r, d, &p, pace, h.hashPair)
	if err != nil {
		return out, err
	}
	out.Sum = h.digest.Sum64()
	out.State, err = h.digest.MarshalBinary()
	return out, err
}

// scanPage calls do for each included version of a page, and returns how far it got.
func (h *hasher) scanPage(
	r engine.Reader, d *metapb.RangeDescriptor, p *Page, pace func(bytes int) error, do func(key, value []byte) error,
) (out Hashed, err error) {
	ks := base.KeyspaceID(d.KeyspaceId)
	span := keys.DataSpan(ks, d.Start, d.End)
	it, err := eval.Versions(r, p.Bulk, span)
	if err != nil {
		return out, err
	}
	defer func() {
		if cerr := it.Close(); err == nil {
			err = cerr
		}
	}()
	var until []byte
	if p.Until != nil {
		until = keys.Data(nil, ks, p.Until.Key, p.Until.Revision)
	}
	ok := h.seek(it, ks, p.After)
	out.End = true
	var last []byte
	for bytesRead, bytesPaced := 0, 0; ok; ok = it.Next() {
		if until != nil && bytes.Compare(it.Key(), until) > 0 {
			break
		}
		if bytesRead >= p.Bytes {
			out.End = false
			break
		}
		if bytesRead >= bytesPaced {
			if err := pace(bytesPerPace); err != nil {
				return out, err
			}
			bytesPaced = bytesRead + bytesPerPace
		}
		n, included, err := h.visit(it, do)
		if err != nil {
			return out, err
		}
		bytesRead += n
		if included {
			out.Versions, out.Bytes = out.Versions+1, out.Bytes+n
		}
		last = append(last[:0], it.Key()...)
	}
	if err := it.Error(); err != nil {
		return out, err
	}
	if !out.End {
		_, key, rev, ok := keys.DecodeData(nil, last)
		if !ok {
			return out, &base.Corruption{Where: keys.Pretty(last), Cause: errNoVersion}
		}
		out.Reached = Position{key, rev}
	}
	return out, nil
}

// ErrState is returned if Page.State is not a valid hash state.
var ErrState = errors.New("invalid state of a page")

var errNoVersion = errors.New("not a version of a key")

// bytesPerPace is the number of bytes read between two calls of pace: a few blocks of a table.
const bytesPerPace = 64 << 10

// seek moves to the first version after a position, and restores the state of the hasher at that position.
func (h *hasher) seek(it eval.VersionIterator, ks base.KeyspaceID, after *Position) bool {
	if after == nil {
		return it.First()
	}
	at := keys.Data(nil, ks, after.Key, after.Revision)
	h.prefix, h.olderHidden = append(h.prefix, at[:keys.Split(at)]...), after.Revision <= h.compacted
	ok := it.SeekGE(at)
	if ok && bytes.Equal(it.Key(), at) {
		return it.Next()
	}
	return ok
}

// visit calls do for the iterator's current pair, if it is included, and returns the size of the pair.
func (h *hasher) visit(it eval.VersionIterator, do func(key, value []byte) error) (bytes int, ok bool, err error) {
	v, err := it.Value()
	if err != nil {
		return 0, false, err
	}
	included, err := h.included(it.Key(), v)
	if included && err == nil {
		err = do(it.Key(), v)
	}
	return len(it.Key()) + len(v), included, err
}
