package shards

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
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

// ReportObstacles implements nodepb.ShardsServer.
func (s *Shards) ReportObstacles(
	_ context.Context, req *nodepb.ReportObstaclesRequest,
) (*nodepb.ReportObstaclesResponse, error) {
	for _, o := range req.Obstacles {
		c, id := s.findCopy(base.RangeID(o.RangeId)), base.ReplicaID(o.ReplicaId)
		if c == nil {
			continue
		}
		c.mu.Lock()
		changed := c.peerObstacles[id].reason != o.Reason && c.role.leads
		if c.peerObstacles == nil {
			c.peerObstacles = map[base.ReplicaID]obstacle{}
		}
		c.peerObstacles[id] = obstacle{o.Reason, time.Now().Add(obstacleTTL)}
		if o.Reason == "" {
			delete(c.peerObstacles, id)
		}
		c.mu.Unlock()
		if changed {
			s.observer.OnShardChanged(c.id)
		}
	}
	return &nodepb.ReportObstaclesResponse{}, nil
}

// onObstacle is called when the obstacle of a local copy has changed.
func (s *Shards) onObstacle(c *localCopy) {
	s.mu.Lock()
	s.obstructed[c] = true
	s.mu.Unlock()
	signal(s.obstacleChanged)
	s.observer.OnShardChanged(c.id)
}

// reportObstacles sends the obstacles of the local copies when they change, and repeats them while there are any.
func (s *Shards) reportObstacles() {
	for repeat := (<-chan time.Time)(nil); ; {
		select {
		case <-s.obstacleChanged:
		case <-repeat:
		case <-s.ctx.Done():
			return
		}
		byNode := s.collectObstacles()
		repeat = nil
		if len(byNode) > 0 {
			repeat = time.After(obstacleInterval)
		}
		ctx, cancel := context.WithTimeout(s.ctx, obstacleInterval)
		var wg sync.WaitGroup
		for node, all := range byNode {
			wg.Go(func() {
				client := nodepb.NewShardsClient(s.router.Conn(node))
				for batch := range slices.Chunk(all, statusBatch) {
					// The node may be down, or run a release without this call. The next round tries again.
					_, _ = client.ReportObstacles(ctx, &nodepb.ReportObstaclesRequest{Obstacles: batch})
				}
			})
		}
		wg.Wait()
		cancel()
	}
}

// collectObstacles returns the reports for each node. The end of an obstacle is reported once.
func (s *Shards) collectObstacles() map[base.NodeID][]*nodepb.Obstacle {
	s.mu.Lock()
	copies := s.obstructed
	s.obstructed = map[*localCopy]bool{}
	s.mu.Unlock()
	byNode := map[base.NodeID][]*nodepb.Obstacle{}
	for c := range copies {
		st, ok := s.store.State(c.id)
		view := s.store.View(c.id)
		if !ok || view == nil {
			continue
		}
		o := &nodepb.Obstacle{RangeId: uint64(c.id), ReplicaId: uint64(st.Replica)}
		o.Reason = s.latestStatus(c.id).Obstacle
		for _, r := range view.Descriptor.Replicas {
			if node := base.NodeID(r.NodeId); node != s.cfg.Node {
				byNode[node] = append(byNode[node], o)
			}
		}
		if o.Reason != "" {
			s.mu.Lock()
			s.obstructed[c] = true
			s.mu.Unlock()
		}
	}
	return byNode
}
