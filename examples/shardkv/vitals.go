package shardkv

import (
	"context"

	"github.com/cairndb/cairn/shard"
)

// Vitals implements shard.Monitored.
func (d *DB) Vitals(context.Context) (shard.Vitals, error) {
	var v shard.Vitals
	v.Pools = d.pools()
	v.Conditions = d.diskConditions()
	v.Traffic = d.requests.read()
	return v, nil
}
