package scheduler

import (
	"maps"
	"math"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// shardLoads holds back the reported loads of shards until they are steady, and then passes them to the planner
// together. Nodes report at different times, so a load that rises or falls on all nodes looks unbalanced until all have
// reported. The planner would move leaders needlessly, and each hand-over pauses a shard.
type shardLoads struct {
	pending   map[base.RangeID]struct{}
	overdueAt base.Instant
	checkAt   base.Instant
	change    float64 // change in the total load since the last check, in requests per second
}

// holdShardLoad records that the reported load of a shard has changed by delta.
func (s *Scheduler) holdShardLoad(d *metapb.RangeDescriptor, delta float64) {
	l := &s.shardLoads
	if l.pending == nil {
		l.pending = make(map[base.RangeID]struct{})
		l.overdueAt, l.checkAt = s.now.Add(shardLoadOverdue), s.now.Add(shardLoadWindow)
	}
	if desc.Partitioned(d) {
		l.overdueAt = min(l.overdueAt, s.now.Add(partitionedOverdue))
	}
	l.pending[base.RangeID(d.RangeId)] = struct{}{}
	l.change += delta
}

// applyShardLoads passes the pending loads to the planner if they are steady or overdue.
func (s *Scheduler) applyShardLoads() {
	l := &s.shardLoads
	if l.pending == nil || s.now < l.checkAt {
		return
	}
	ids := slices.DeleteFunc(slices.Sorted(maps.Keys(l.pending)), func(id base.RangeID) bool {
		return s.ranges[id] == nil
	})
	total, measuring := 0.0, false
	for _, id := range ids {
		total += s.ranges[id].reportedLoad
		measuring = measuring || s.now < s.ranges[id].provisionalUntil && !desc.Partitioned(s.ranges[id].desc)
	}
	if (measuring || math.Abs(l.change) > shardLoadSteady*total) && s.now < l.overdueAt {
		l.checkAt, l.change = s.now.Add(shardLoadWindow), 0
		return
	}
	*l = shardLoads{}
	for _, id := range ids {
		r := s.ranges[id]
		r.updateLoad(s.now)
		if r.load != r.reportedLoad || r.unmeasured {
			s.holdShardLoad(r.desc, 0 /* delta */)
		}
		s.updatePlanner(id)
	}
}
