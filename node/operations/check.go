package operations

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/scheduler"
)

// This file checks an operator's request before it starts. A request that could not complete is rejected with a
// *base.Refused, which has the reason and an alternative.

func refuse(reason, instead string) error {
	return &base.Refused{For: base.RefusedState, Reason: reason, Instead: instead}
}

// check returns an error if an operation could not complete.
func (c *cluster) check(op *metapb.Operation) error {
	switch op.Kind {
	case metapb.OperationKind_OPERATION_KIND_DRAIN:
		return c.checkDrain(op)
	case metapb.OperationKind_OPERATION_KIND_DECOMMISSION:
		return c.refuseFindings("cannot decommission "+operation.FormatNodes(op.Nodes),
			allocator.CanDecommission(c.snapshot(), nodeIDs(op.Nodes)))
	case metapb.OperationKind_OPERATION_KIND_RELOCATE:
		return c.checkRelocate(op)
	case metapb.OperationKind_OPERATION_KIND_HOLD:
		return refuse("a hold cannot be started as an ordinary operation", "call SafeToStop")
	}
	return nil
}

func nodeIDs(nodes []uint64) []base.NodeID {
	out := make([]base.NodeID, len(nodes))
	for i, n := range nodes {
		out[i] = base.NodeID(n)
	}
	return out
}

// refuseFindings returns one error for all findings, or nil if there are none. The error's advice comes from the first
// finding. If there are too few nodes, it lists the commands that lower the number of replicas instead.
func (c *cluster) refuseFindings(what string, findings []allocator.Finding) error {
	if len(findings) == 0 {
		return nil
	}
	var reasons, commands []string
	for _, f := range findings {
		reasons = append(reasons, c.formatFinding(f))
		if f.MaxReplicas > 0 {
			commands = append(commands, c.lowerReplicas(f.Keyspace, f.MaxReplicas))
		}
	}
	next := findings[0].Next
	slices.Sort(commands)
	if len(commands) > 0 {
		next = "add nodes, or lower the number of replicas first: " + strings.Join(slices.Compact(commands), " && ")
	}
	return refuse(what+": "+strings.Join(reasons, "; "), next)
}

// lowerReplicas returns the command that sets a keyspace's number of replicas. The command must name the keyspace if
// the cluster's policy does not apply: for Cairn's own keyspaces, and for keyspaces that override the number.
func (c *cluster) lowerReplicas(ks base.KeyspaceID, replicas int) string {
	if ks >= base.KeyspaceDefault && policy.Of(c.policies, ks).GetPlacement().GetReplicas() == 0 {
		return fmt.Sprintf("cairn policy set replicas=%d", replicas)
	}
	return fmt.Sprintf("cairn policy set --keyspace %s replicas=%d", c.keyspaceName(ks), replicas)
}

// formatFinding formats a finding, for example as "r104 and 3 others: …".
func (c *cluster) formatFinding(f allocator.Finding) string {
	what := f.Describe(c.keyspaceName)
	switch {
	case f.Range == 0:
		return what
	case f.Count > 1:
		return fmt.Sprintf("%s and %d others: %s", f.Range, f.Count-1, what)
	}
	return fmt.Sprintf("%s: %s", f.Range, what)
}

// checkDrain requires that each range keeps a voter that can lead it.
func (c *cluster) checkDrain(op *metapb.Operation) error {
	s, drained := c.snapshot(), nodeIDs(op.Nodes)
	mayLead := func(n base.NodeID) bool { return c.mayLead(uint64(n)) }
	for i := range c.ranges {
		r := &c.ranges[i]
		hasDrainedVoter := false
		hasSuccessor := slices.ContainsFunc(allocator.Successors(s, base.RangeID(r.RangeId), drained), mayLead)
		var excluded []string
		for _, p := range r.Replicas {
			switch {
			case p.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER && p.Role != metapb.ReplicaRole_REPLICA_ROLE_INCOMING:
			case slices.Contains(op.Nodes, p.NodeId):
				hasDrainedVoter = true
			case whyCannotLead(r.RangeDescriptor, p) != "":
				excluded = append(excluded, fmt.Sprint(base.NodeID(p.NodeId), " ", whyCannotLead(r.RangeDescriptor, p)))
			}
		}
		if hasDrainedVoter && !hasSuccessor && len(excluded) > 0 {
			return refuse(fmt.Sprintf("no other copy of %s could take over: %s",
				base.RangeID(r.RangeId), strings.Join(excluded, "; ")),
				"drain fewer nodes at once, or wait until a copy that may lead is up and in sync")
		}
		if hasDrainedVoter && !hasSuccessor && r.Shard.GetPaused() {
			return refuse(desc.ShardName(r.RangeDescriptor)+" is paused, so no other copy could take over",
				"end the pause with cairn shard resume "+desc.ShardName(r.RangeDescriptor))
		}
		if hasDrainedVoter && !hasSuccessor && len(r.unfit) > 0 {
			return refuse(fmt.Sprintf("no other copy of %s/%d could take over",
				r.Shard.GetGroup(), desc.ShardNumber(r.RangeDescriptor)),
				"correct the problems that cairn status names")
		}
		if hasDrainedVoter && !hasSuccessor {
			return refuse(fmt.Sprintf(
				"%s of %s would have no leader, because no other voter is on a node that may lead",
				base.RangeID(r.RangeId), c.keyspaceName(base.KeyspaceID(r.KeyspaceId))),
				"drain fewer nodes at once, restart the others, or add a node first")
		}
	}
	return nil
}

// mayLead reports whether a node can take leadership.
func (c *cluster) mayLead(id uint64) bool {
	_, silent := c.unreachable[id]
	i := slices.IndexFunc(c.nodes, func(r *metapb.NodeRecord) bool { return r.NodeId == id })
	return !silent && i >= 0 && !c.nodes[i].Draining &&
		(c.nodes[i].State == metapb.NodeState_NODE_STATE_ACTIVE ||
			c.nodes[i].State == metapb.NodeState_NODE_STATE_LEAVING)
}

// checkRelocate requires that the range has a quorum, and that the nodes of its new voters respond.
func (c *cluster) checkRelocate(op *metapb.Operation) error {
	for _, id := range op.Voters {
		if why, silent := c.unreachable[id]; silent {
			return refuse(fmt.Sprintf("%s does not respond: %s", base.NodeID(id), why),
				"start the node, or choose another one")
		}
	}
	for i := range c.ranges {
		r := &c.ranges[i]
		if r.RangeId != op.RangeId {
			continue
		}
		if r.lacksQuorum() {
			return refuse(fmt.Sprintf("cannot change the replicas of %s: it has no quorum of live, up-to-date voters",
				base.RangeID(r.RangeId)), "restart its nodes first")
		}
		return c.checkRolesAfterMove(r.RangeDescriptor, op)
	}
	return nil
}

// lacksQuorum reports whether the range lacks a majority of reachable, caught-up voters, not counting those on the
// given nodes.
func (r *rangeState) lacksQuorum(without ...base.NodeID) bool {
	return !desc.HasQuorum(r.RangeDescriptor, func(n base.NodeID) bool {
		// With an in-sync set, the quorum is only that of Raft, in which a stale copy counts.
		counts := !slices.Contains(r.behind, n) || desc.HasInSyncSet(r.RangeDescriptor) && slices.Contains(r.up, n)
		return counts && !slices.Contains(without, n)
	})
}

// checkRemove requires that the node is dead, unless force is set, and that each of its ranges has a quorum without it.
func (c *cluster) checkRemove(n *metapb.NodeRecord, force bool) error {
	name := base.NodeID(n.NodeId)
	h := c.health[n.NodeId]
	_, silent := c.unreachable[n.NodeId]
	heard := time.Duration(h.GetHeardMicros()) * time.Microsecond
	if alive := !silent || h != nil && h.HeardMicros >= 0 && heard < liveness.HeartbeatWindow; alive && !force {
		return refuse(fmt.Sprintf("%s is alive and cannot be removed", name),
			fmt.Sprintf("decommission it with cairn node decommission %s, or stop it and remove it when it is suspect",
				name))
	}
	if err := c.checkNotLastInSync(name); err != nil && !force {
		return err
	}
	for i := range c.ranges {
		r := &c.ranges[i]
		replica := desc.ReplicaOn(r.RangeDescriptor, name)
		holds := replica != nil && replica.Kind != desc.Observer
		if holds && r.lacksQuorum() {
			return refuse(fmt.Sprintf("%s of %s has lost its quorum, and may need %s to recover it",
				base.RangeID(r.RangeId), c.keyspaceName(base.KeyspaceID(r.KeyspaceId)), name),
				fmt.Sprintf("restart %s with its store, or restart the range's other nodes first", name))
		}
		if holds && r.lacksQuorum(name) {
			return refuse(fmt.Sprintf("%s of %s would have no quorum without %s",
				base.RangeID(r.RangeId), c.keyspaceName(base.KeyspaceID(r.KeyspaceId)), name),
				fmt.Sprintf("restart the range's other nodes first, or run cairn node decommission %s", name))
		}
	}
	return nil
}

// checkNotLastInSync requires that no shard has its only copy in sync on a node.
func (c *cluster) checkNotLastInSync(node base.NodeID) error {
	for i := range c.ranges {
		if r := &c.ranges[i]; r.isLastInSync(uint64(node)) {
			return refuse(fmt.Sprintf("%s has the only copy of %s that is in sync", node, base.RangeID(r.RangeId)),
				fmt.Sprintf("restart %s with its data. If that is gone for good, see cairn shard recover --help", node))
		}
	}
	return nil
}

// checkPolicy returns an error if the present nodes cannot satisfy a hard constraint (+ or -) of the policy. For a
// preference (~) that they cannot satisfy, it returns a warning.
func (c *cluster) checkPolicy(scope policyScope, p *metapb.PolicyRecord) (warnings []string, err error) {
	effective := c.policyWith(p)
	placement := effective.Default
	if own, ok := effective.Keyspaces[scope.keyspace]; ok {
		placement = own
	}
	if own, ok := effective.Ranges[scope.rangeID]; ok {
		placement = own
	}
	// A shard's constraints may require more replicas than the group has under the new policy.
	for _, d := range c.descriptors() {
		own, ok := effective.Ranges[base.RangeID(d.RangeId)]
		if !ok || d.KeyspaceId != p.KeyspaceId {
			continue
		}
		if err := own.Validate(); err != nil {
			name := fmt.Sprintf("%s/%d", p.ShardGroup, desc.ShardNumber(d))
			return nil, refuse(fmt.Sprintf("shard %s: %v", name, err), "change it with cairn policy set --shard "+name)
		}
	}
	if p.ShardGroup != "" {
		if err := c.checkAgents(p.ShardGroup, cmp.Or(placement.AtLeast, placement.Replicas)); err != nil {
			return nil, err
		}
	}
	s := c.snapshot()
	required := placement
	required.Leaders = nil
	isPreference := func(k allocator.Constraint) bool { return k.Kind == allocator.Preferred }
	required.Constraints = slices.DeleteFunc(slices.Clone(placement.Constraints), isPreference)
	required.WitnessConstraints = slices.DeleteFunc(slices.Clone(placement.WitnessConstraints), isPreference)
	var violations []string
	for _, shortfall := range allocator.CheckPlacement(s, required) {
		if shortfall.Constraint { // every cluster starts with too few nodes, which is no reason to reject the policy
			violations = append(violations, shortfall.What)
		}
	}
	if len(violations) > 0 {
		return nil, refuse("the nodes of the cluster cannot satisfy the policy: "+strings.Join(violations, "; "),
			"the nodes have "+c.localities()+"; add nodes first, require fewer replicas, or use a preference (~)")
	}
	for _, shortfall := range allocator.CheckPlacement(s, placement) {
		warnings = append(warnings, shortfall.What)
	}
	return warnings, nil
}

// policyWith returns the effective policy if p replaced the stored record of its keyspace.
func (c *cluster) policyWith(p *metapb.PolicyRecord) allocator.Policy {
	return scheduler.Policies(replacePolicy(c.policies, p), c.descriptors()...)
}

// localities lists the localities and attributes of the nodes, with the number of nodes for each.
func (c *cluster) localities() string {
	counts := map[string]int{}
	var order []string
	add := func(what string) {
		counts[what]++
		if counts[what] == 1 {
			order = append(order, what)
		}
	}
	for _, n := range c.nodes {
		if liveness.IsFinal(n.State) {
			continue
		}
		for _, t := range n.Locality {
			add(t.Key + "=" + t.Value)
		}
		for _, a := range n.Attributes {
			add(a)
		}
	}
	if len(order) == 0 {
		return "neither localities nor attributes"
	}
	slices.Sort(order)
	parts := make([]string, len(order))
	for i, what := range order {
		parts[i] = fmt.Sprintf("%s (%s)", what, plural(counts[what], "node", "nodes"))
	}
	return strings.Join(parts, ", ")
}

// CheckTransfer checks that the leadership of a range can be transferred to a node, and returns the range's descriptor.
func (m *Manager) CheckTransfer(ctx context.Context, id base.RangeID, to base.NodeID) (*metapb.RangeDescriptor, error) {
	d, err := m.surveyor.findRange(ctx, id)
	if err != nil {
		return nil, err
	}
	if d == nil {
		return nil, noRange(id)
	}
	r, err := m.ledger.readRecords(ctx)
	if err != nil {
		return nil, err
	}
	node, err := r.node(uint64(to))
	if err != nil {
		return nil, err
	}
	var voters []uint64
	for _, p := range d.Replicas {
		if p.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER {
			voters = append(voters, p.NodeId)
		}
	}
	noun := "range"
	if d.Shard != nil {
		noun = "shard"
	}
	switch {
	case desc.ReplicaOn(d, to).GetKind() == desc.Observer:
		return nil, refuse(fmt.Sprintf("%s cannot lead %s: it is an observer", to, id), "choose a voting copy")
	case !slices.Contains(voters, uint64(to)):
		return nil, refuse(fmt.Sprintf("%s has no voter of %s", to, id),
			fmt.Sprintf("choose one of %s, or move the %s there first (cairn %[2]s move)",
				operation.FormatNodes(voters), noun))
	case whyCannotLead(d, desc.ReplicaOn(d, to)) != "":
		return nil, refuse(fmt.Sprintf("%s cannot lead %s: it %s", to, id, whyCannotLead(d, desc.ReplicaOn(d, to))),
			"choose another copy from cairn shard show "+id.String())
	case node.Draining:
		return nil, refuse(fmt.Sprintf("%s is draining and must not lead ranges", to),
			fmt.Sprintf("run cairn node uncordon %s, or choose another node", to))
	}
	if m.surveyor.leaderships(ctx, []uint64{uint64(to)}, false /* withExamples */)[uint64(to)].NoAnswer != "" {
		return nil, refuse(fmt.Sprintf("%s does not respond", to), "check it with cairn status, or choose another node")
	}
	return d, checkShardTargets(d, r.nodes, uint64(to))
}
