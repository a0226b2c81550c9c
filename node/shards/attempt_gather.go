package shards

import (
	"context"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
)

// copyReader is host.readCopy.
type copyReader func(context.Context, *metapb.RangeDescriptor, base.NodeID) *nodepb.CheckCopyResponse

// gathering watches the move of a shard to the nodes of its neighbor, before the two merge. Another node leads that
// shard, so gathering asks the new copies for their progress.
type gathering struct {
	read       copyReader
	learners   map[base.NodeID]*lag // by node, so that a copy that starts again must pass its earlier high
	learnerAt  time.Time            // when the shard last had a new copy
	advancedAt time.Time            // when a new copy has last made progress
	askedAt    time.Time
}

func newGathering(read copyReader) *gathering {
	now := time.Now()
	return &gathering{read: read, learners: map[base.NodeID]*lag{}, learnerAt: now, advancedAt: now, askedAt: now}
}

// hasStalled reports whether the merge should be cancelled. d is the present descriptor of the shard that moves.
func (g *gathering) hasStalled(ctx context.Context, d *metapb.RangeDescriptor) bool {
	isDue := time.Since(g.askedAt) >= lagInterval
	if isDue {
		g.askedAt = time.Now()
	}
	for _, r := range d.Replicas {
		if !isLearner(r) {
			continue
		}
		node := base.NodeID(r.NodeId)
		if g.learners[node] == nil {
			g.learners[node] = &lag{}
		}
		if isDue && g.learners[node].advance(g.read(ctx, d, node), 0 /* bytesLeft */) {
			g.advancedAt = time.Now()
		}
		g.learnerAt = time.Now()
	}
	return time.Since(g.learnerAt) > gatherStallTimeout || time.Since(g.advancedAt) > gatherTimeout
}
