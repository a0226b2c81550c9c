package console

import (
	"cmp"
	"fmt"
	"strconv"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/shards/drill"
)

// judge returns the verdict on a range.
type judge func(base.RangeID) allocator.Verdict

// addKeyspaces adds the keyspaces, and returns their names by id.
func (s *sample) addKeyspaces(r *diagnosis.Records) map[uint64]string {
	all := map[uint64]string{}
	add := func(id base.KeyspaceID, name string, group *metapb.ShardGroup) {
		constraints := policy.Of(r.Policies, id).GetPlacement().GetConstraints()
		if len(constraints) == 0 {
			constraints = policy.Of(r.Policies, 0 /* ks: the whole cluster */).GetPlacement().GetConstraints()
		}
		entry := keyspaceEntry{Constraints: formatConstraints(constraints)}
		shards := group.GetShards()
		if desc.PartitionedGroup(group) { // its record has only the initial number of shards
			entry.Partition, shards = enumName("SHARD_PARTITION_", group.Partition), uint32(len(r.Ranges))
		}
		before, _ := s.previous["keyspace/"+name].(keyspaceEntry)
		entry.Database = cmp.Or(s.survey.databases[name], before.Database) // it stays one while no agent answers
		all[uint64(id)] = name
		s.maxGroupShards = max(s.maxGroupShards, shards)
		s.view["keyspace/"+name] = entry
	}
	for id := base.KeyspaceRoot; id <= base.KeyspaceDefault; id++ {
		add(id, id.String(), nil /* group */)
	}
	for _, k := range r.Keyspaces {
		add(base.KeyspaceID(k.KeyspaceId), k.Name, k.ShardGroup)
	}
	return all
}

func (s *sample) addDrills(r *diagnosis.Records) {
	for _, d := range r.LastDrills() {
		if d.Result.Outcome == drill.Unverified { // it has neither passed nor failed
			continue
		}
		s.view[fmt.Sprintf("drill/%s/%d/%s", d.Group, d.Shard, drill.PartName(d.Result.Part))] = drillEntry{
			Passed:  d.Result.Outcome == drill.Passed,
			Ended:   d.Result.UnixMicros / 1000,
			Seconds: float64(d.Result.DurationMicros) / 1e6,
			Detail:  d.Result.Detail,
		}
	}
}

// addRanges adds keyspaces and their ranges. A range keeps the usage figures of the previous view, unless refreshUsage
// is set.
func (s *sample) addRanges(r *diagnosis.Records, judge judge, refreshUsage bool) {
	keyspaces := s.addKeyspaces(r)
	s.addDrills(r)
	var nodes []*metapb.NodeRecord
	for _, n := range s.members.Nodes {
		nodes = append(nodes, n.Record)
	}
	for _, d := range r.Ranges {
		e := s.describeRange(d, keyspaces[d.KeyspaceId])
		group := policy.Of(r.Policies, base.KeyspaceID(d.KeyspaceId))
		if own := desc.OwnPlacement(group, d).GetConstraints(); len(own) > 0 {
			e.Constraints = formatConstraints(own)
		}
		verdict := judge(base.RangeID(d.RangeId))
		e.Violates = verdict.Violated
		_, e.SharedZone = policy.MisplacedWitness(d, nodes)
		e.Stuck = s.survey.stuck[d.RangeId]
		if s.survey.nodes == nil && verdict.Motive != allocator.NoMotive { // only a survey knows whether it is stuck
			before, _ := s.previous[key("range", d.RangeId)].(rangeEntry)
			e.Stuck = before.Stuck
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

func (s *sample) describeRange(d *metapb.RangeDescriptor, keyspace string) rangeEntry {
	e := rangeEntry{
		Keyspace: keyspace,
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
		before, _ := s.previous[key("range", d.RangeId)].(rangeEntry)
		e.Owns = cmp.Or(s.survey.owns[d.RangeId], before.Owns)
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
	return e
}

// formatBound formats a bound of a shard's span. It returns open if the bound is empty.
func formatBound(d *metapb.RangeDescriptor, bound []byte, open string) string {
	return desc.FormatPoint(d, bound[:min(len(bound), maxKeyBytes)], open)
}

func formatConstraints(cs []*metapb.Constraint) string {
	return allocator.FormatConstraints(policy.Constraints(cs))
}
