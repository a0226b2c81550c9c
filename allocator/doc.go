package allocator

// # Overview
//
// A Snapshot holds nodes, ranges, the policy, and decisions in flight. One call of Decide is a pass. A goal is a reason
// to change a range, such as replacing a lost replica, and a bucket is a goal's work queue.
//
// A pass first classifies the ranges that have changed: it puts each into the bucket of the first goal that wants to
// change it. Then it serves the buckets in the order of their goals, until it reaches the limit on decisions, on
// concurrent moves, or on work per pass. The next pass resumes there. If a goal cannot make its change, the range stays
// in the bucket, and Decide reports the reason as a BlockedGoal.
//
// Balancing has no bucket, because it starts from the most loaded node and not from a range. Replicas are balanced
// before GoalLeader is served, and leaders at the end of the pass.
//
// Each goal has two functions. Its wants function reports whether the range needs a change; it runs for every range, so
// it is cheap. Its plan function returns a proposal, or the reason why the change is blocked. Explain calls the same
// functions, and lists all nodes that they compared.
//
//	allocator.go           types
//	policy.go              defaults and validation
//	snapshot.go ranges.go  nodes and ranges, dense and incremental
//	inflight.go            decisions in flight; the buckets
//	pools*.go              volumes and memory: what fits, now and after a stop
//	reason.go              why a goal is not served, or a node is not eligible
//	topology.go            classes of nodes; constraints and diversity as one cost
//	domains.go             which nodes are known to be in separate zones
//	first.go               the first replicas of a new keyspace
//	roles.go set.go        copies, witnesses and observers
//	dirty.go               what changed since the last pass
//	pass.go                one call of Decide; whether a change keeps a quorum at every step
//	place.go               choosing a node
//	replace_several.go     choosing nodes for several voters at once
//	debt.go repair.go      copies that do not work; replacing or rebuilding them
//	guard*.go trials.go    limits when many nodes fail together, or new copies fail
//	goal_*.go              the goals; goalsByPriority in pass.go has their order
//	target_load.go         each node's fair share, and the imbalance
//	imbalance.go           when balancing starts and stops
//	explain.go sieve.go    why a range is where it is
//	verdict.go lineup.go   whether a range keeps its promise; totals.go has the sums
//	promise.go             what a range must survive
//	impact.go forecast.go  what would happen if nodes stopped, or the policy changed
//	shortfall.go           whether the nodes can meet a placement
//	state.go               a copy of a snapshot, to replay a pass
//
// # Sources
//
// From CockroachDB (pkg/kv/kvserver/allocator) we took three ideas: repair before balancing, begin with the range that
// is closest to losing its quorum, and measure diversity tier by tier. CockroachDB runs an allocator on each range's
// leaseholder. Cairn's planner sees all ranges that one index range lists, so it can start from the most loaded node
// and choose the range that fits best.
//
// As in TiKV's PD (pkg/schedule), filters return a reason, leaders leave a slow node before its replicas do, and loads
// include the moves in flight. Like Kubernetes' node lifecycle controller, the planner slows and stops replacements
// when many nodes fail at once. Goals are ordered as in Kafka's Cruise Control. The sum of squares that balancing
// decreases is the usual potential function of load balancing.
//
// # Termination
//
// Suppose that only the planner's own decisions change the cluster. Then each decision of a goal improves a range by
// one of these criteria without worsening an earlier one: fewer leftovers of interrupted changes, fewer lost voters,
// fewer voters on leaving nodes, a voter count closer to the policy's, fewer violated constraints (required before
// preferred), and fewer pairs of voters that share a locality (outer tiers first). There are finitely many sets of
// nodes, so the goals terminate.
//
// Balancing worsens none of these criteria. It terminates because each of its decisions lowers the imbalance, a sum
// over the whole snapshot, by at least minGain. The property tests in laws_test.go check both claims.
// goal_balance_spans.go has the argument for the shards of partitioned groups.
//
// A node with an almost full pool sheds replicas even if that raises the imbalance. That pool receives no replicas
// meanwhile, so shedding terminates too.
//
// Four rules prevent moves that would soon be undone. Balancing starts when a node deviates by Policy.Imbalance, and
// continues down to a quarter of that value. After balancing has moved a range, it leaves the range alone until it has
// moved an eighth of all ranges. A new replica stays until the balance round has ended (pass.balance). And while an
// underloaded node is busy, balancing waits for it instead of moving replicas to a node above its share.
//
// # Faults
//
// A decision may be based on outdated facts. So it carries the generation of its range, and the range refuses it if the
// generation has changed. A new scheduler sees its predecessor's unfinished changes only in the descriptors, and
// GoalJoint completes them. If two schedulers choose the same target node, that node limits both by refusing
// reservations. Replicas on a node without a record count as lost, so callers must add nodes before ranges.
