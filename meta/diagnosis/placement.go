package diagnosis

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/policy"
)

// Placement finds the ranges that are not where they should be. It only selects the ranges about which it is worth
// asking a scheduler, which alone knows whether they can move.
type Placement struct {
	nodes        map[uint64]*metapb.NodeRecord   // without former members
	leadsNothing map[uint64]bool                 // by node, according to its last heartbeat
	stored       map[uint64]*metapb.PolicyRecord // by keyspace
	constraints  map[uint64][]*metapb.Constraint // by keyspace
}

// NewPlacement prepares the checks for the ranges in the records.
func NewPlacement(members *clusterpb.ListNodesResponse, records Records) *Placement {
	p := &Placement{
		nodes:        map[uint64]*metapb.NodeRecord{},
		leadsNothing: map[uint64]bool{},
		stored:       map[uint64]*metapb.PolicyRecord{},
		constraints:  map[uint64][]*metapb.Constraint{},
	}
	for _, n := range members.GetNodes() {
		if !liveness.IsFinal(n.Record.State) {
			p.nodes[n.Record.NodeId] = n.Record
			p.leadsNothing[n.Record.NodeId] = n.Health.GetLoad() != nil && n.Health.Load.Leaders == 0
		}
	}
	ofCluster := policy.Of(records.Policies, 0 /* ks: the whole cluster */)
	add := func(id base.KeyspaceID) {
		stored := policy.Of(records.Policies, id)
		// Leave out the name of the shard group, which would add an implicit constraint for the group's agent.
		placementOnly := &metapb.PolicyRecord{Placement: stored.GetPlacement()}
		p.stored[uint64(id)] = stored
		p.constraints[uint64(id)] = policy.Keyspace(id, placementOnly, ofCluster).Placement.Constraints
	}
	for id := base.KeyspaceRoot; id <= base.KeyspaceDefault; id++ {
		add(id)
	}
	for _, k := range records.Keyspaces {
		add(base.KeyspaceID(k.KeyspaceId))
	}
	return p
}

// Constraints returns the constraints that apply to the ranges of a keyspace.
func (p *Placement) Constraints(keyspace uint64) []*metapb.Constraint { return p.constraints[keyspace] }

// OwnConstraints returns the constraints that apply only to one shard, and replace those of its group.
func (p *Placement) OwnConstraints(d *metapb.RangeDescriptor) []*metapb.Constraint {
	return desc.OwnPlacement(p.stored[d.KeyspaceId], d).GetConstraints()
}

// Violated returns the text of the first constraint that the voters of a range violate, or "".
func (p *Placement) Violated(d *metapb.RangeDescriptor) string {
	constraints := p.OwnConstraints(d)
	if len(constraints) == 0 {
		constraints = p.constraints[d.KeyspaceId]
	}
	var voters []*metapb.Replica
	for _, r := range d.Replicas {
		if _, votes := desc.Votes(r.Role); votes && r.Kind != desc.Witness { // witnesses have separate constraints
			voters = append(voters, r)
		}
	}
	for i, c := range constraints {
		if p.violates(voters, c) {
			return allocator.FormatConstraints(policy.Constraints(constraints[i : i+1]))
		}
	}
	return ""
}

// Misplaced reports whether a range has to move or lacks an observer, but no move is under way. leader is 0 if it is
// unknown.
func (p *Placement) Misplaced(d *metapb.RangeDescriptor, leader uint64) bool {
	mustLeave := false
	for _, r := range d.Replicas {
		_, votes := desc.Votes(r.Role)
		switch n := p.nodes[r.NodeId]; {
		case r.Kind == desc.Observer:
		case !votes:
			return false
		case p.mustBeVacated(r.NodeId),
			n.Draining && (leader == r.NodeId || leader == 0 && !p.leadsNothing[r.NodeId]):
			mustLeave = true
		}
	}
	return mustLeave || p.Violated(d) != "" || p.lacksObserver(d)
}

// WhyStuck returns why the planner cannot move a range, or "" if the range is not stuck. If a constraint has excluded
// the last candidate nodes, the reason names that constraint. x may be nil.
func WhyStuck(x *metapb.Explanation) string {
	if !x.GetStuck() {
		return ""
	}
	for _, rule := range slices.Backward(x.Sieve) {
		if len(rule.Excluded) > 0 && rule.Constraint != "" {
			return x.Reason + "; no free node " + rule.Text
		} else if len(rule.Excluded) > 0 {
			break
		}
	}
	return x.Reason
}

// lacksObserver reports whether a shard has fewer observers than its policy asks for, or has them on nodes that the
// policy excludes. An observer on a node that has failed or is leaving does not count.
func (p *Placement) lacksObserver(d *metapb.RangeDescriptor) bool {
	wanted := p.stored[d.KeyspaceId].GetPlacement()
	if wanted.GetObservers() == 0 {
		return false
	}
	var observers []*metapb.Replica
	for _, r := range d.Replicas {
		if r.Kind == desc.Observer && !p.mustBeVacated(r.NodeId) {
			observers = append(observers, r)
		}
	}
	isViolated := func(c *metapb.Constraint) bool { return p.violates(observers, c) }
	return len(observers) < int(wanted.Observers) || slices.ContainsFunc(wanted.ObserverConstraints, isViolated)
}

// mustBeVacated reports whether all replicas have to leave a node.
func (p *Placement) mustBeVacated(node uint64) bool {
	n := p.nodes[node]
	return n == nil || n.State == metapb.NodeState_NODE_STATE_LEAVING || n.State == metapb.NodeState_NODE_STATE_FAILED
}

// violates reports whether too few of the replicas are on nodes that a constraint permits.
func (p *Placement) violates(replicas []*metapb.Replica, c *metapb.Constraint) bool {
	if c.Kind == metapb.ConstraintKind_CONSTRAINT_KIND_PREFERRED {
		return false
	}
	isNamedTier := func(t *metapb.LocalityTier) bool { return t.Key == c.Key && t.Value == c.Value }
	permitted := 0
	for _, r := range replicas {
		n := p.nodes[r.NodeId]
		matches := c.Key == "" && slices.Contains(n.GetAttributes(), c.Value) ||
			slices.ContainsFunc(n.GetLocality(), isNamedTier)
		if matches == (c.Kind == metapb.ConstraintKind_CONSTRAINT_KIND_REQUIRED) {
			permitted++
		}
	}
	return permitted < min(cmp.Or(int(c.Replicas), len(replicas)), len(replicas))
}

// checkPlacement reports the ranges that cannot move or get an observer, with one problem for each shard group and
// kind of need. It leaves out the ranges without a quorum, which checkQuorum has reported.
func (c *checker) checkPlacement() {
	var stuck []*metapb.RangeDescriptor
	for _, d := range c.cluster.Records.Ranges {
		if c.cluster.Stuck[d.RangeId] != "" && missingQuorum(d, c.reachable) == nil {
			stuck = append(stuck, d)
		}
	}
	placement := NewPlacement(c.cluster.Members, c.cluster.Records)
	key := func(d *metapb.RangeDescriptor) string { return d.Shard.GetGroup() + " " + placement.describeNeed(d) }
	for _, ranges := range groupBy(stuck, key) {
		first := ranges[0]
		subjects := &clusterpb.ProblemSubjects{Keyspace: first.Shard.GetGroup()}
		for _, d := range ranges {
			subjects.Ranges = append(subjects.Ranges, d.RangeId)
		}
		noun, name := "range", base.RangeID(first.RangeId).String()
		if first.Shard != nil {
			noun, name = "shard", shardName(first.Shard.Group, desc.ShardNumber(first))
		}
		cause := name + " cannot " + placement.describeNeed(first)
		if len(ranges) > 1 { // the schedulers may not have been asked about all misplaced ranges
			cause = fmt.Sprintf("at least %d %ss cannot %s", len(ranges), noun, placement.describeNeed(first))
		}
		c.add(cannotMove, subjects, cause+": "+c.names.Expand(c.cluster.Stuck[first.RangeId]),
			fmt.Sprintf("cairn %s why %s shows what excludes each node", noun, name))
	}
}

// describeNeed completes the sentence "The range cannot …" for a range that is stuck.
func (p *Placement) describeNeed(d *metapb.RangeDescriptor) string {
	hasToLeave := func(r *metapb.Replica) bool { return r.Kind != desc.Observer && p.mustBeVacated(r.NodeId) }
	switch violated := p.Violated(d); {
	case violated != "":
		return "move to meet the constraint " + violated
	case p.lacksObserver(d) && !slices.ContainsFunc(d.Replicas, hasToLeave):
		return "place an observer"
	}
	return "move"
}
