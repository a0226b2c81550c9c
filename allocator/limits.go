package allocator

// Limits, sizes and intervals, each with its reason.
const (
	// planVisits and PlanSorts limit one pass of the allocator, so that it ends within 50 ms with a million ranges, and
	// the scheduler stays responsive. planVisits limits the nodes compared for ranges that get no decision, some 20 ns
	// each. PlanSorts limits the ranges sorted into buckets (classified) because they or their nodes have changed, some
	// 300 ns each; they count as visits too. The failure of a zone with 100 nodes and 300,000 replicas is processed
	// after six passes.
	planVisits = 1_000_000
	PlanSorts  = 50_000
)
