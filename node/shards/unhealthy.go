package shards

import (
	"maps"
	"slices"
	"sync"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/shard"
)

// unhealthyCopies lists the copies of one storage to which clients should send no requests. The heartbeat carries the
// list to all nodes, whose streams of routes pass it on. It is safe for concurrent use.
type unhealthyCopies struct {
	mu  sync.Mutex
	ids map[shard.ID]bool
}

func (u *unhealthyCopies) set(id shard.ID, isUnhealthy bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if !isUnhealthy {
		delete(u.ids, id)
		return
	}
	if u.ids == nil {
		u.ids = map[shard.ID]bool{}
	}
	u.ids[id] = true
}

// addTo adds the list to the vitals of the storage.
func (u *unhealthyCopies) addTo(v *metapb.StorageVitals) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(u.ids) > maxUnhealthyCopies {
		v.TooManyUnhealthy = true
		return
	}
	for _, id := range slices.Sorted(maps.Keys(u.ids)) {
		v.UnhealthyShards = append(v.UnhealthyShards, uint32(id))
	}
}

// isUnhealthy reports whether a copy is down or blocked, or does not have all its data. decisive are its conditions.
// copy.mu is held.
func (c *copyState) isUnhealthy(decisive []*metapb.Condition) bool {
	if c.removed || c.retired {
		return false
	}
	// Only a database with its own Raft can be without a copy for long. For others, Missing may be out of date.
	held, isRead := c.status.Held, c.hasStatus
	lacksData := isRead && !held.Whole && (!held.Missing || c.group.raft() != nil) && !c.group.IsDataless()
	return lacksData || slices.ContainsFunc(decisive, func(x *metapb.Condition) bool {
		return x.Effect >= metapb.Effect_EFFECT_BLOCKED
	})
}
