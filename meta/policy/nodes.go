package policy

import (
	"slices"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/scheduler"
)

// Admits reports whether a node passes the hard constraints that apply to every replica. It ignores preferences, and
// constraints on a number of replicas.
func Admits(constraints []*metapb.Constraint, n *metapb.NodeRecord) bool {
	return !slices.ContainsFunc(constraints, func(c *metapb.Constraint) bool {
		if c.Kind == metapb.ConstraintKind_CONSTRAINT_KIND_PREFERRED || c.Replicas > 0 {
			return false
		}
		return namesNode(c, n) == (c.Kind == metapb.ConstraintKind_CONSTRAINT_KIND_FORBIDDEN)
	})
}

// Requests reports whether a node is admitted, and one of the constraints asks for nodes like it.
func Requests(constraints []*metapb.Constraint, n *metapb.NodeRecord) bool {
	return Admits(constraints, n) && slices.ContainsFunc(constraints, func(c *metapb.Constraint) bool {
		return namesNode(c, n) || c.Kind == metapb.ConstraintKind_CONSTRAINT_KIND_FORBIDDEN
	})
}

// SharedZone returns the copies that would fail together with a witness, and their zone, such as "zone=a". The zone
// is the outermost tier in which the nodes differ, or the tier named zone if that comes first. The result leaves out
// the copies whose zone is unknown.
func SharedZone(witness *metapb.NodeRecord, copies []*metapb.NodeRecord) (zone string, with []*metapb.NodeRecord) {
	own := scheduler.Locality(witness)
	localities := [][]allocator.Tier{own}
	for _, n := range copies {
		localities = append(localities, scheduler.Locality(n))
	}
	domains := allocator.NewDomains(localities)
	here := domains.Locate(own)
	for tier, key := range domains.Tiers() {
		i := slices.IndexFunc(own, func(t allocator.Tier) bool { return t.Key == key })
		with = slices.DeleteFunc(slices.Clone(copies), func(n *metapb.NodeRecord) bool {
			there := domains.Locate(scheduler.Locality(n))
			return here.Separate(tier, &there)
		})
		if i >= 0 && (len(with) < len(copies) || key == "zone") {
			return key + "=" + own[i].Value, slices.DeleteFunc(with, func(n *metapb.NodeRecord) bool {
				return !slices.Contains(scheduler.Locality(n), own[i])
			})
		}
	}
	return "", nil
}

// MisplacedWitness returns the node of a voting witness that shares its zone with a voting copy of the shard, and that
// zone. It returns 0 if there is none.
func MisplacedWitness(d *metapb.RangeDescriptor, nodes []*metapb.NodeRecord) (witness uint64, zone string) {
	voters := func(kind metapb.ReplicaKind) (out []*metapb.NodeRecord) {
		for _, r := range d.GetReplicas() {
			if stays, _ := desc.Votes(r.Role); !stays || r.Kind != kind {
				continue
			}
			if i := slices.IndexFunc(nodes, func(n *metapb.NodeRecord) bool { return n.NodeId == r.NodeId }); i >= 0 {
				out = append(out, nodes[i])
			}
		}
		return out
	}
	for _, n := range voters(desc.Witness) {
		if zone, with := SharedZone(n, voters(desc.Copy)); len(with) > 0 {
			return n.NodeId, zone
		}
	}
	return 0, ""
}

// namesNode reports whether a node has the locality tier or the attribute of a constraint.
func namesNode(c *metapb.Constraint, n *metapb.NodeRecord) bool {
	if c.Key == "" {
		return slices.Contains(n.Attributes, c.Value)
	}
	return slices.ContainsFunc(n.Locality, func(t *metapb.LocalityTier) bool {
		return t.Key == c.Key && t.Value == c.Value
	})
}
