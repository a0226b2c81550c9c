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

// addRanges adds keyspaces and their ranges. The usage of ranges is renewed if measure is set.
func (s *sample) addRanges(r *records, measure bool) {
	placements := map[uint64]*metapb.PlacementPolicy{}
	ofShards := map[uint64][]*metapb.Constraint{} // by range
	add := func(id uint64, name string, shards uint32) {
		ks := base.KeyspaceID(id)
		p := policy.Keyspace(ks, policy.Of(r.policies, ks), policy.Of(r.policies, 0)).Placement
		for _, own := range policy.Of(r.policies, ks).GetShards() {
			ofShards[own.RangeId] = own.Placement.GetConstraints()
		}
		placements[id], s.mostShards = p, max(s.mostShards, shards)
		s.view[key("keyspace", id)] = keyspaceEntry{Name: name, Shards: shards, Replicas: p.Replicas, Constraints: formatConstraints(p.Constraints)}
	}
	for ks := base.KeyspaceRoot; ks <= base.KeyspaceDefault; ks++ {
		add(uint64(ks), ks.String(), 0)
	}
	for _, k := range r.keyspaces {
		add(k.KeyspaceId, k.Name, k.ShardGroup.GetShards())
	}
	for _, d := range r.ranges {
		p := placements[d.KeyspaceId]
		if p == nil {
			continue // its keyspace was dropped
		}
		e, constraints := s.describeRange(d), p.Constraints
		if own := ofShards[d.RangeId]; len(own) > 0 {
			e.Constraints, constraints = formatConstraints(own), own
		}
		if i := slices.IndexFunc(constraints, func(c *metapb.Constraint) bool { return s.violates(e.Voters, c) }); i >= 0 {
			e.Violates = formatConstraints(constraints[i : i+1])
		}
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
			if s.view[name] = u; !measure && s.previous[name] != nil {
				s.view[name] = s.previous[name]
			}
		}
	}
}

func (s *sample) describeRange(d *metapb.RangeDescriptor) rangeEntry {
	e := rangeEntry{Keyspace: d.KeyspaceId, Paused: d.Shard.GetPaused(), Epoch: d.ShardLeader.GetEpoch(), Voters: make([]uint64, 0, len(d.Replicas))}
	for _, r := range d.Replicas {
		if _, votes := desc.Votes(r.Role); votes {
			e.Voters = append(e.Voters, r.NodeId)
		} else {
			e.Learners = append(e.Learners, r.NodeId)
		}
	}
	if base.KeyspaceID(d.KeyspaceId).Managed() {
		e.Shard = new(desc.ShardNumber(d))
		e.Leader = d.ShardLeader.GetNodeId()
	} else {
		e.Leader = cmp.Or(uint64(s.leaderOf(base.RangeID(d.RangeId))), s.survey.leaders[d.RangeId])
		if len(d.Start) > 0 {
			e.Start = strconv.Quote(string(d.Start[:min(len(d.Start), 64)]))
		}
	}
	return e
}

// misplaced reports whether a range has to move, and does not.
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
		matches := c.Key == "" && slices.Contains(n.Attributes, c.Value) || slices.Contains(n.Locality, c.Key+"="+c.Value)
		if matches == (c.Kind == metapb.ConstraintKind_CONSTRAINT_KIND_REQUIRED) {
			permitted++
		}
	}
	return permitted < min(cmp.Or(int(c.Replicas), len(voters)), len(voters))
}

func formatConstraints(cs []*metapb.Constraint) string {
	return allocator.FormatConstraints(policy.Constraints(cs))
}
