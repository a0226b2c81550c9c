package console

import (
	"cmp"
	"slices"
	"strconv"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
)

// keyspace holds the facts about a keyspace that are needed to describe its ranges.
type keyspace struct {
	name        string
	constraints []*metapb.Constraint
	stored      *metapb.PolicyRecord // may be nil
}

// addKeyspaces adds the keyspaces, and returns them by id.
func (s *sample) addKeyspaces(r *records) map[uint64]keyspace {
	all := map[uint64]keyspace{}
	add := func(id base.KeyspaceID, name string, group *metapb.ShardGroup) {
		stored := policy.Of(r.policies, id)
		// Leave out the name of the shard group, which would add an implicit constraint for the group's agent.
		placementOnly := &metapb.PolicyRecord{Placement: stored.GetPlacement()}
		p := policy.Keyspace(id, placementOnly, policy.Of(r.policies, 0 /* ks: the whole cluster */)).Placement
		k := keyspace{name: name, constraints: p.Constraints, stored: stored}
		entry, shards := keyspaceEntry{Constraints: formatConstraints(p.Constraints)}, group.GetShards()
		if desc.PartitionedGroup(group) { // its record has only the initial number of shards
			entry.Partition, shards = enumName("SHARD_PARTITION_", group.Partition), uint32(len(r.ranges))
		}
		all[uint64(id)], s.maxGroupShards = k, max(s.maxGroupShards, shards)
		s.view["keyspace/"+name] = entry
	}
	for id := base.KeyspaceRoot; id <= base.KeyspaceDefault; id++ {
		add(id, id.String(), nil /* group */)
	}
	for _, k := range r.keyspaces {
		add(base.KeyspaceID(k.KeyspaceId), k.Name, k.ShardGroup)
	}
	return all
}

// addRanges adds keyspaces and their ranges. A range keeps the usage figures of the previous view, unless refreshUsage
// is set.
func (s *sample) addRanges(r *records, refreshUsage bool) {
	keyspaces := s.addKeyspaces(r)
	var nodes []*metapb.NodeRecord
	for _, n := range s.members.Nodes {
		nodes = append(nodes, n.Record)
	}
	for _, d := range r.ranges {
		k, ok := keyspaces[d.KeyspaceId]
		if !ok {
			continue // its keyspace was dropped
		}
		e := s.describeRange(d, k)
		_, e.SharedZone = policy.MisplacedWitness(d, nodes)
		if s.misplaced(&e) {
			s.toExplain = append(s.toExplain, d.RangeId)
			before, _ := s.previous[key("range", d.RangeId)].(rangeEntry)
			if reason, explained := s.survey.stuck[d.RangeId]; explained {
				e.Stuck = reason
			} else {
				e.Stuck = before.Stuck
			}
		}
		s.view[key("range", d.RangeId)] = e
		if u, ok := s.survey.usage[d.RangeId]; ok {
			name := key("usage", d.RangeId)
			s.view[name] = u
			if !refreshUsage && s.previous[name] != nil {
				s.view[name] = s.previous[name]
			}
		}
	}
}

func (s *sample) describeRange(d *metapb.RangeDescriptor, k keyspace) rangeEntry {
	e := rangeEntry{
		Keyspace: k.name,
		Paused:   d.Shard.GetPaused(),
		Epoch:    d.ShardLeader.GetEpoch(),
		Voters:   make([]uint64, 0, len(d.Replicas)),

		Witnesses: desc.NodesOfKind(d, desc.Witness),
		Observers: desc.NodesOfKind(d, desc.Observer),
		InSync:    desc.InSyncNodes(d),
		MinCopies: d.Shard.GetMinCopies(),
		Upstream:  d.Shard.GetUpstream(),
	}
	for _, r := range d.Replicas {
		if _, votes := desc.Votes(r.Role); votes {
			e.Voters = append(e.Voters, r.NodeId)
		} else if r.Kind != desc.Observer {
			e.Learners = append(e.Learners, r.NodeId)
		}
	}
	if base.KeyspaceID(d.KeyspaceId).Managed() {
		e.Shard = new(desc.ShardNumber(d))
		if desc.Partitioned(d) {
			e.Span = "from " + formatBound(d, d.Start, "the start") + " to " + formatBound(d, d.End, "the end")
			e.Hot = s.survey.hot[d.RangeId]
		}
		e.Leader = d.ShardLeader.GetNodeId()
		// Without a leader of `sys`, the cluster may have lost its majority. Shards then still fail over, but the index
		// cannot record their new leaders.
		if s.members.ToldBy == 0 {
			e.Leader = cmp.Or(s.survey.serving[d.RangeId], e.Leader)
		}
	} else {
		e.Leader = cmp.Or(uint64(s.leaderOf(base.RangeID(d.RangeId))), s.survey.leaders[d.RangeId])
		if len(d.Start) > 0 {
			e.Start = strconv.Quote(string(d.Start[:min(len(d.Start), maxKeyBytes)]))
		}
	}
	constraints := k.constraints
	if own := desc.OwnPlacement(k.stored, d).GetConstraints(); len(own) > 0 {
		e.Constraints, constraints = formatConstraints(own), own
	}
	copies := e.Voters
	if len(e.Witnesses) > 0 { // they have separate constraints
		copies = slices.DeleteFunc(slices.Clone(copies), func(n uint64) bool { return slices.Contains(e.Witnesses, n) })
	}
	if i := slices.IndexFunc(constraints, func(c *metapb.Constraint) bool { return s.violates(copies, c) }); i >= 0 {
		e.Violates = formatConstraints(constraints[i : i+1])
	}
	return e
}

// formatBound formats a bound of a shard's span. It returns open if the bound is empty.
func formatBound(d *metapb.RangeDescriptor, bound []byte, open string) string {
	return desc.FormatPoint(d, bound[:min(len(bound), maxKeyBytes)], open)
}

// misplaced reports whether a range has to move, but no move is under way.
func (s *sample) misplaced(e *rangeEntry) bool {
	return len(e.Learners) == 0 && (e.Violates != "" || slices.ContainsFunc(e.Voters, func(id uint64) bool {
		n, member := s.nodes[id]
		return !member || n.State == "leaving" || n.State == "failed" || n.Draining && id == e.Leader
	}))
}

// violates reports whether too few of the voters are on nodes that a constraint permits.
func (s *sample) violates(voters []uint64, c *metapb.Constraint) bool {
	if c.Kind == metapb.ConstraintKind_CONSTRAINT_KIND_PREFERRED {
		return false
	}
	permitted := 0
	for _, id := range voters {
		n := s.nodes[id]
		matches := c.Key == "" && slices.Contains(n.Attributes, c.Value) ||
			slices.Contains(n.Locality, c.Key+"="+c.Value)
		if matches == (c.Kind == metapb.ConstraintKind_CONSTRAINT_KIND_REQUIRED) {
			permitted++
		}
	}
	return permitted < min(cmp.Or(int(c.Replicas), len(voters)), len(voters))
}

func formatConstraints(cs []*metapb.Constraint) string {
	return allocator.FormatConstraints(policy.Constraints(cs))
}
