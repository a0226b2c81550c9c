package ranges

import (
	"cmp"
	"math"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
)

// layout divides the nodes between the first copies and the first witnesses of a new keyspace. It only has to be a
// good start: the planner adds the observers, and corrects the rest later.
type layout struct {
	copies                  int // number of voters with data in each range
	copyNodes, witnessNodes []base.NodeID
}

// planLayout returns the layout of a new keyspace, whose effective policy is p. It includes nodes that are down only if
// there are too few others.
//
// If the cluster has too few nodes, a keyspace starts with fewer voters than its policy asks for, as Cairn's own ranges
// do. A shard group is refused instead, unless it has no data.
func planLayout(
	req *clusterpb.CreateKeyspaceRequest, p *metapb.PlacementPolicy, up, down []*metapb.NodeRecord,
) (l layout, err error) {
	l.copies = int(p.Replicas)
	all := slices.Concat(up, down)
	hosts := withAgent(all, req.Name)
	if req.ShardGroup != nil {
		hosts = avoid(hosts, l.copies, func(n *metapb.NodeRecord) bool { return !policy.Admits(p.Constraints, n) })
		hosts = avoid(hosts, l.copies, func(n *metapb.NodeRecord) bool { return isForObservers(p, n) })
	}
	var witnesses []*metapb.NodeRecord
	if p.Witnesses > 0 {
		if witnesses, hosts, err = chooseWitnesses(req.Name, p, all, hosts); err != nil {
			return l, err
		}
	}
	mode := desc.GroupMode(req.ShardGroup)
	mayHaveFewer := mode == desc.ModeNone || mode == desc.ModeDataless && req.Placement.GetReplicas() == 0
	if len(hosts) < l.copies && mayHaveFewer {
		l.copies = len(hosts)
		if l.copies > 2 && l.copies%2 == 0 { // the planner also stops at an odd number
			l.copies--
		}
	}
	voters := l.copies + int(p.Witnesses)
	running := min(len(without(hosts, down)), l.copies) + min(len(without(witnesses, down)), int(p.Witnesses))
	if len(hosts) < l.copies || running <= voters/2 {
		return l, status.Errorf(codes.FailedPrecondition,
			"%d replicas of %s need as many nodes, at least %d of them running; %d nodes are eligible and %d are "+
				"running: start the others (see cairn node ls), or ask for fewer replicas",
			voters, req.Name, voters/2+1, len(hosts)+len(witnesses), running)
	}
	order := func(nodes []*metapb.NodeRecord, need int) []base.NodeID {
		first := placementOrder(without(nodes, down), need)
		return slices.Concat(first, placementOrder(without(nodes, up), need))[:max(len(first), need)]
	}
	l.copyNodes, l.witnessNodes = order(hosts, l.copies), order(witnesses, int(p.Witnesses))
	return l, nil
}

// chooseWitnesses returns the nodes for the witnesses, and the hosts that remain for the copies. It puts a witness in
// the zone of a copy only if the constraints ask for that node, because the loss of the zone would stop the shard. It
// never avoids that by gathering all copies in one zone, whose loss would destroy the data.
func chooseWitnesses(
	group string, p *metapb.PlacementPolicy, all, hosts []*metapb.NodeRecord,
) (witnesses, remaining []*metapb.NodeRecord, err error) {
	err = status.Errorf(codes.FailedPrecondition,
		"replicas=%d and witnesses=%d need %d nodes that satisfy their constraints: "+
			"run cairn start on another machine, which needs no database",
		p.Replicas, p.Witnesses, p.Replicas+p.Witnesses)
	candidates, ranks := rankWitnesses(group, p, all, hosts)
	for _, n := range candidates {
		others := without(hosts, []*metapb.NodeRecord{n})
		zone, neighbors := policy.SharedZone(n, others)
		elsewhere := without(others, neighbors)
		switch {
		case len(witnesses) >= int(p.Witnesses):
			// Further nodes share the work if they are as good, and take no node away from the copies.
			if ranks[n] == ranks[witnesses[0]] && len(elsewhere) == len(hosts) {
				witnesses = append(witnesses, n)
			}
		case len(elsewhere) >= int(p.Replicas) && commonTiers(elsewhere) == commonTiers(hosts):
			witnesses, hosts = append(witnesses, n), elsewhere
		case len(others) < int(p.Replicas):
		case policy.Requests(p.WitnessConstraints, n):
			witnesses, hosts = append(witnesses, n), others
		case len(neighbors) > 0:
			err = status.Errorf(codes.FailedPrecondition,
				"a witness on %s would share %s with a copy on %s, so one failure could stop both: "+
					"start a node in a zone without a copy, or accept the risk with witness_constraints=+%[2]s",
				base.NodeID(n.NodeId), zone, base.NodeID(neighbors[0].NodeId))
		}
	}
	if len(witnesses) < int(p.Witnesses) {
		return nil, nil, err
	}
	return witnesses, hosts, nil
}

// rankWitnesses returns the nodes that may hold a witness, with the best first, and the rank of each. Lower is better.
func rankWitnesses(
	group string, p *metapb.PlacementPolicy, all, hosts []*metapb.NodeRecord,
) (candidates []*metapb.NodeRecord, ranks map[*metapb.NodeRecord]int) {
	ranks = map[*metapb.NodeRecord]int{}
	agents := withAgent(all, group)
	for _, n := range all {
		if !policy.Admits(p.WitnessConstraints, n) {
			continue
		}
		candidates = append(candidates, n)
		_, neighbors := policy.SharedZone(n, without(hosts, []*metapb.NodeRecord{n}))
		for _, drawback := range []bool{ // each outweighs all later ones
			!policy.Requests(p.WitnessConstraints, n),
			n.Cordoned || n.Draining,
			len(neighbors) > 0,
			isForObservers(p, n),
			slices.Contains(agents, n),
			slices.Contains(hosts, n),
		} {
			ranks[n] *= 2
			if drawback {
				ranks[n]++
			}
		}
	}
	slices.SortStableFunc(candidates, func(a, b *metapb.NodeRecord) int { return cmp.Compare(ranks[a], ranks[b]) })
	return candidates, ranks
}

// commonTiers returns the number of leading tiers in which the localities of all nodes agree.
func commonTiers(nodes []*metapb.NodeRecord) int {
	common := math.MaxInt
	for _, n := range nodes {
		common = min(common, policy.SharedTiers(nodes[0], n))
	}
	return common
}

func isForObservers(p *metapb.PlacementPolicy, n *metapb.NodeRecord) bool {
	return p.Observers > 0 && policy.Requests(p.ObserverConstraints, n)
}

// avoid leaves out the unwanted nodes, beginning with the last, as long as the needed number of nodes remains.
func avoid(nodes []*metapb.NodeRecord, need int, unwanted func(*metapb.NodeRecord) bool) []*metapb.NodeRecord {
	nodes = slices.Clone(nodes)
	for i := len(nodes) - 1; i >= 0 && len(nodes) > need; i-- {
		if unwanted(nodes[i]) {
			nodes = slices.Delete(nodes, i, i+1)
		}
	}
	return nodes
}

func without(nodes, excluded []*metapb.NodeRecord) []*metapb.NodeRecord {
	return slices.DeleteFunc(slices.Clone(nodes), func(n *metapb.NodeRecord) bool {
		return slices.Contains(excluded, n)
	})
}
