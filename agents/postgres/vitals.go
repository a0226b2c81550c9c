package postgres

import (
	"context"

	"github.com/cairndb/cairn/shard"
)

// Vitals implements shard.Monitored.
func (a *Agent) Vitals(context.Context) (shard.Vitals, error) {
	var v shard.Vitals
	v.Pools = a.pools()
	v.Conditions = a.faults.Conditions()
	v.Traffic = a.machine.Traffic.Sum()
	return v, nil
}
