package shards

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

// monitor reads the status of one storage's copies, and throttles the transfer of data to new copies. It reads a copy's
// status when the storage asks for that, regularly while the copy is in use, and rarely otherwise.
type monitor struct {
	host     *host
	registry *registry
	group    *localGroup
	resizer  *resizer
	rate     *copyRate
	notified chan struct{} // wakes run; capacity 1

	// Only the goroutine of run uses these fields.
	addresses addressWatch
	listedAll bool         // the storage has listed all its copies
	sweep     []*localCopy // the copies not yet read in the current round over all copies

	load loadHistory

	mu      sync.Mutex
	stale   map[shard.ID]bool // copies to read
	copying map[shard.ID]bool // copies that send or receive existing data
}

// loadHistory is the recent load of one group's shards that this node has led.
type loadHistory struct {
	mu sync.Mutex
	reshard.HeatHistory
}

// leastRecordedRate is the rate, in requests per second, below which the history omits a shard. Such a rate would be
// rounded to zero.
const leastRecordedRate = 0.5

func newMonitor(h *host, reg *registry, g *localGroup, z *resizer) *monitor {
	return &monitor{
		host:      h,
		registry:  reg,
		group:     g,
		resizer:   z,
		rate:      newCopyRate(h, reg, g),
		addresses: addressWatch{host: h, registry: reg, group: g},
		notified:  make(chan struct{}, 1),
		stale:     make(map[shard.ID]bool),
		copying:   make(map[shard.ID]bool),
	}
}

// notify implements shard.Copy.Notify.
func (m *monitor) notify(id shard.ID) {
	m.markStale(id)
	signal(m.notified)
}

func (m *monitor) markStale(ids ...shard.ID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, id := range ids {
		m.stale[id] = true
	}
}

func (m *monitor) run() {
	tick := time.NewTicker(monitorInterval)
	defer tick.Stop()
	for ticks := 0; ; {
		select {
		case <-m.notified:
		case <-tick.C:
			m.onTick(ticks%sweepTicks == 0)
			ticks++
		case <-m.host.ctx.Done():
			return
		}
		m.readStale()
	}
}

func (m *monitor) onTick(sweep bool) {
	var active []shard.ID
	inUse := m.host.hasOwners() // some shard on this node serves requests, in any group
	rates := m.host.store.Rates()
	m.recordLoad(rates)
	for id := range rates {
		if c := m.registry.find(id); c != nil {
			inUse = true
			if c.group == m.group {
				active = append(active, c.shard)
			}
			if c.group == m.group && c.floor.lags() {
				m.markStale(c.shard)
			}
		}
	}
	m.host.store.SetInUse(inUse)
	m.markStale(m.resizer.onTick()...)
	m.rate.update(m.readCopying())
	m.addresses.check()
	if !sweep {
		return
	}
	if !m.listedAll {
		m.reportUnclaimed()
	}
	m.group.members.deposeStrays()
	if len(m.sweep) == 0 {
		m.sweep = m.registry.ofGroup(m.group)
	}
	n := min(len(m.sweep), sweepCopies)
	for _, c := range m.sweep[:n] {
		if m.registry.owner(c.shardName) != nil { // the storage knows nothing of a witness
			active = append(active, c.shard)
		}
	}
	m.refreshBans(m.sweep[:n])
	m.sweep = m.sweep[n:]
	m.markStale(active...)
}

// readCopying returns the copies that still send or receive existing data, in order.
func (m *monitor) readCopying() []shard.ID {
	m.mu.Lock()
	for id := range m.copying {
		m.stale[id] = true
	}
	m.mu.Unlock()
	m.readStale()
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Sorted(maps.Keys(m.copying))
}

// reportUnclaimed reports the copies that no range of this node has claimed.
func (m *monitor) reportUnclaimed() {
	all, err := m.read(m.host.ctx)
	m.listedAll = err == nil
	for i := range all {
		if n := (shardName{m.group.Name, all[i].ID}); m.registry.owner(n) == nil && !all[i].Held.Missing {
			m.host.recordEvent(n, &clusterpb.Event{
				Kind:    clusterpb.Kind_KIND_COPY_UNKNOWN,
				Message: "the storage has a copy that this node never requested; it is kept",
			})
		}
	}
}

func (m *monitor) readStale() {
	m.mu.Lock()
	ids := slices.Collect(maps.Keys(m.stale))
	if len(ids) > 0 {
		m.stale = make(map[shard.ID]bool) // replace the map: a large map that was cleared stays slow to iterate
	}
	m.mu.Unlock()
	for len(ids) > 0 {
		n := min(len(ids), statusBatch)
		_, err := m.read(m.host.ctx, ids[:n]...)
		m.group.vitals.onStatusRead(err)
		if err != nil {
			m.markStale(ids...) // for the next tick
			return
		}
		ids = ids[n:]
	}
}

// read reads the status of the given copies, or of all, and acts on it. It is safe for concurrent use.
func (m *monitor) read(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	requestedAt := time.Now()
	all, err := m.group.status(ctx, ids...)
	if err != nil {
		return nil, err
	}
	copying := map[shard.ID]bool{}
	for i := range all {
		if c := m.registry.owner(shardName{m.group.Name, all[i].ID}); c != nil {
			c.onStatus(all[i], requestedAt)
			if c.isCopying(&all[i]) {
				copying[c.shard] = true
			}
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, id := range ids {
		delete(m.copying, id)
	}
	maps.Copy(m.copying, copying)
	return all, nil
}

// recordLoad adds the present rates to the history, if the monitor's group is partitioned.
func (m *monitor) recordLoad(rates map[base.RangeID]float64) {
	var samples []reshard.HeatSample
	for id, rate := range rates {
		c := m.registry.find(id)
		if rate < leastRecordedRate || c == nil || c.group != m.group || c.serving.Load() == nil {
			continue
		}
		if d := c.descriptor(); desc.Partitioned(d) {
			name := reshard.HeatShard{Keyspace: base.KeyspaceID(d.KeyspaceId), ID: desc.ShardNumber(d)}
			samples = append(samples, reshard.HeatSample{HeatShard: name, Start: d.Start, End: d.End, Rate: rate})
		} else if d != nil {
			break // a modulo group may have very many shards, and none has a span
		}
	}
	m.load.mu.Lock()
	defer m.load.mu.Unlock()
	m.load.Record(m.host.store.Now(), samples)
}

// refreshBans wakes the leaders among some copies of a group that uses never_lead. A node may have restarted with other
// attributes, which changes neither the policy nor the descriptor.
func (m *monitor) refreshBans(copies []*localCopy) {
	if !slices.ContainsFunc(*m.host.policies.Load(), func(r *metapb.PolicyRecord) bool {
		return r.ShardGroup == m.group.Name && len(r.Placement.GetNeverLead()) > 0
	}) {
		return
	}
	for _, c := range copies {
		if c.serving.Load() != nil {
			c.wake()
		}
	}
}
