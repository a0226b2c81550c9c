package shard

import (
	"context"
	"encoding/binary"
	"math"
)

// SplitKey implements Splitter. An owner knows no keys, so it halves the span.
func (o *owner) SplitKey(_ context.Context, id ID, _ bool) ([]byte, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if s := o.shards[id]; s != nil {
		return s.copy.Keys.Span.middle(), nil
	}
	return nil, nil
}

// PrepareCut implements Splitter.
func (*owner) PrepareCut(context.Context, Cut) error { return nil }

// Cut implements Splitter. The results have no data, so it only drops the sources.
func (o *owner) Cut(ctx context.Context, c Cut) error {
	for _, source := range c.From {
		if err := o.Drop(ctx, source.ID); err != nil {
			return err
		}
	}
	return nil
}

// middle returns the key of eight bytes that halves the span, or nil if the span is too narrow for that.
func (s Span) middle() []byte {
	prefix := func(key string) uint64 { return binary.BigEndian.Uint64(append([]byte(key), make([]byte, 8)...)) }
	first, last := prefix(s.Start), uint64(math.MaxUint64)
	if s.End != "" {
		last = max(prefix(s.End), 1) - 1
	}
	if last <= first {
		return nil
	}
	return binary.BigEndian.AppendUint64(nil, first+(last-first)/2+1)
}
