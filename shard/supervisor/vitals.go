package supervisor

import (
	"context"

	"github.com/cairndb/cairn/shard"
)

// Vitals implements shard.Monitored.
func (s *Storage) Vitals(context.Context) (shard.Vitals, error) {
	var v shard.Vitals
	v.Pools = s.pools()
	v.Conditions = s.machine.Conditions()
	v.Traffic = s.sumTraffic()
	return v, nil
}
