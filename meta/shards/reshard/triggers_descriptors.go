package reshard

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

// CheckBoundary returns an error unless Cairn may remove the boundary between two shards without an operator.
func CheckBoundary(left, right *metapb.RangeDescriptor, group *metapb.PolicyRecord) error {
	switch {
	case !desc.Adjacent(left, right) || group == nil:
		return errors.New("it has just changed")
	case right.Sticky:
		return errors.New("an operator has created the boundary")
	case !proto.Equal(desc.OwnPlacement(group, left), desc.OwnPlacement(group, right)):
		return errors.New("it has another policy")
	}
	return nil
}

// TriggerResultOf classifies the error of an attempt to split or merge a shard, and returns the obstacle for operators.
func TriggerResultOf(d *metapb.RangeDescriptor, err error) (TriggerResult, error) {
	switch {
	case err == nil:
		return TriggerDone, nil
	case !errors.Is(err, ErrNoKey):
		return TriggerFailed, cmp.Or(errors.Unwrap(err), err) // without the name of the shard
	case d.Shard.Partition == metapb.ShardPartition_SHARD_PARTITION_HASH && hasOneHash(d):
		return TriggerNoKey, fmt.Errorf("the shard has only the keys with the hash %x", d.Start)
	case string(d.End) == string(d.Start)+"\x00":
		return TriggerNoKey, fmt.Errorf("the shard has only the key %.64q", d.Start)
	}
	return TriggerNoKey, errors.New("the database knows no key at which a split would help")
}

func hasOneHash(d *metapb.RangeDescriptor) bool {
	return len(d.Start) == 8 && len(d.End) == 8 && binary.BigEndian.Uint64(d.End)-binary.BigEndian.Uint64(d.Start) == 1
}
