package scheduler_test

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/scheduler"
)

// BenchmarkStep measures one second of a scheduler for 100,000 ranges on 100 nodes: all nodes are updated, one range
// has changed, and the planner runs.
func BenchmarkStep(b *testing.B) {
	const nodes, ranges = 100, 100_000
	d := scheduler.New(scheduler.Config{Node: 1, Instance: 1, Index: base.KeyspaceMeta})
	var records []*metapb.NodeRecord
	for i := range uint64(nodes) {
		records = append(records, &metapb.NodeRecord{NodeId: i + 1, State: metapb.NodeState_NODE_STATE_ACTIVE})
	}
	for i := range uint64(ranges) {
		d.Update(descriptor(i+1000, i%nodes+1, (i+1)%nodes+1, (i+2)%nodes+1))
	}
	now := base.Instant(time.Hour)
	changed := descriptor(1000, 1, 2, 3)
	for range 20 { // the first passes examine all ranges
		d.SetNodes(records, nil)
		d.Step(now)
		now = now.Add(time.Second)
	}
	b.ReportAllocs()
	for b.Loop() {
		changed.Generation++
		d.Update(changed)
		d.SetNodes(records, nil)
		d.Step(now)
		now = now.Add(time.Second)
	}
}
