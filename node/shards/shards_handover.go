package shards

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// HandOver transfers the leadership of a shard to another replica: the leader stops when the other copy holds
// everything. It does not wait for the result. It returns false if the range does not stand for a shard. The leader
// continues if the hand-over does not succeed in time. Callers repeat the request until the leader has changed.
func (s *Shards) HandOver(id base.RangeID, to base.ReplicaID) bool {
	return s.requestHandOver(id, to, false /* forced */)
}

// ForceHandOver is like HandOver, but ignores obstacles. The storage can still refuse, but see failOverIfForced.
func (s *Shards) ForceHandOver(id base.RangeID, to base.ReplicaID) {
	s.requestHandOver(id, to, true /* forced */)
}

// PreparesHandOver reports whether the storage of a shard gets a call before its leader stops for a hand-over.
func (s *Shards) PreparesHandOver(id base.RangeID) bool {
	c := s.findCopy(id)
	if c == nil || c.group == nil {
		return false
	}
	if a, ok := c.group.Storage.(*agent); ok {
		return !a.lacksFeature(agentwire.FeatureSupervise)
	}
	_, ok := c.group.Storage.(shard.Supervisor)
	return ok
}

// HandOverAll transfers the leadership of all shards that this node leads. It returns when no remaining shard has a
// copy that could take over, or when ctx ends. The node is about to stop, so its copies also leave their in-sync sets.
func (s *Shards) HandOverAll(ctx context.Context) {
	s.stopping.Store(true)
	s.handOver(ctx, s.allCopies)
}

// HandOverForRestart starts to hand over shards of a group, so that their copies on this node can restart. It skips a
// shard unless all other voters have caught up, because the local copy may fail to start again. A successor on a
// preferred node is chosen if there is one.
func (s *Shards) HandOverForRestart(
	ctx context.Context, group string, ids []shard.ID, preferred func(node uint64) bool,
) {
	for _, id := range ids {
		if c := s.owner(shardName{group, id}); c != nil {
			s.startHandOver(ctx, c, func(candidates []*metapb.Replica, others int) []*metapb.Replica {
				return restartSuccessors(candidates, others, preferred)
			})
		}
	}
}

func restartSuccessors(
	candidates []*metapb.Replica, otherVoters int, preferred func(node uint64) bool,
) []*metapb.Replica {
	if len(candidates) < otherVoters {
		return nil
	}
	notPreferred := func(r *metapb.Replica) bool { return !preferred(r.NodeId) }
	if best := slices.DeleteFunc(slices.Clone(candidates), notPreferred); len(best) > 0 {
		return best
	}
	return candidates
}

// Obstacles returns why other replicas of a shard that this node leads must not take over now. It sends no message.
func (s *Shards) Obstacles(d *metapb.RangeDescriptor) map[base.ReplicaID]string {
	c, own := s.findCopy(base.RangeID(d.GetRangeId())), desc.ReplicaOn(d, s.cfg.Node)
	if c == nil || own == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.peerObstacles, func(_ base.ReplicaID, o obstacle) bool { return time.Now().After(o.until) })
	if len(c.peerObstacles) == 0 && c.status.Obstacle == "" && !hasBans(d) {
		return nil
	}
	f := s.facts(c, d, base.ReplicaID(own.ReplicaId), role{leads: true})
	for _, r := range d.Replicas { // a copy that is not connected to this leader would not follow the next one
		connected := func(x shard.Follower) bool { return x.Replica == r.ReplicaId }
		if r != own && !slices.ContainsFunc(c.status.Followers, connected) {
			f.Down = append(f.Down, base.ReplicaID(r.ReplicaId))
		}
	}
	reasons := map[base.ReplicaID]string{f.Replica: c.status.Obstacle}
	for id, o := range c.peerObstacles {
		reasons[id] = o.reason
	}
	return leadership.Obstacles(f, reasons)
}

// Obstacle returns why a node's copy of a shard that this node leads must not take over now, or "".
func (s *Shards) Obstacle(id base.RangeID, to base.NodeID) string {
	view := s.store.View(id)
	if view == nil {
		return ""
	}
	return s.Obstacles(view.Descriptor)[base.ReplicaID(desc.ReplicaOn(view.Descriptor, to).GetReplicaId())]
}
