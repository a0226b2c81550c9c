package ranges

import (
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/scheduler"
)

// layout holds the nodes of the first replicas of a new keyspace. The planner adds the observers later.
type layout struct {
	copies int             // number of voters with data in each range
	sets   [][]base.NodeID // see allocator.FirstSets
}

// layoutFacts is what planLayout knows about the cluster.
type layoutFacts struct {
	up, down []*metapb.NodeRecord // see KeyspacesConfig.Nodes
	health   []*metapb.NodeHealth
	policies []*metapb.PolicyRecord
}

// planLayout asks the allocator for the layout of a new keyspace, and returns an error if the result is not usable.
//
// If the cluster has too few nodes, a keyspace starts with fewer voters than its policy asks for, as Cairn's own ranges
// do. A shard group is refused instead, unless it has no data.
func planLayout(req *clusterpb.CreateKeyspaceRequest, facts layoutFacts) (layout, error) {
	id, full := newKeyspacePolicy(req, facts.policies)
	p, all := full.Keyspaces[id], slices.Concat(facts.up, facts.down)
	hosts := withAgent(all, req.Name)
	if len(hosts) == 0 || req.ShardGroup == nil { // the agents of a group may start later
		hosts = all
		p.Constraints = slices.DeleteFunc(slices.Clone(p.Constraints), func(k allocator.Constraint) bool {
			return k.Strict
		})
	}
	mode := desc.GroupMode(req.ShardGroup)
	mayHaveFewer := mode == desc.ModeNone || mode == desc.ModeDataless && req.Placement.GetReplicas() == 0
	if len(hosts) < p.Replicas && len(hosts) > 0 && mayHaveFewer {
		p.Replicas = len(hosts)
		if p.Replicas > 2 && p.Replicas%2 == 0 { // the planner also stops at an odd number
			p.Replicas--
		}
	}
	full.Keyspaces[id] = p
	l := layout{copies: p.Replicas, sets: allocator.FirstSets(facts.snapshot(full), id, rangesOf(req.ShardGroup))}
	if p.Witnesses > 0 {
		if err := l.checkWitnesses(p, req.Placement.GetWitnessConstraints(), all); err != nil {
			return l, err
		}
	}
	voters := p.Replicas + p.Witnesses
	eligible, running := len(hosts), len(hosts)-countIn(facts.down, idsOf(hosts))
	for _, set := range l.sets {
		eligible, running = max(eligible, voters), voters-countIn(facts.down, set)
		if running <= voters/2 {
			break
		}
	}
	if len(l.sets) == 0 || running <= voters/2 {
		return l, status.Errorf(codes.FailedPrecondition,
			"%d replicas of %s need as many nodes, at least %d of them running; %d nodes are eligible and %d are "+
				"running: start the others (see cairn node ls), or ask for fewer replicas",
			voters, req.Name, voters/2+1, eligible, running)
	}
	return l, nil
}

// newKeyspacePolicy returns the planner's policy once the keyspace exists, and a provisional ID for the keyspace.
func newKeyspacePolicy(
	req *clusterpb.CreateKeyspaceRequest, stored []*metapb.PolicyRecord,
) (base.KeyspaceID, allocator.Policy) {
	id, own := base.KeyspaceID(base.FirstFreeID), &metapb.PolicyRecord{Placement: req.Placement}
	for _, p := range stored {
		id = max(id, base.KeyspaceID(base.KeyspaceID(p.KeyspaceId).Number()+1))
	}
	if req.ShardGroup != nil {
		id, own.ShardGroup, own.Dataless = id.AsManaged(), req.Name, req.ShardGroup.Dataless
	}
	own.KeyspaceId = uint64(id)
	return id, scheduler.Policies(append(slices.Clip(stored), own))
}

// hasStorageFault reports whether the storage of a group has a fault on a running node.
func (f layoutFacts) hasStorageFault(group string) bool {
	return slices.ContainsFunc(f.health, func(h *metapb.NodeHealth) bool {
		isUp := slices.Contains(idsOf(f.up), base.NodeID(h.NodeId))
		return isUp && scheduler.StorageFaults(h.GetLoad())[group].Effect >= allocator.Unfit
	})
}

// snapshot returns the nodes as the planner sees them, with the preferred ones first.
func (f layoutFacts) snapshot(p allocator.Policy) *allocator.Snapshot {
	all := slices.Concat(f.up, f.down)
	byID := map[base.NodeID]allocator.Node{}
	for _, n := range scheduler.PlannerNodes(all, f.health, nil /* ops */) {
		byID[n.ID] = n
	}
	s := allocator.NewSnapshot()
	s.SetPolicy(p)
	for i, id := range idsOf(all) {
		n := byID[id]
		n.State = allocator.Active
		if i >= len(f.up) { // the record may not say so yet
			n.State = allocator.Suspect
		}
		s.SetNode(n)
	}
	return s
}

// checkWitnesses returns an error if a witness has no node, or is in the zone of a copy, whose loss would then stop the
// shard. The witness may be there if its constraints ask for that node.
func (l layout) checkWitnesses(
	p allocator.Placement, constraints []*metapb.Constraint, nodes []*metapb.NodeRecord,
) error {
	tooFew := status.Errorf(codes.FailedPrecondition,
		"replicas=%d and witnesses=%d need %d nodes that satisfy their constraints: "+
			"run cairn start on another machine, which needs no database",
		p.Replicas, p.Witnesses, p.Replicas+p.Witnesses)
	if len(l.sets) == 0 {
		return tooFew
	}
	byID := map[base.NodeID]*metapb.NodeRecord{}
	for _, n := range nodes {
		byID[base.NodeID(n.NodeId)] = n
	}
	for _, set := range l.sets {
		var copies []*metapb.NodeRecord
		for _, id := range set[:l.copies] {
			copies = append(copies, byID[id])
		}
		for _, id := range set[l.copies:] {
			switch zone, neighbors := policy.SharedZone(byID[id], copies); {
			case !policy.Admits(constraints, byID[id]):
				return tooFew
			case len(neighbors) > 0 && !policy.Requests(constraints, byID[id]):
				return status.Errorf(codes.FailedPrecondition,
					"a witness on %s would share %s with a copy on %s, so one failure could stop both: "+
						"start a node in a zone without a copy, or accept the risk with witness_constraints=+%[2]s",
					id, zone, base.NodeID(neighbors[0].NodeId))
			}
		}
	}
	return nil
}

func idsOf(nodes []*metapb.NodeRecord) (ids []base.NodeID) {
	for _, n := range nodes {
		ids = append(ids, base.NodeID(n.NodeId))
	}
	return ids
}

// countIn returns how many of the nodes have one of the IDs.
func countIn(nodes []*metapb.NodeRecord, ids []base.NodeID) (count int) {
	for _, n := range nodes {
		if slices.Contains(ids, base.NodeID(n.NodeId)) {
			count++
		}
	}
	return count
}
