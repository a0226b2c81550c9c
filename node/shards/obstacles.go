package shards

import (
	"errors"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Obstacles
//
// An obstacle is a reason why a copy could not take over as the leader. Only the copy's own storage knows it
// (shard.Status.Obstacle). The copy's node tells the nodes of all other replicas, so that any leader knows the obstacle
// before it plans a hand-over. Healthy copies cause no messages.

// obstacle is an obstacle that another copy has reported, with the time at which the report expires.
type obstacle struct {
	reason string
	until  time.Time
}

// knownRefusal returns the obstacle that another copy of a dataless shard has reported. That copy would refuse Fence.
// So while a service fails on all nodes, its shards wait without sending a message each.
func (c *localCopy) knownRefusal(d *metapb.RangeDescriptor, r *metapb.Replica) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	o := c.peerObstacles[base.ReplicaID(r.ReplicaId)]
	if desc.ModeOf(d) == desc.ModeDataless && time.Now().Before(o.until) {
		return errors.New(o.reason)
	}
	return nil
}

// onObstacle is called when the obstacle of a local copy has changed.
func (s *Shards) onObstacle(c *localCopy) {
	s.mu.Lock()
	s.obstructed[c] = true
	s.mu.Unlock()
	signal(s.obstacleChanged)
	s.observer.OnShardChanged(c.id)
}
