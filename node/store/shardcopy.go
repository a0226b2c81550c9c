package store

import (
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// ShardCopies returns a record for each database shard of which this node has a copy. It may be called before Start.
func (s *Store) ShardCopies() ([]*metapb.ShardCopy, error) { return ReadShardCopies(s.eng) }

// ReadShardCopies is Store.ShardCopies for a store that does not run.
func ReadShardCopies(r engine.Reader) (out []*metapb.ShardCopy, err error) {
	span := keys.RaftShardCopySpan()
	it, err := r.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		return nil, err
	}
	defer it.Close()
	for ok := it.First(); ok; ok = it.Next() {
		raw, err := it.Value()
		if err != nil {
			return nil, err
		}
		c := &metapb.ShardCopy{}
		if err := proto.Unmarshal(raw, c); err != nil {
			return nil, &base.Corruption{Where: keys.Pretty(it.Key()), Cause: err}
		}
		out = append(out, c)
	}
	return out, it.Error()
}

// SetShardCopies stores records of this node's copies, atomically and durably.
func (s *Store) SetShardCopies(copies ...*metapb.ShardCopy) error {
	b := s.eng.NewBatch()
	for _, c := range copies {
		raw, err := proto.Marshal(c)
		if err == nil {
			err = b.Set(shardCopyKey(c), raw)
		}
		if err != nil {
			b.Close()
			return err
		}
	}
	return commitSync(b)
}

// SetShardCopyNoSync stores the record of a copy. It becomes durable with the store's next stamp, or earlier.
func (s *Store) SetShardCopyNoSync(c *metapb.ShardCopy) error {
	b := s.eng.NewBatch()
	defer b.Close()
	if err := setProto(b, shardCopyKey(c), c); err != nil {
		return err
	}
	defer s.stamps.onChanged()
	return b.CommitNoSync()
}

// DeleteShardCopy deletes the record of a copy. Without sync, the deletion becomes durable with the next record that is
// stored, or earlier.
func (s *Store) DeleteShardCopy(c *metapb.ShardCopy, sync bool) error {
	b := s.eng.NewBatch()
	if err := b.Delete(shardCopyKey(c)); err != nil {
		b.Close()
		return err
	}
	if sync {
		return commitSync(b)
	}
	defer b.Close()
	return b.CommitNoSync()
}

func shardCopyKey(c *metapb.ShardCopy) []byte {
	if c.KeyspaceId != 0 {
		return keys.RaftShardPart(base.RangeID(c.RangeId), c.Shard)
	}
	return keys.RaftShardCopy(base.RangeID(c.RangeId))
}
