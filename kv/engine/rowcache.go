package engine

import (
	"bytes"
	"errors"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"
	"github.com/dgraph-io/ristretto/v2"

	"github.com/cairndb/cairn/kv/keys"
)

// RowReader is a Reader with a row cache. A key with a long history has versions in every level of the LSM tree, and an
// iterator must seek in each of them.
type RowReader interface {
	// Newest returns the newest version of the data key with the given prefix (keys.DataPrefix), or a nil key if there
	// is none. It reflects every commit and ingestion that has returned. The caller must not modify the results.
	Newest(prefix []byte) (key, value []byte, err error)
}

// rowCache holds results of Newest. It is safe for concurrent use.
//
// Writers never touch the rows. They increment a counter after their write has become visible, and before they return.
// A reader notes the counters before it reads from Pebble. So a row that misses a finished write has an outdated stamp.
type rowCache struct {
	rows       *ristretto.Cache[uint64, *row] // by the hash of the prefix
	keyWrites  [rowCounters]atomic.Uint64     // by that hash, modulo rowCounters
	spanWrites atomic.Uint64                  // deletions of spans, and ingestions
}

type row struct {
	prefix, key, value []byte
	stamp              uint64
}

// writtenRows lists the rows that a batch makes outdated.
type writtenRows struct {
	hashes []uint64
	all    bool
}

func (c *rowCache) open() (err error) {
	c.rows, err = ristretto.NewCache(&ristretto.Config[uint64, *row]{
		NumCounters:            rowCacheBytes / 32, // ten times the typical number of rows, as ristretto advises
		MaxCost:                rowCacheBytes,
		BufferItems:            64,
		TtlTickerDurationInSec: 3600, // rows do not expire, so an idle node need not wake up for them
	})
	return err
}

func (c *rowCache) invalidate(w writtenRows) {
	for _, hash := range w.hashes {
		c.keyWrites[hash%rowCounters].Add(1)
	}
	if w.all {
		c.spanWrites.Add(1)
	}
}

func (c *rowCache) stamp(hash uint64) uint64 {
	return c.keyWrites[hash%rowCounters].Load() + c.spanWrites.Load()
}

func (w *writtenRows) addKey(key []byte) {
	if data := keys.AllData; bytes.Compare(key, data.Start) >= 0 && bytes.Compare(key, data.End) < 0 {
		w.hashes = append(w.hashes, xxhash.Sum64(key[:keys.Split(key)]))
	}
}

func (w *writtenRows) addSpan(start, end []byte) {
	w.all = w.all || bytes.Compare(start, keys.AllData.End) < 0 && bytes.Compare(end, keys.AllData.Start) > 0
}

// Newest implements RowReader.
func (p *Pebble) Newest(prefix []byte) (key, value []byte, err error) {
	if err := p.lifecycle.enter(); err != nil {
		return nil, nil, err
	}
	defer p.lifecycle.leave()
	c, hash := &p.rowCache, xxhash.Sum64(prefix)
	stamp := c.stamp(hash)
	if r, ok := c.rows.Get(hash); ok && r.stamp == stamp && bytes.Equal(r.prefix, prefix) {
		return r.key, r.value, nil
	}
	it, err := p.NewIter(IterOptions{Lower: keys.AllData.Start, Upper: keys.AllData.End, Prefix: true})
	if err != nil {
		return nil, nil, err
	}
	if it.SeekPrefixGE(prefix) {
		value, err = it.Value()
		key, value = bytes.Clone(it.Key()), bytes.Clone(value)
	}
	if err := errors.Join(err, it.Close()); err != nil { // Close also returns the error of the seek
		return nil, nil, err
	}
	if size := len(prefix) + len(key) + len(value) + rowOverheadBytes; size <= maxRowBytes {
		c.rows.Set(hash, &row{prefix: bytes.Clone(prefix), key: key, value: value, stamp: stamp}, int64(size))
	}
	return key, value, nil
}
