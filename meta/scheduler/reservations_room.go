package scheduler

import (
	"fmt"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// A node grants a reservation only if the replica fits into each of its pools, beside all that it has promised. While a
// copy of a shard arrives, each renewal checks that the copy will still fit: the shard may grow, and others may take
// the room.

// arrival is a copy whose reservation has ended so recently that the node may not have measured it yet.
type arrival struct {
	demand allocator.Demand
	until  base.Instant
}

func demandOf(m *kvpb.ReserveRequest) allocator.Demand {
	return allocator.Demand{Group: m.Group, Bytes: int64(m.Bytes), Needs: NeedsOf(m.Needs)}
}

// lackOfRoom explains why a new replica of a range does not fit, or returns "".
func (r *Reservations) lackOfRoom(id base.RangeID, d allocator.Demand, pools []allocator.Pool) string {
	for i := range pools {
		p := &pools[i]
		shares := map[base.RangeID]int64{} // two schedulers may have reserved the same replica
		for other, a := range r.arrivals {
			shares[other], _ = p.Share(a.demand)
		}
		for key, h := range r.promises {
			bytes, _ := p.Share(h.demand)
			shares[key.id] = max(shares[key.id], bytes)
		}
		delete(shares, id)
		var reserved int64
		for _, bytes := range shares {
			reserved += bytes
		}
		if lack := p.Lack(d, reserved); lack != "" {
			return lack
		}
	}
	return ""
}

// watch updates what the promise knows of the pools. It returns the reason to abandon the copy, or "".
//
// The node cannot tell how much of a pool's growth is this copy. But the final usage is at least the present one, and
// at least the lowest one since the grant plus the shard's present need.
func (h *promise) watch(pools []allocator.Pool) string {
	for i := range pools {
		p := &pools[i]
		need, _ := p.Share(h.demand)
		if h.demand.Group == "" || need == 0 {
			continue
		}
		lowest, ok := h.lowest[p.ID]
		if !ok || p.Used < lowest {
			lowest = p.Used
			h.lowest[p.ID] = lowest
		}
		if !ok && h.started {
			h.includesCopy = true
		}
		if p.Used > lowest && p.Used > p.Critical() || !h.includesCopy && lowest+need > p.Critical() {
			return fmt.Sprintf("it would use up the %s: the copy needs %s, and %d%% of %s are taken", p.Describe(),
				base.FormatBytes(uint64(need)), p.Percent(), base.FormatBytes(uint64(p.Capacity)))
		}
	}
	return ""
}
