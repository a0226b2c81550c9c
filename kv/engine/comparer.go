package engine

import (
	"bytes"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/keys"
)

// comparer orders keys bytewise, as kv/keys requires, and splits off the revision of replicated data. Its name is
// stored in every table, so the order must never change under this name.
var comparer = func() *pebble.Comparer {
	c := *pebble.DefaultComparer
	c.Name = "cairn.keys.v1"
	c.Split = keys.Split
	c.ComparePointSuffixes, c.CompareRangeSuffixes = bytes.Compare, bytes.Compare
	c.ImmediateSuccessor = immediateSuccessor
	c.FormatKey = func(k []byte) fmt.Formatter { return prettyKey(k) }
	return &c
}()

// immediateSuccessor appends the smallest prefix that is greater than the prefix a. If a ends with the terminator of a
// user key, no other prefix can start with a, so its last byte is incremented. Otherwise a zero byte is appended.
func immediateSuccessor(dst, a []byte) []byte {
	dst = append(dst, a...)
	if keys.EndsAtPrefix(a) {
		dst[len(dst)-1]++
		return dst
	}
	return append(dst, 0x00)
}

type prettyKey []byte

// Format implements fmt.Formatter.
func (k prettyKey) Format(s fmt.State, _ rune) { _, _ = fmt.Fprint(s, keys.Pretty(k)) }

// revisionProperty is the name of the block property with the interval of revisions in a block.
const revisionProperty = "cairn.revision"

// revisionMapper maps versions of replicated data to their revision. All other keys map to the interval of all
// revisions, so that filters never skip them.
type revisionMapper struct{}

// MapPointKey implements sstable.IntervalMapper.
func (revisionMapper) MapPointKey(key sstable.InternalKey, _ []byte) (sstable.BlockInterval, error) {
	if rev, ok := keys.DataRevision(key.UserKey); ok {
		return sstable.BlockInterval{Lower: uint64(rev), Upper: uint64(rev) + 1}, nil
	}
	return sstable.BlockInterval{Lower: 0, Upper: 1<<64 - 1}, nil
}

// MapRangeKeys implements sstable.IntervalMapper. The engine has no range keys.
func (revisionMapper) MapRangeKeys(sstable.Span) (sstable.BlockInterval, error) {
	return sstable.BlockInterval{}, nil
}

func newRevisionCollector() pebble.BlockPropertyCollector {
	return sstable.NewBlockIntervalCollector(revisionProperty, revisionMapper{}, nil)
}

// revisionFilter accepts blocks with revisions in [minRevision, *below). It belongs to one iterator, and is called on
// the goroutine that moves the iterator. Lowering *below is safe: at worst, blocks that were accepted earlier return
// keys that are no longer needed.
type revisionFilter struct {
	sstable.BlockIntervalFilter
	minRevision uint64
	below       *base.Revision
}

func newRevisionFilter(minRevision base.Revision, below *base.Revision) pebble.BlockPropertyFilter {
	f := &revisionFilter{minRevision: uint64(max(0, minRevision)), below: below}
	f.Init(revisionProperty, f.minRevision, 1<<64-1, nil)
	return f
}

// Intersects implements pebble.BlockPropertyFilter.
func (f *revisionFilter) Intersects(prop []byte) (bool, error) {
	if f.below != nil {
		f.SetInterval(f.minRevision, uint64(max(0, *f.below)))
	}
	return f.BlockIntervalFilter.Intersects(prop)
}
