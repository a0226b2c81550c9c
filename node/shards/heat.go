package shards

import (
	"cmp"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

// leastRecordedRate is the rate, in requests per second, below which the history omits a shard. Such a rate would be
// rounded to zero.
const leastRecordedRate = 0.5

// loadHistory is the recent load of one group's shards that this node has led.
type loadHistory struct {
	mu sync.Mutex
	reshard.HeatHistory
}

// RecentLoad returns the load of the partitioned shards that this node has led.
func (s *Shards) RecentLoad(q *clusterpb.LoadQuery) (bands []*clusterpb.LoadBand) {
	period := cmp.Or(time.Duration(q.Seconds)*time.Second, reshard.HeatRetention)
	for _, m := range s.monitors {
		m.load.mu.Lock()
		bands = append(bands, m.load.Bands(s.store.Now(), base.KeyspaceID(q.KeyspaceId), period, int(q.Limit))...)
		m.load.mu.Unlock()
	}
	for _, b := range bands {
		b.NodeId = uint64(s.cfg.Node)
	}
	return bands
}

// recordLoad adds the present rates to the history, if the monitor's group is partitioned.
func (m *monitor) recordLoad(rates map[base.RangeID]float64) {
	var samples []reshard.HeatSample
	for id, rate := range rates {
		c := m.shards.findCopy(id)
		if rate < leastRecordedRate || c == nil || c.group != m.group || c.serving.Load() == nil {
			continue
		}
		if d := m.shards.descriptorOf(c); desc.Partitioned(d) {
			name := reshard.HeatShard{Keyspace: base.KeyspaceID(d.KeyspaceId), ID: desc.ShardNumber(d)}
			samples = append(samples, reshard.HeatSample{HeatShard: name, Start: d.Start, End: d.End, Rate: rate})
		} else if d != nil {
			break // a modulo group may have very many shards, and none has a span
		}
	}
	m.load.mu.Lock()
	defer m.load.mu.Unlock()
	m.load.Record(m.shards.store.Now(), samples)
}
