package server

import (
	"cmp"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
)

// promises exports the verdicts that cairn status shows. If there are too many keyspaces, it prefers those that do not
// keep their promise, and then the shard groups.
func (s *sink) promises(all []*clusterpb.Promise) {
	all = slices.Clone(all)
	slices.SortStableFunc(all, func(a, b *clusterpb.Promise) int {
		return cmp.Or(cmp.Compare(boolValue(a.Kept), boolValue(b.Kept)),
			cmp.Compare(boolValue(b.ShardGroup), boolValue(a.ShardGroup)))
	})
	for _, p := range all[:min(len(all), MaxMetricsKeyspaces)] {
		s.gauge("cairn_promise_kept",
			"1 if all shards of the group or keyspace keep its promise. The nodes that report problems report it.",
			boolValue(p.Kept), "keyspace", p.Keyspace)
		for _, shards := range []struct {
			verdict string
			count   uint32
		}{
			{"keeping", p.Keeping},
			{"unknown", p.Unknown.GetCount()},
			{"unavailable", p.Unavailable.GetCount()},
			{"lacking_copies", p.LackingCopies.GetCount()},
			{"exposed", p.Exposed.GetCount()},
			{"violating", p.Violating.GetCount()},
		} {
			s.gauge("cairn_promise_shards",
				"Shards or ranges by verdict. One that violates a constraint can have a second verdict.",
				float64(shards.count), "keyspace", p.Keyspace, "verdict", shards.verdict)
		}
		s.gauge("cairn_promise_copies_missing", "Copies that a repair has yet to restore.",
			float64(p.Repair.GetCopiesMissing()), "keyspace", p.Keyspace)
		s.gauge("cairn_promise_repair_seconds_left",
			"Estimated time until the missing copies are restored, or 0 if there is no estimate.",
			float64(p.Repair.GetLeftMicros())/1e6, "keyspace", p.Keyspace)
		s.gauge("cairn_promise_unmeasured_nodes", "Nodes whose storage for the group reports no vitals.",
			float64(len(p.UnmeasuredNodes)), "keyspace", p.Keyspace)
	}
}
