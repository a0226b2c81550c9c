package shards

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
)

// obstacleReporter tells the other nodes about the obstacles of all local copies.
type obstacleReporter struct {
	host     *host
	registry *registry

	obstructed map[*copyState]bool // copies whose obstacle, or its end, has to be reported; guarded by host.mu
	changed    chan struct{}       // wakes run; capacity 1
}

func newObstacleReporter(h *host, reg *registry) *obstacleReporter {
	return &obstacleReporter{host: h, registry: reg, obstructed: map[*copyState]bool{}, changed: make(chan struct{}, 1)}
}

// enqueue requests a report about a copy.
func (rep *obstacleReporter) enqueue(c *copyState) {
	rep.host.mu.Lock()
	rep.obstructed[c] = true
	rep.host.mu.Unlock()
	signal(rep.changed)
}

// run sends the obstacles of the local copies when they change, and repeats them while there are any.
func (rep *obstacleReporter) run() {
	for repeat := (<-chan time.Time)(nil); ; {
		select {
		case <-rep.changed:
		case <-repeat:
		case <-rep.host.ctx.Done():
			return
		}
		byNode := rep.collect()
		repeat = nil
		if len(byNode) > 0 {
			repeat = time.After(obstacleInterval)
		}
		ctx, cancel := context.WithTimeout(rep.host.ctx, obstacleInterval)
		var wg sync.WaitGroup
		for node, all := range byNode {
			wg.Go(func() {
				client := nodepb.NewShardsClient(rep.host.router.Conn(node))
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

// collect returns the reports for each node. The end of an obstacle is reported once.
func (rep *obstacleReporter) collect() map[base.NodeID][]*nodepb.Obstacle {
	rep.host.mu.Lock()
	copies := rep.obstructed
	rep.obstructed = map[*copyState]bool{}
	rep.host.mu.Unlock()
	byNode := map[base.NodeID][]*nodepb.Obstacle{}
	for c := range copies {
		st, ok := rep.host.store.State(c.id)
		view := rep.host.store.View(c.id)
		if !ok || view == nil {
			continue
		}
		o := &nodepb.Obstacle{RangeId: uint64(c.id), ReplicaId: uint64(st.Replica)}
		o.Reason = obstacleOf(rep.registry.latestStatus(c.id).Conditions)
		for _, r := range view.Descriptor.Replicas {
			if node := base.NodeID(r.NodeId); node != rep.host.node {
				byNode[node] = append(byNode[node], o)
			}
		}
		if o.Reason != "" {
			rep.host.mu.Lock()
			rep.obstructed[c] = true
			rep.host.mu.Unlock()
		}
	}
	return byNode
}
