package allocator

// # Overview
//
// A Snapshot holds nodes, ranges, the policy, and decisions in flight. Decide classifies the ranges that changed since
// the last pass: each goes into the bucket of the first goal that needs something for it. Then it serves the buckets in
// goal order, until it reaches the limit of decisions, of concurrent moves, or of work per pass. Balancing has no
// bucket, and starts with the most loaded node: for replicas before GoalLeader, for leaders at the end. A range that
// cannot be helped stays in its bucket with a reason, which Withheld counts. Later passes resume where this one
// stopped.
//
// A goal is two functions. One reports whether the goal needs anything; it is cheap and runs for every range. The other
// returns a proposal, or the reason why there is none. Explain calls the same functions and lists all nodes that they
// compared.
//
//	allocator.go           types
//	policy.go              defaults and validation
//	snapshot.go ranges.go  nodes and ranges, dense and incremental
//	inflight.go            decisions in flight; the buckets
//	reason.go              why a goal is not served, or a node is not eligible
//	topology.go            classes of nodes; constraints and diversity as one cost
//	dirty.go               what changed since the last pass
//	pass.go                one call of Decide; whether a change keeps a quorum at every step
//	place.go               choosing a node
//	guard.go               limits when many nodes fail together
//	goal_*.go              the goals; goalsByPriority in pass.go has their order
//	target_load.go         each node's fair share, and the imbalance
//	imbalance.go           when balancing starts and stops
//	explain.go sieve.go    why a range is where it is
//	impact.go forecast.go  what would happen if nodes stopped, or the policy changed
//	state.go               a copy of a snapshot, to replay a pass
//
// # Sources
//
// From CockroachDB (pkg/kv/kvserver/allocator): repair before balance, the range with the least margin first, and
// locality diversity tier by tier. Its allocators run on each range's leaseholder and balance against each other. This
// one sees all ranges of an index range, so it can take the most loaded node and choose the range that fits best. From
// TiKV's PD (pkg/schedule): filters that return a reason, leaders that leave a slow node before its replicas do, and
// loads that include operators in flight. From Kubernetes' node lifecycle controller: slowing and stopping evictions
// when a large share of a zone fails. Decreasing a sum of squares is the usual potential function of load balancing;
// Kafka's Cruise Control orders its goals in the same way.
//
// # Termination
//
// If only the allocator's own decisions change the cluster, a range's voters improve in this order, where the first
// difference counts: fewer leftovers, fewer lost voters, fewer on leaving nodes, closer to the wanted number, fewer
// violated constraints (required before preferred), fewer pairs that share an outer tier, then an inner one. No goal
// makes an earlier one worse, and there are finitely many sets of nodes. Balancing changes none of this. Each of its
// decisions lowers the imbalance, a sum over the whole snapshot, by at least minGain. The property tests in
// laws_test.go check both under arbitrary changes.
//
// A disk that is almost full sheds replicas whatever the sum says. It receives none meanwhile, so this ends too.
//
// Four rules prevent moves that would soon be undone. Balancing starts at the policy's imbalance and continues down to
// a quarter of it. A range that was moved for balance is not moved again until an eighth of all ranges were. A replica
// that arrived stays until a balance round has ended. And if an underloaded node is busy, others wait for it instead of
// giving to a node above its share.
//
// # Faults
//
// Decisions may rest on outdated facts: each carries the generation of its range, and the range refuses it if that has
// changed. A new scheduler does not know what its predecessor began, except for what descriptors show; the first goal
// finishes that. If two schedulers choose the same node, its reservations limit both. Replicas on a node without a
// record count as lost, so add nodes before ranges.
