package shards

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
)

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
