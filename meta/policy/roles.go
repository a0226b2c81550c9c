package policy

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/backup"
)

// This file has the keys that give the replicas of a shard group different roles.

// groupKey returns the name of the first key of a placement that is set and applies only to shard groups, or "".
func groupKey(p *metapb.PlacementPolicy) string {
	return firstSetKey(p, roleKeys(), backupKeys(), partitionKeys(), []Key{maxLossKey()})
}

func firstSetKey(p *metapb.PlacementPolicy, keys ...[]Key) string {
	for _, k := range slices.Concat(keys...) {
		if k.Get(&metapb.PolicyRecord{Placement: p}) != unset {
			return k.Name
		}
	}
	return ""
}

// NeverLeads reports whether the key never_lead keeps the copies on a node from leading.
func NeverLeads(p *metapb.PlacementPolicy, n *metapb.NodeRecord) bool {
	return n != nil && slices.ContainsFunc(p.GetNeverLead(), func(c *metapb.Constraint) bool {
		return namesNode(c, n) != (c.Kind == metapb.ConstraintKind_CONSTRAINT_KIND_FORBIDDEN)
	})
}

// CheckGroup returns a *base.Refused if a placement has a key that a group with these settings would not obey.
func CheckGroup(p *metapb.PlacementPolicy, g *metapb.ShardGroup) error {
	mode := desc.GroupMode(g)
	hasInSyncSet := p.GetWitnesses() > 0 || mode == desc.ModeInSync
	if key := firstSetKey(p, splitKeys()); key != "" && g != nil && !desc.PartitionedGroup(g) {
		return malformed(key+" applies only to a group whose shards can split",
			"create a group with --partition key or --partition hash")
	}
	switch key := firstSetKey(p, roleKeys(), backupKeys()); {
	case g != nil && mode != desc.ModeAsync && p.GetMaxLossMillis() != 0:
		return malformed("max_loss applies only to a group with --replication async",
			"leave it out, or reset it with max_loss=default")
	case mode == desc.ModeSelfElecting && p != nil && p.FailoverAfterMillis != nil:
		return malformed("failover_after does not apply to a database that elects its own leaders",
			"configure that in the database, and reset the key with failover_after=default")
	case mode == desc.ModeDataless && p.GetSplitBytes() != 0 && p.GetSplitBytes() != noLimit:
		return malformed("split_size does not apply to a group without data",
			"use split_load, and reset the key with split_size=default")
	case key == "":
	case mode == desc.ModeSelfElecting && len(p.NeverLead) > 0:
		return malformed("never_lead does not apply to a database that elects its own leaders",
			"state a preference with the key leaders")
	case mode == desc.ModeSelfElecting && (p.Witnesses+p.MinCopies > 0 || len(p.WitnessConstraints) > 0):
		return malformed(key+" does not apply to a database that elects its own leaders",
			"leave it out, because all voters of such a database have data")
	case mode == desc.ModeDataless && backup.IsScheduled(p):
		return malformed(key+" does not apply: a group without data has no backups", "leave the schedule out")
	case mode == desc.ModeDataless && key != "never_lead":
		return malformed(key+" does not apply to a group without data", "leave it out")
	case mode == desc.ModeAsync && p.Witnesses > 0:
		return malformed("an asynchronous group cannot have witnesses, because no follower is known to have all writes",
			"use three copies, or a group without --replication async")
	case mode == desc.ModeAsync && len(p.WitnessConstraints) > 0:
		return malformed("witness_constraints does not apply, because an asynchronous group cannot have witnesses",
			"reset it with witness_constraints=default")
	case p.MinCopies > 0 && !hasInSyncSet:
		return malformed("min_copies applies only to a group with witnesses or --replication in-sync",
			"leave it out, or reset it with min_copies=default")
	}
	return nil
}

func roleKeys() []Key {
	keys := []Key{
		numberKey("witnesses", "the number of voters without data, in addition to replicas",
			0, maxWitnesses, perKeyspace,
			func(p *metapb.PolicyRecord) *uint32 { return &ensurePlacement(p).Witnesses },
		).withDetails("A witness needs no database, and never leads. Set replicas=2 witnesses=1 to convert a group " +
			"of three copies while it serves, and replicas=3 witnesses=0 to convert it back."),
		constraintsKey("witness_constraints", "which nodes must, must not, or should hold witnesses",
			func(p *metapb.PolicyRecord) *[]*metapb.Constraint { return &ensurePlacement(p).WitnessConstraints },
		).withDetails("By default, a witness is placed as far from the copies as possible, and preferably on a node " +
			"without the database. The key constraints does not apply to witnesses."),
		numberKey("min_copies", "how many copies must have a write, even if others are down (default: 1)",
			1, base.MaxVoters, perKeyspace,
			func(p *metapb.PolicyRecord) *uint32 { return &ensurePlacement(p).MinCopies },
		).withDetails("With the value 2, a group with witnesses stops writes instead of continuing on a single copy."),
		numberKey("observers", "the number of copies that never vote, acknowledge or lead",
			0, allocator.MaxObservers, perKeyspace,
			func(p *metapb.PolicyRecord) *uint32 { return &ensurePlacement(p).Observers },
		).withDetails("Nothing waits for an observer, so it can serve reports or run at a distant site."),
		constraintsKey("observer_constraints", "which nodes must, must not, or should hold observers",
			func(p *metapb.PolicyRecord) *[]*metapb.Constraint { return &ensurePlacement(p).ObserverConstraints },
		).withDetails("The key constraints does not apply to observers. If you require a locality, such as " +
			"+region=us, Cairn keeps voters out of it where possible, and places observers of the keyspaces " +
			"there, so that the cluster can be recovered from that site."),
		constraintsKey("never_lead", "the nodes whose copies vote, but do not lead",
			func(p *metapb.PolicyRecord) *[]*metapb.Constraint { return &ensurePlacement(p).NeverLead },
		).withDetails("A node is excluded if it satisfies any entry: +reports excludes the nodes with that " +
			"attribute, and -region=eu those outside that region."),
	}
	for i := range keys {
		keys[i].GroupOnly = true
	}
	return keys
}

// checkRoles validates the keys of roleKeys against each other, and against the number of replicas.
func checkRoles(record *metapb.PolicyRecord) error {
	p := record.GetPlacement()
	isVague := func(c *metapb.Constraint) bool {
		return c.Replicas > 0 || c.Kind == metapb.ConstraintKind_CONSTRAINT_KIND_PREFERRED
	}
	switch key := groupKey(p); {
	case key == "":
	case record.ShardGroup == "":
		return malformed(key+" applies only to shard groups", "name a group with --keyspace")
	case p.Replicas == 0 && p.Witnesses+p.MinCopies > 0: // a change of the cluster's number would bypass these checks
		return malformed(key+" needs the group's own number of copies", "set replicas too, such as replicas=2")
	case p.Witnesses > 0 && p.Witnesses >= p.Replicas:
		return malformed(fmt.Sprintf("replicas=%d witnesses=%d: a witness has no data and cannot take over, "+
			"so a shard needs more copies than witnesses", p.Replicas, p.Witnesses),
			"use two or four copies with one witness")
	case p.Replicas+p.Witnesses > base.MaxVoters:
		return malformed(fmt.Sprintf("replicas=%d witnesses=%d: a shard has at most %d voters",
			p.Replicas, p.Witnesses, base.MaxVoters), "use observers for further copies")
	case p.MinCopies > p.Replicas:
		return malformed(fmt.Sprintf("min_copies=%d is above replicas=%d, so no write could succeed",
			p.MinCopies, p.Replicas), "lower min_copies: witnesses and observers do not count")
	case slices.ContainsFunc(p.NeverLead, isVague):
		return malformed("never_lead takes no preference (~) and no count", "use the key leaders for preferences")
	}
	return nil
}
