package shards

import (
	"context"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/shard"
)

// HandOver transfers the leadership of a shard to another replica: the leader stops when the other copy holds
// everything. It does not wait for the result. It returns false if the range does not stand for a shard. The leader
// continues if the hand-over does not succeed in time. Callers repeat the request until the leader has changed.
func (s *Shards) HandOver(id base.RangeID, to base.ReplicaID) bool {
	c := s.registry.find(id)
	return c != nil && c.handOver.request(to, false /* forced */)
}

// ForceHandOver is like HandOver, but ignores obstacles, and ends the epoch of a blocked leader at once. The storage of
// any other leader can still refuse, but see failOverIfForced.
func (s *Shards) ForceHandOver(id base.RangeID, to base.ReplicaID) {
	if c := s.registry.find(id); c != nil {
		c.handOver.request(to, true /* forced */)
	}
}

// PreparesHandOver reports whether the storage of a shard gets a call before its leader stops for a hand-over.
func (s *Shards) PreparesHandOver(id base.RangeID) bool {
	c := s.registry.find(id)
	if c == nil || c.group == nil {
		return false
	}
	if a := c.group.agent; a != nil {
		return !a.LacksFeature(agentwire.FeatureSupervise)
	}
	_, ok := c.group.Storage.(shard.Supervisor)
	return ok
}

// HandOverLeaders transfers the leadership of all shards that this node leads. It returns when no remaining shard has a
// copy that could take over, when the hand-overs have made no progress for limit, or when ctx ends. The copies keep
// following, and may lead again. It must not be called concurrently with itself.
//
// It returns the error of CheckStop afterwards.
func (s *Shards) HandOverLeaders(ctx context.Context, limit time.Duration) error {
	s.host.handsOverAll.Store(true)
	defer s.host.handsOverAll.Store(false)
	ctx, cancel := withDrainTimeout(ctx, limit, s.registry.all)
	defer cancel()
	hasStalled := !handOverAll(ctx, s.registry.all)
	if err := s.CheckStop(); err != nil {
		return err
	}
	if hasStalled {
		for _, c := range s.registry.all() {
			c.handOver.abandon()
		}
	}
	return nil
}

// CheckStop returns an error if this node leads a shard whose failover could lose acknowledged writes, or if it cannot
// tell. It changes nothing, but reads the disk for each hibernated replica.
func (s *Shards) CheckStop() error {
	for _, c := range s.registry.all() {
		if err := c.checkStop(); err != nil {
			return err
		}
	}
	return nil
}

// Drain is like HandOverLeaders, but for a node that stops. Its copies also leave their in-sync sets, and never lead
// again.
//
// It skips the shards on which HandOverLeaders has just given up, and returns their ranges. Another attempt would
// probably fail too, and would delay a restart beyond the check that has permitted it.
func (s *Shards) Drain(ctx context.Context, limit time.Duration) (skipped []base.RangeID) {
	s.host.stopping.Store(true)
	abandoned := map[*localCopy]bool{}
	for _, c := range s.registry.all() {
		if c.handOver.isAbandoned() {
			abandoned[c] = true
			skipped = append(skipped, c.id)
		}
	}
	drain(ctx, limit, func() []*localCopy {
		return slices.DeleteFunc(s.registry.all(), func(c *localCopy) bool { return abandoned[c] })
	})
	return skipped
}

// HandOverForRestart starts to hand over shards of a group, so that their copies on this node can restart. It skips a
// shard unless all other voters have caught up, because the local copy may fail to start again. A successor on a
// preferred node is chosen if there is one. A copy that is the only voter ends its epoch instead.
func (s *Shards) HandOverForRestart(
	ctx context.Context, group string, ids []shard.ID, preferred func(node uint64) bool,
) {
	for _, id := range ids {
		owner := s.registry.owner(shardName{group, id})
		if owner == nil {
			continue
		}
		c := s.registry.find(owner.id) // differs from owner if the shard has just split or merged
		if c == nil {
			continue
		}
		if mayRestartAlone(c.descriptor()) && c.serving.Load() != nil {
			c.giveUp("the only copy restarts, to put its settings in force", 0 /* rest */)
			continue
		}
		since := c.handOver.checkAll(ctx)
		c.handOver.start(ctx, since, func(candidates []*metapb.Replica, others int) []*metapb.Replica {
			return restartSuccessors(candidates, others, preferred)
		})
	}
}

// mayRestartAlone reports whether a shard is not paused, and has no second copy that could ever take over.
func mayRestartAlone(d *metapb.RangeDescriptor) bool {
	copies := 0
	for _, r := range d.GetReplicas() {
		if isCopy(r) {
			copies++
		}
	}
	return copies == 1 && !d.GetShard().GetPaused()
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

// Obstacles returns why other replicas of a shard that this node leads must not take over now, as far as they have said
// so recently. It sends no message.
func (s *Shards) Obstacles(d *metapb.RangeDescriptor) map[base.ReplicaID]string {
	c := s.registry.find(base.RangeID(d.GetRangeId()))
	if c == nil {
		return nil
	}
	return c.successors.known(d, recently())
}

// Obstacle returns why a node's copy of a shard that this node leads must not take over now, or "". It asks that copy,
// unless it has answered recently.
func (s *Shards) Obstacle(ctx context.Context, id base.RangeID, to base.NodeID) string {
	c, view := s.registry.find(id), s.host.store.View(id)
	if c == nil || view == nil || to == s.host.node {
		return ""
	}
	c.mu.Lock()
	blocked := c.blockage.explain()
	c.mu.Unlock()
	if blocked != "" {
		return blocked
	}
	replica := base.ReplicaID(desc.ReplicaOn(view.Descriptor, to).GetReplicaId())
	return c.successors.check(ctx, view.Descriptor, replica, recently())
}
