package apply

import (
	"bytes"
	"encoding/binary"
	"math"

	"github.com/cespare/xxhash/v2"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
)

// Spans returns the engine spans with the replicated state of a range, in order and without overlap: its range-local
// state and its data. A snapshot of the range consists of exactly these keys.
func Spans(d *metapb.RangeDescriptor) []engine.Span {
	return []engine.Span{
		keys.RangeLocalSpan(base.RangeID(d.GetRangeId())),
		keys.DataSpan(base.KeyspaceID(d.GetKeyspaceId()), d.GetStart(), d.GetEnd()),
	}
}

// Checksum returns a hash of the replicated state of a range. It is equal on all replicas with the same applied index,
// whatever their background compaction has removed: versions that are no longer readable do not count. r must be a
// snapshot, and v the result of ReadView on r.
func Checksum(r engine.Reader, v *View) (uint64, error) {
	h := hasher{digest: xxhash.New(), compacted: v.Counters.Compacted, limit: math.MaxInt64}
	for _, span := range Spans(v.Descriptor) {
		if err := h.hashSpan(r, span); err != nil {
			return 0, err
		}
	}
	return h.digest.Sum64(), nil
}

// hasher iterates over the versions that all replicas of a range must have, and hashes them.
type hasher struct {
	digest      *xxhash.Digest
	compacted   base.Revision
	limit       base.Revision // higher versions are skipped
	prefix      []byte        // the encoded current key, whose versions are visited latest first
	olderHidden bool          // a version of this key at or below compacted was seen, which hides the older ones
}

func (h *hasher) hashSpan(r engine.Reader, span engine.Span) (err error) {
	it, err := r.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		return err
	}
	defer func() {
		if cerr := it.Close(); err == nil {
			err = cerr
		}
	}()
	for ok := it.First(); ok; ok = it.Next() {
		if _, _, err := h.visit(it, h.hashPair); err != nil {
			return err
		}
	}
	return it.Error()
}

// included reports whether every replica has this pair, whatever the progress of its background compaction
// (eval.CompactStep). Among a key's versions at or below the compacted revision, every replica keeps only the latest,
// and not even that if it is a tombstone below the compacted revision. Pairs other than versions are always included.
func (h *hasher) included(key, value []byte) (bool, error) {
	rev, ok := keys.DataRevision(key)
	if !ok {
		return true, nil
	}
	if prefix := key[:keys.Split(key)]; !bytes.Equal(prefix, h.prefix) {
		h.prefix, h.olderHidden = append(h.prefix[:0], prefix...), false
	}
	if rev > h.compacted {
		return rev <= h.limit, nil
	}
	if h.olderHidden {
		return false, nil
	}
	h.olderHidden = true
	rec, err := eval.DecodeRecord(rev, value)
	if err != nil {
		return false, corruptState(key, err)
	}
	return !rec.Tombstone || rev == h.compacted, nil
}

func (h *hasher) hashPair(key, value []byte) error {
	h.hashField(key)
	h.hashField(value)
	return nil
}

// hashField hashes the length before the bytes, so that different sequences of fields never hash the same input.
func (h *hasher) hashField(b []byte) {
	var n [8]byte
	binary.BigEndian.PutUint64(n[:], uint64(len(b)))
	_, _ = h.digest.Write(n[:]) // a Digest does not fail
	_, _ = h.digest.Write(b)
}
