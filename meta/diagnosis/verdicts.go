package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/scheduler"
)

// This file turns verdicts into problems. Every verdict that is not kept causes a problem, whatever its cause. The
// other rules only add the causes.

// scope is the subject of a problem: one shard group, or all keyspaces together. One failed node would otherwise cause
// a problem for each keyspace.
type scope struct {
	group     string // empty for the keyspaces
	keyspaces []*keyspaceVerdicts
}

// selection is the ranges of a scope whose verdicts meet a condition.
type selection struct {
	scope
	totals   []*kvpb.VerdictTotal
	count    uint32
	subjects *clusterpb.ProblemSubjects
	text     string // such as "2 of 8 shards of orders"
}

func scopesOf(cluster *Cluster) (scopes []scope) {
	var keyspaces scope
	for _, k := range cluster.keyspaceVerdicts() {
		if base.KeyspaceID(k.record.KeyspaceId).Managed() {
			scopes = append(scopes, scope{group: k.record.Name, keyspaces: []*keyspaceVerdicts{k}})
		} else {
			keyspaces.keyspaces = append(keyspaces.keyspaces, k)
		}
	}
	return append(scopes, keyspaces)
}

func (s scope) noun() string {
	if s.group == "" {
		return "range"
	}
	return "shard"
}

func (s scope) where(condition func(allocator.Verdict) bool) selection {
	x := selection{scope: s, subjects: &clusterpb.ProblemSubjects{Keyspace: s.group}}
	var names []string
	var all uint32
	for _, k := range s.keyspaces {
		before := x.count
		for _, t := range k.totals {
			if condition(scheduler.VerdictOf(t)) {
				x.totals, x.count = append(x.totals, t), x.count+t.Count
				x.subjects.Shards = smallest(x.subjects.Shards, t.Shards...)
				x.subjects.Ranges = smallest(x.subjects.Ranges, t.Ranges...)
			}
		}
		if x.count > before {
			names, all = append(names, k.record.Name), all+k.ranges
		}
	}
	x.text = fmt.Sprintf("%d of %d %ss of %s", x.count, all, s.noun(), listSome(names, ", "))
	return x
}

// details lists the distinct values that the totals have in a field, without the empty one.
func (x selection) details(field func(*kvpb.VerdictTotal) string) string {
	var values []string
	for _, t := range x.totals {
		if value := field(t); value != "" {
			values = append(values, value)
		}
	}
	return listSome(slices.Compact(slices.Sorted(slices.Values(values))), " or ")
}

// why returns the command that explains the first of the ranges.
func (x selection) why() string {
	switch {
	case len(x.subjects.Shards) > 0:
		return "cairn shard why " + x.first()
	case len(x.subjects.Ranges) > 0:
		return "cairn range why " + x.first()
	}
	return ""
}

// first returns the name of the first shard or range, or a placeholder if the index has none of them.
func (x selection) first() string {
	switch {
	case len(x.subjects.Shards) > 0:
		return shardName(x.group, x.subjects.Shards[0])
	case len(x.subjects.Ranges) > 0:
		return base.RangeID(x.subjects.Ranges[0]).String()
	}
	return strings.ToUpper(x.noun())
}

func listSome(names []string, separator string) string {
	if len(names) > maxNamed {
		names = append(names[:maxNamed:maxNamed], fmt.Sprintf("%d others", len(names)-maxNamed))
	}
	return strings.Join(names, separator)
}

func hasOutage(outages ...allocator.Outage) func(allocator.Verdict) bool {
	return func(v allocator.Verdict) bool { return slices.Contains(outages, v.Outage) }
}

func serves(v allocator.Verdict) bool { return !v.Unknown && v.Outage == allocator.NoOutage }

// addFor adds a problem unless the selection is empty.
func (c *checker) addFor(x selection, kind clusterpb.ProblemKind, cause, next string) {
	if x.count > 0 {
		c.add(kind, x.subjects, cause, next)
	}
}

// checkQuorum reports all ranges and shards without a quorum together, because they have the same remedy.
func (c *checker) checkQuorum() {
	subjects := &clusterpb.ProblemSubjects{}
	var lost, all uint32
	for _, s := range c.scopes {
		x := s.where(hasOutage(allocator.NoQuorum))
		lost += x.count
		all += s.where(func(v allocator.Verdict) bool { return !v.Unknown }).count
		subjects.Ranges = smallest(subjects.Ranges, x.subjects.Ranges...)
		for _, t := range x.totals {
			subjects.Nodes = append(subjects.Nodes, t.DownNodes...)
		}
	}
	subjects.Nodes = slices.Compact(slices.Sorted(slices.Values(subjects.Nodes)))
	if lost > 0 {
		c.add(noQuorum, subjects,
			fmt.Sprintf("no quorum for %d of %d ranges and shards without %s", lost, all, c.names.List(subjects.Nodes)),
			"start these nodes or repair the network. Only if their disks are gone for good: cairn recover --help")
	} else if m := c.cluster.Members; m != nil && m.ToldBy == 0 {
		c.add(unchecked, onCluster(), "the node at --host has no recent health data, so STATE may be out of date",
			"if it has just started, ask again; otherwise ask another node with --host")
	}
}

// checkOutages reports the ranges that accept no writes.
func (c *checker) checkOutages(s scope) {
	x := s.where(func(v allocator.Verdict) bool {
		return v.Outage == allocator.NoQuorum && s.group != "" ||
			hasOutage(allocator.NoCopyInSync, allocator.NoSuccessor, allocator.NoLeader)(v)
	})
	c.addFor(x, noLeader, "no reachable leader for "+x.text, c.howToFindLeaders(x))
	x = s.where(hasOutage(allocator.NoMajority))
	c.addFor(x, writesBlocked, "a majority of the copies is down or behind for "+x.text,
		"correct the problems of their databases, which are listed below. "+x.why()+" shows the copies")
	x = s.where(hasOutage(allocator.BelowMinCopies))
	c.addFor(x, writesBlocked, "writes wait, because fewer than min_copies copies answer for "+x.text,
		"start the missing copies, or accept fewer: cairn policy set --keyspace "+s.group+" min_copies=1")
}

func (c *checker) howToFindLeaders(x selection) string {
	if x.group == "" {
		return "if that lasts, check the links between the nodes: cairn node matrix"
	}
	heardBy := c.reporters(true /* support */)
	for _, g := range c.cluster.Status.ShardGroups {
		for _, a := range slices.Backward(g.Agents) {
			if others := heardBy[a.NodeId]; a.Group == x.group && !c.reachable[a.NodeId] && len(others) > 0 {
				return fmt.Sprintf("%s may lead them: ask %s with --host",
					c.names.Node(a.NodeId), c.names.Node(others[0]))
			}
		}
	}
	return "cairn shard ls " + x.group + ", then cairn shard show " + x.first()
}

// checkRedundancy reports the ranges that serve, but do not keep their promise.
func (c *checker) checkRedundancy(s scope) {
	dependsOn := func(x selection) string { return c.names.Expand(x.details((*kvpb.VerdictTotal).GetDependsOn)) }

	x := s.where(func(v allocator.Verdict) bool { return serves(v) && v.LacksCopies() })
	if x.count > 0 {
		c.add(copiesMissing, x.subjects, describeLack(x.totals)+" for "+x.text,
			"correct the problems below, or wait for the repair. "+x.why()+" shows what it waits for")
	}
	x = s.where(func(v allocator.Verdict) bool { return serves(v) && !v.LacksCopies() && v.Exposed() && v.Paused })
	c.addFor(x, promiseBroken, "a pause prevents a failover for "+x.text,
		"end the pause with cairn shard resume "+x.first())

	x = s.where(func(v allocator.Verdict) bool { return serves(v) && !v.LacksCopies() && v.Exposed() && !v.Paused })
	if x.count > 0 {
		weakest := slices.MinFunc(x.totals, func(a, b *kvpb.VerdictTotal) int {
			return cmp.Compare(a.SurvivesRank, b.SurvivesRank)
		})
		lower := "cairn policy set survive=" + weakest.Survives
		if s.group != "" {
			lower = "cairn policy set --keyspace " + s.group + " survive=" + weakest.Survives
		}
		c.add(promiseBroken, x.subjects,
			fmt.Sprintf("the loss of %s would stop %s, despite survive=%s", dependsOn(x), x.text, weakest.Promised),
			fmt.Sprintf("%s shows whether it can move. Otherwise add nodes, or promise less: %s", x.why(), lower))
	}
	x = s.where(func(v allocator.Verdict) bool { return v.Violated != "" })
	c.addFor(x, constraintViolated,
		"the constraint "+x.details((*kvpb.VerdictTotal).GetViolated)+" is violated for "+x.text,
		x.why()+" shows whether it can move. Otherwise add a node that meets the constraint, or change the policy")
}

// describeLack describes the worst of some totals that lack copies or witnesses.
func describeLack(totals []*kvpb.VerdictTotal) string {
	worst := slices.MaxFunc(totals, func(a, b *kvpb.VerdictTotal) int {
		return cmp.Compare(a.Wanted-a.Working, b.Wanted-b.Working)
	})
	differs := func(t *kvpb.VerdictTotal) bool { return t.Wanted != worst.Wanted || t.Working != worst.Working }
	switch {
	case worst.Working == worst.Wanted:
		return "a witness is missing"
	case slices.ContainsFunc(totals, differs):
		return fmt.Sprintf("as few as %d of %d copies work", worst.Working, worst.Wanted)
	}
	return fmt.Sprintf("only %d of %d copies work", worst.Working, worst.Wanted)
}

// checkInSyncSets reports why shards with an in-sync set are less safe than their number of voters suggests.
func (c *checker) checkInSyncSets(s scope) {
	inspect := "cairn shard ls " + s.group + " marks the copies that are out. Correct their problems below"
	x := s.where(func(v allocator.Verdict) bool { return v.Alone })
	c.addFor(x, singleCopy, "only one copy is in sync for "+x.text,
		"do not stop that copy, because no other can take over. "+inspect)
	x = s.where(func(v allocator.Verdict) bool { return v.OutOfSync && !v.Alone })
	c.addFor(x, copyOutOfSync, "a copy is not in sync for "+x.text, inspect)
	x = s.where(func(v allocator.Verdict) bool { return v.WitnessSharesZone })
	c.addFor(x, witnessSharesZone, "a witness shares its zone with a copy for "+x.text,
		"one failure could stop both. Start a node in a zone without a copy, and check witness_constraints")
}

// checkAccounted reports the ranges without a verdict, unless a gap or the lack of health data explains them.
func (c *checker) checkAccounted(s scope) {
	if len(c.cluster.Gaps) > 0 || c.cluster.Members.GetToldBy() == 0 || c.cluster.inferred {
		return
	}
	isUnknown := func(v allocator.Verdict) bool { return v.Unknown }
	created, noun := scope{group: s.group}, "keyspace"
	if s.group != "" {
		noun = "shard-group"
	}
	for _, k := range s.keyspaces {
		if k.record.Rediscovery != nil { // see checkRestoredGroups
			continue
		}
		if k.record.State != metapb.KeyspaceState_KEYSPACE_STATE_CREATING {
			created.keyspaces = append(created.keyspaces, k)
			continue
		}
		name := k.record.Name
		c.addFor(scope{s.group, []*keyspaceVerdicts{k}}.where(isUnknown), unchecked,
			"the creation of "+name+" has not finished",
			"if its command has ended, repeat that command, or run "+
				fmt.Sprintf("cairn %s drop %s --yes-delete-all-of %[2]s", noun, name))
	}
	x := created.where(isUnknown)
	c.addFor(x, unchecked, "no node has reported on "+x.text,
		"if they are new, ask again; otherwise run cairn debug check")
}

// checkStuck reports the ranges that cannot move or get an observer, with one problem for each motive. It leaves
// out the ranges without a quorum, which checkQuorum has reported.
func (c *checker) checkStuck(s scope) {
	var stuck []*kvpb.VerdictTotal
	for _, t := range s.where(func(v allocator.Verdict) bool { return v.Outage != allocator.NoQuorum }).totals {
		if t.Stuck != "" {
			stuck = append(stuck, t)
		}
	}
	for _, totals := range groupBy(stuck, describeMotive) {
		x := selection{scope: s, subjects: &clusterpb.ProblemSubjects{Keyspace: s.group}}
		for _, t := range totals {
			x.count += t.Count
			x.subjects.Shards = smallest(x.subjects.Shards, t.Shards...)
			x.subjects.Ranges = smallest(x.subjects.Ranges, t.Ranges...)
		}
		subject := x.first()
		if x.count > 1 { // the planner may not have looked at all ranges yet
			subject = fmt.Sprintf("at least %d %ss", x.count, s.noun())
		}
		c.add(cannotMove, x.subjects,
			subject+" cannot "+describeMotive(totals[0])+": "+c.names.Expand(totals[0].Stuck),
			x.why()+" shows what excludes each node. Add a node, or change the policy")
	}
}

// describeMotive completes the sentence "The range cannot …" for ranges that are stuck.
func describeMotive(t *kvpb.VerdictTotal) string {
	switch allocator.Motive(t.Motive) {
	case allocator.MotiveConstraint:
		return "move to meet the constraint " + t.Violated
	case allocator.MotiveObserver:
		return "place an observer"
	}
	return "move"
}
