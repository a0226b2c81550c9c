package snapfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
)

// The payload of a Versions block, which nodes also send to each other. Versions are sorted by key, and then from
// newest to oldest. Each is encoded as:
//
//	shared    uvarint, length of the prefix shared with the previous key
//	unshared  uvarint, length of the rest of the key
//	revision  uvarint
//	length    uvarint, length of the record
//	rest of the key, record

// Encoder encodes the payload of a Versions block.
type Encoder struct {
	out   []byte
	key   []byte // the key of the previous version
	count int
}

// Add appends a version.
func (e *Encoder) Add(v *Version) {
	shared := 0
	for shared < len(e.key) && shared < len(v.Key) && e.key[shared] == v.Key[shared] {
		shared++
	}
	e.out = binary.AppendUvarint(e.out, uint64(shared))
	e.out = binary.AppendUvarint(e.out, uint64(len(v.Key)-shared))
	e.out = binary.AppendUvarint(e.out, uint64(v.Revision))
	e.out = binary.AppendUvarint(e.out, uint64(len(v.Record)))
	e.out = append(append(e.out, v.Key[shared:]...), v.Record...)
	e.key = append(e.key[:0], v.Key...)
	e.count++
}

// Count returns the number of versions in the payload.
func (e *Encoder) Count() int { return e.count }

// Payload returns the payload and resets the encoder.
func (e *Encoder) Payload() []byte {
	out := e.out
	e.out, e.key, e.count = nil, e.key[:0], 0
	return out
}

var errVersions = errors.New("invalid block of versions")

// EachVersion decodes a payload, checks the records, and calls do for each version. The argument is only valid during
// the call.
func EachVersion(payload []byte, do func(*Version) error) error {
	var v Version
	for at, b := 0, payload; len(b) > 0; at++ {
		var n [4]uint64
		for i := range n {
			x, used := binary.Uvarint(b)
			if used <= 0 {
				return fmt.Errorf("%w: version %d is truncated", errVersions, at)
			}
			n[i], b = x, b[used:]
		}
		shared, unshared, revision, length := n[0], n[1], n[2], n[3]
		if shared > uint64(len(v.Key)) || unshared > uint64(len(b)) || length > uint64(len(b))-unshared ||
			revision < 1 || revision > 1<<63-1 {
			return fmt.Errorf("%w: version %d has a number out of range", errVersions, at)
		}
		v.Key = append(v.Key[:shared], b[:unshared]...)
		v.Revision, v.Record = base.Revision(revision), b[unshared:unshared+length]
		b = b[unshared+length:]
		if _, err := eval.DecodeRecord(v.Revision, v.Record); err != nil {
			return fmt.Errorf("%w: version %d: %w", errVersions, at, err)
		}
		if err := do(&v); err != nil {
			return err
		}
	}
	return nil
}

// orderChecker checks that versions are in order.
type orderChecker struct {
	key      []byte
	revision base.Revision // of the previous version; 0 if there is none
}

// accept reports whether v may follow the previous version, and remembers v for the next call.
func (o *orderChecker) accept(v *Version) bool {
	c := bytes.Compare(o.key, v.Key)
	ok := o.revision == 0 || c < 0 || c == 0 && v.Revision < o.revision
	o.key, o.revision = append(o.key[:0], v.Key...), v.Revision
	return ok
}
