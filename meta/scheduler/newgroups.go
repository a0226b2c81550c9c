package scheduler

import (
	"maps"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// newGroup is a shard group of which the scheduler knows only a part so far. The leader of each new shard adds it to
// the index, and then reports it. A node that is later than the others seems to lead nothing, and would receive leaders
// that it has to give back. So balancing waits until the group is complete.
type newGroup struct {
	// openEnds has the keys at which a known shard borders on an unknown one. The spans of all shards form a ring, in
	// which the empty key joins the last shard to the first.
	openEnds   map[string]struct{}
	unreported map[base.RangeID]struct{} // the known shards whose leaders have not reported yet
	// until ends the wait, because a shard may have no leader, or another index range may list it.
	until base.Instant
}

// onShardListed records that a range has appeared in the index.
func (s *Scheduler) onShardListed(d *metapb.RangeDescriptor) {
	if !s.started || d.Shard == nil || isCutFromAnother(d) {
		return
	}
	g := s.newGroups[base.KeyspaceID(d.KeyspaceId)]
	if g == nil {
		g = &newGroup{openEnds: map[string]struct{}{}, unreported: map[base.RangeID]struct{}{}}
		s.newGroups[base.KeyspaceID(d.KeyspaceId)] = g
	}
	for _, key := range []string{string(d.Start), string(d.End)} {
		if _, isOpen := g.openEnds[key]; isOpen {
			delete(g.openEnds, key)
		} else {
			g.openEnds[key] = struct{}{}
		}
	}
	g.unreported[base.RangeID(d.RangeId)] = struct{}{}
	g.until = s.now.Add(settleTime)
}

// awaitNewGroups lets the planner balance only if no new group is incomplete, and the scheduler is not too new.
func (s *Scheduler) awaitNewGroups() {
	maps.DeleteFunc(s.newGroups, func(_ base.KeyspaceID, g *newGroup) bool {
		maps.DeleteFunc(g.unreported, func(id base.RangeID, _ struct{}) bool {
			return s.ranges[id] == nil || s.ranges[id].reporter != 0
		})
		return len(g.openEnds)+len(g.unreported) == 0 || s.now >= g.until
	})
	s.snap.SetIncomplete(len(s.newGroups) > 0 || s.now < s.balanceFrom)
}
