package store

import (
	"bytes"
	"context"
	"errors"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// Size estimates the disk space of a range's local data. It does not include data that is still in memtables.
func (s *Store) Size(d *metapb.RangeDescriptor) (int64, error) {
	n, err := s.eng.Size(keys.DataSpan(base.KeyspaceID(d.KeyspaceId), d.Start, d.End))
	return int64(n), err
}

// SizeBelow reports whether the local data in a span is smaller than limit bytes. It reads no more than that. Unlike
// Size, it ignores deleted data that is still on disk.
func (s *Store) SizeBelow(ctx context.Context, d *metapb.RangeDescriptor, limit int64) (bool, error) {
	span := keys.DataSpan(base.KeyspaceID(d.KeyspaceId), d.Start, d.End)
	it, err := s.eng.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		return false, err
	}
	defer it.Close()
	total, lastCheck := int64(0), int64(0)
	for ok := it.First(); ok; ok = it.Next() {
		value, err := it.Value()
		if err != nil {
			return false, err
		}
		total += int64(len(it.Key()) + len(value))
		if total >= limit {
			return false, nil
		}
		if total-lastCheck >= sampleBytes {
			lastCheck = total
			if ctx.Err() != nil {
				return false, ctx.Err()
			}
		}
	}
	return true, it.Error()
}

// sampleBytes is the distance between the keys that FindSplitKey samples. FindSplitKey and SizeBelow also check for
// cancellation at this interval.
const sampleBytes = 64 << 10

var errNoKey = errors.New("not a data key")

// FindSplitKey returns a key that splits the range into two parts of similar size, or nil if it finds no candidate
// other than the range's first key. It reads the whole range. User keys that share their first splitKeyBytes bytes stay
// in one range.
func (s *Store) FindSplitKey(ctx context.Context, d *metapb.RangeDescriptor) ([]byte, error) {
	ks := base.KeyspaceID(d.KeyspaceId)
	span := keys.DataSpan(ks, d.Start, d.End)
	snap := s.eng.NewSnapshot()
	defer snap.Close()
	it, err := snap.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		return nil, err
	}
	defer it.Close()
	type sample struct {
		key  []byte // engine key
		upTo int    // total size of the data before key
	}
	var samples []sample
	var last []byte
	total := 0
	for ok := it.First(); ok; ok = it.Next() {
		prefix := it.Key()[:keys.Split(it.Key())]
		if !bytes.Equal(prefix, last) {
			if len(samples) == 0 || total-samples[len(samples)-1].upTo >= sampleBytes {
				if ctx.Err() != nil {
					return nil, ctx.Err()
				}
				samples = append(samples, sample{slices.Clone(it.Key()), total})
			}
			last = append(last[:0], prefix...)
		}
		value, err := it.Value()
		if err != nil {
			return nil, err
		}
		total += len(it.Key()) + len(value)
	}
	if err := it.Error(); err != nil || len(samples) < 2 {
		return nil, err
	}
	at := 1
	for at < len(samples)-1 && samples[at].upTo < total/2 {
		at++
	}
	first, err := splitKeyAt(samples[0].key)
	if err != nil {
		return nil, err
	}
	for _, sample := range samples[at:] {
		if key, err := splitKeyAt(sample.key); err != nil || !bytes.Equal(key, first) {
			return key, err
		}
	}
	return nil, nil
}

// splitKeyAt decodes an engine key into a split key. In a user's keyspace, it truncates the key to splitKeyBytes, which
// is allowed because a split key need not exist.
func splitKeyAt(engineKey []byte) ([]byte, error) {
	ks, key, _, ok := keys.DecodeData(nil, engineKey)
	if !ok {
		return nil, &base.Corruption{Where: keys.Pretty(engineKey), Cause: errNoKey}
	}
	if ks >= base.KeyspaceDefault && len(key) > splitKeyBytes {
		key = key[:splitKeyBytes]
	}
	return key, nil
}
