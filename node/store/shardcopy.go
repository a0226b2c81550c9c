package store

import (
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// ShardCopies returns a record for each database shard of which this node has a copy. It may be called before Start.
func (s *Store) ShardCopies() (out []*metapb.ShardCopy, err error) {
	span := keys.RaftShardCopySpan()
	it, err := s.eng.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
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

// SetShardCopy durably stores the record of this node's copy of the shard that the range stands for, or deletes it if c
// is nil.
func (s *Store) SetShardCopy(id base.RangeID, c *metapb.ShardCopy) error {
	raw, err := proto.Marshal(c)
	if err != nil {
		return err
	}
	b := s.eng.NewBatch()
	if c == nil {
		err = b.Delete(keys.RaftShardCopy(id))
	} else {
		err = b.Set(keys.RaftShardCopy(id), raw)
	}
	if err != nil {
		b.Close()
		return err
	}
	return commitSync(b)
}
