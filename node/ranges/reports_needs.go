package ranges

import (
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/shard"
)

// SetNeeds records the space that another copy of a shard takes. SetSize is too coarse to tell whether a copy
// fits.
func (r *Reports) SetNeeds(id base.RangeID, bytes int64, reported map[shard.Use]int64) {
	needs := scheduler.NeedsOfShard(bytes, reported)
	r.mu.Lock()
	defer r.mu.Unlock()
	if l, ok := r.led[id]; ok && scheduler.NeedsDiffer(l.needs, needs) {
		l.needs = needs
		r.record(id, l)
	}
}
