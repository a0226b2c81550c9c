package shardkv

import (
	"context"
	"errors"

	"github.com/cockroachdb/pebble/v2"

	"github.com/cairndb/cairn/shard"
)

// Check implements shard.Checker. The synced write is a record in Pebble's log that changes no key.
func (d *DB) Check(ctx context.Context, id shard.ID) (shard.Conditions, error) {
	return guardResult(ctx, d, func(context.Context) (shard.Conditions, error) {
		all := d.status([]shard.ID{id})
		if len(all) == 0 {
			return nil, errors.New("this node has no copy of the shard")
		}
		return all[0].Conditions, d.pebble.LogData([]byte("check"), pebble.Sync)
	})
}

// diskConditions returns the conditions that all copies share, because they use one disk.
func (d *DB) diskConditions() shard.Conditions {
	if err := d.disk.failure(); err != nil {
		return shard.Failed(err.Error())
	}
	return nil
}

// conditions returns those of one copy.
func (r *replica) conditions() shard.Conditions {
	all := shard.Failed(r.failure)
	if r.stopSnapshot != nil && r.snapshotBytes > 0 {
		all = append(all, shard.Condition{
			Kind:   "cloning",
			Effect: shard.Unfit,
			Text:   "the copy receives a snapshot",
			Done:   r.snapshotBytes,
		})
	}
	return all
}
