package eval

import (
	"bytes"
	"encoding/binary"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
)

// Progress is the progress of a compaction's background removal.
type Progress struct {
	Cursor  []byte // where the next step continues; nil if Done
	Done    bool
	Seen    int // versions visited in this step
	Dropped int // versions removed in this step
}

// CompactStep removes obsolete versions from a span of data (keys.DataSpan). For each key, it keeps all versions above
// the compacted revision. It also keeps the version that is visible at that revision, unless it is a tombstone. A
// tombstone of exactly that revision stays until the next compaction, because a watch may start there.
//
// budget is the approximate number of versions to visit. A step returns the cursor for the next step; a nil cursor
// starts from the beginning. The reader of the next step must see the writes of this one. A tombstone is removed with
// or after all older versions of its key. The removal can therefore stop after any step and restart anywhere without
// reviving a deleted key.
func CompactStep(
	r engine.Reader, w engine.Writer, span engine.Span, compacted base.Revision, cursor []byte, budget int,
) (Progress, error) {
	if compacted < 1 {
		return Progress{Done: true}, nil // no version is that old, and a negative revision means no compaction
	}
	c := compaction{writer: w, compacted: compacted, budget: max(budget, 1)}
	it, err := r.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		return Progress{}, err
	}
	c.iter = it
	if cursor == nil {
		it.First()
	} else {
		it.SeekGE(cursor)
	}
	for err == nil && it.Valid() && c.progress.Seen < c.budget {
		err = c.compactKey()
	}
	if err == nil {
		err = it.Error()
	}
	if err == nil && it.Valid() {
		c.progress.Cursor = bytes.Clone(it.Key())
	}
	if c.resumeAt != nil {
		c.progress.Cursor = c.resumeAt
	}
	c.progress.Done = c.progress.Cursor == nil
	if cerr := it.Close(); err == nil {
		err = cerr
	}
	if err != nil {
		return Progress{}, err
	}
	return c.progress, nil
}

type compaction struct {
	iter      engine.Iterator
	writer    engine.Writer
	compacted base.Revision
	budget    int
	progress  Progress
	resumeAt  []byte // where to resume if the budget ran out within a key

	first, seek []byte // scratch
}

// compactKey processes the versions of the iterator's current key and moves to the next key.
func (c *compaction) compactKey() error {
	prefix, rev, err := splitVersion(c.iter.Key())
	if err != nil {
		return err
	}
	c.progress.Seen++
	c.seek = append(c.seek[:0], prefix...)
	prefix = c.seek[:len(prefix):len(prefix)]
	if rev > c.compacted {
		c.seek = binary.BigEndian.AppendUint64(c.seek, ^uint64(c.compacted))
		if !c.iter.SeekGE(c.seek) || !c.atPrefix(prefix) {
			return nil
		}
		if _, rev, err = splitVersion(c.iter.Key()); err != nil {
			return err
		}
		c.progress.Seen++
	}
	// This is the latest version at or below compacted. Older ones are removed first.
	c.first = append(c.first[:0], c.iter.Key()...)
	value, err := c.iter.Value()
	if err != nil {
		return err
	}
	obsolete := isTombstone(value) && rev < c.compacted
	for c.iter.Next() && c.atPrefix(prefix) {
		// Stop only after removing a version. Otherwise every step would stop at this same place.
		if c.progress.Seen >= c.budget && c.progress.Dropped > 0 {
			c.resumeAt = bytes.Clone(c.first)
			return nil
		}
		if err := c.drop(c.iter.Key()); err != nil {
			return err
		}
		c.progress.Seen++
	}
	if !obsolete || c.iter.Error() != nil {
		return c.iter.Error()
	}
	return c.drop(c.first)
}

func (c *compaction) drop(k []byte) error {
	c.progress.Dropped++
	return c.writer.Delete(k)
}

// atPrefix reports whether the iterator is at a version of the key with this prefix.
func (c *compaction) atPrefix(prefix []byte) bool {
	p, _, err := splitVersion(c.iter.Key())
	return err == nil && bytes.Equal(p, prefix)
}
