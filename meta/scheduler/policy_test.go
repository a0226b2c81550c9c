package scheduler_test

import (
	"testing"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/scheduler"
)

// A shard's own constraints must not lift the need for an agent.
func TestShardPolicyKeepsTheAgentConstraint(t *testing.T) {
	ssd := []*metapb.Constraint{{Kind: metapb.ConstraintKind_CONSTRAINT_KIND_REQUIRED, Value: "ssd"}}
	p := scheduler.Policies([]*metapb.PolicyRecord{
		{KeyspaceId: 100, ShardGroup: "orders", Shards: []*metapb.ShardPolicy{
			{RangeId: 7, Placement: &metapb.PlacementPolicy{Constraints: ssd}},
			{RangeId: 8, Placement: &metapb.PlacementPolicy{Leaders: ssd}},
		}},
	})
	if got, want := allocator.FormatConstraints(p.Ranges[7].Constraints)+" "+
		allocator.FormatConstraints(p.Ranges[8].Constraints), "+ssd,+agent:orders +agent:orders"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
