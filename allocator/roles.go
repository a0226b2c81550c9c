package allocator

import (
	"math"
	"slices"
)

// Kinds of replicas
//
// Copies and witnesses are both voters. The goals treat them alike, except that each kind has its own constraints, and
// that a voter is replaced by one of the same kind. Only goal_kinds.go changes the number of each kind. Observers are
// invisible to all goals but GoalObserver, so that their lag or absence delays nothing.

// domainsToSurvive is the number of zones or regions that voters need in order to survive the loss of any one of them.
const domainsToSurvive = 3

// bytesAs returns the size of one replica of the range.
func (e *entry) bytesAs(k Kind) int64 {
	if k == Witness {
		return 0
	}
	return e.bytes
}

// bytesOn returns the size of the voter on a node.
func (v *view) bytesOn(n slot) int64 { return v.entry.bytesAs(v.voters.kindOf(n)) }

// replicaOn returns the replica on a node, or the zero value.
func (v *view) replicaOn(n slot) replicaRef {
	if r := v.entry.replicaOn(n); r != nil {
		return *r
	}
	return replicaRef{}
}

func (v *view) hasInSyncSet() bool { return v.entry.minCopies > 0 }

// wanted returns how many voters of a kind the range should have. A witness cannot stand in for a copy while writes
// need a majority. So a shard keeps all its copies until its leader has switched it to an in-sync set.
func (v *view) wanted(k Kind) int {
	converting := v.rules.Witnesses > 0 && !v.hasInSyncSet()
	switch {
	case k == Witness && converting:
		return 0
	case k == Witness:
		return v.rules.Witnesses
	case converting:
		return max(v.rules.copies, v.voters.size)
	}
	return v.rules.copies - v.forgone
}

func (v *view) wantedVoters() int { return v.wanted(Copy) + v.wanted(Witness) }

// missing returns how many voters of a kind the range lacks. It is negative if there are too many.
func (v *view) missing(k Kind) int { return v.wanted(k) - v.voters.ofKind(k).size }

// isSurplus reports whether a voter needs no replacement.
func (v *view) isSurplus(n slot) bool {
	return v.voters.size > v.wantedVoters() && v.missing(v.voters.kindOf(n)) < 0
}

// mayShrink reports whether the range can do without any one of its voters, if no node can take that replica.
func (v *view) mayShrink() bool { return v.voters.size > v.rules.minVoters() && !v.involvesWitnesses() }

// copiesInSync returns the voters that are alive and have every acknowledged write of a shard with an in-sync set.
func (s *Snapshot) copiesInSync(v *view) (copies set) {
	for _, r := range v.entry.replicas[:v.entry.numReplicas] {
		if r.kind == Copy && r.role != Learner && r.sync == SyncComplete && s.nodes[r.node].alive() {
			copies.add(r.node)
		}
	}
	return copies
}

// lacksCopyInSync reports whether a shard is unavailable because all the copies that may lead it are down.
func (s *Snapshot) lacksCopyInSync(v *view) bool {
	return v.hasInSyncSet() && s.copiesInSync(v).size == 0
}

// mayGiveUp reports whether the data on a node may be deleted without a new copy. A copy that is in sync stays until
// all other copies are in sync too.
func (s *Snapshot) mayGiveUp(v *view, n slot) bool {
	if !v.hasInSyncSet() {
		return true
	}
	inSync := s.copiesInSync(v)
	return !v.isNeededForMinCopies(n) && (!inSync.has(n) || inSync.size == v.voters.ofKind(Copy).size)
}

// isNeededForMinCopies reports whether writes would wait for too few copies without the replica on a node.
func (v *view) isNeededForMinCopies(n slot) bool {
	var counted set
	for _, r := range v.entry.replicas[:v.entry.numReplicas] {
		if r.kind == Copy && r.sync != SyncOut {
			counted.add(r.node)
		}
	}
	return counted.has(n) && counted.size <= int(v.entry.minCopies)
}

// neverLeads reports whether the policy keeps the range's copy on a node from leading. The descriptor follows the
// policy with a delay, so both count.
func (s *Snapshot) neverLeads(v *view, n slot) bool {
	return v.rules.classes[s.nodes[n].class].neverLeads || v.replicaOn(n).neverLeads
}

// canLead reports whether the kind and the state of the replica on a node let it lead. For a node without a replica,
// the answer applies to a new copy.
func (s *Snapshot) canLead(v *view, n slot) bool {
	r := v.replicaOn(n)
	return r.kind == Copy && (r.sync == SyncComplete || r.role == Learner) && !s.neverLeads(v, n)
}

// roleCost adds the costs that only placements with roles have.
func (s *Snapshot) roleCost(r *rules, voters []seat, total *cost) {
	var copyBuf, witnessBuf [16]seat
	leaders, copies, witnesses := 0, copyBuf[:0], witnessBuf[:0]
	for _, a := range voters {
		traits := &r.classes[a.class]
		if r.reservesObserverNodes && traits.forObservers {
			total.onObserverNodes++
		}
		if a.kind == Copy {
			copies = append(copies, a)
			if !traits.neverLeads {
				leaders++
			}
			continue
		}
		if traits.admits[Copy] {
			total.drawbacks++
		}
		witnesses = append(witnesses, a)
	}
	if len(witnesses) > 0 {
		total.sharedByCopies = s.sharedByCopies(copies)
		total.witnessProximity = total.proximity - s.proximity(copies...) - s.proximity(witnesses...)
	}
	switch {
	case len(r.NeverLead) == 0:
	case leaders == 0:
		total.violations++
	case leaders == 1: // no failover is possible
		total.drawbacks++
	}
}

// sharedByCopies returns the proximity of the localities that contain all copies. The loss of such a locality destroys
// the data, which is worse than losing the quorum with a witness and a copy.
func (s *Snapshot) sharedByCopies(copies []seat) int64 {
	shared := int64(math.MaxInt64)
	for i, a := range copies {
		for _, b := range copies[:i+1] {
			shared = min(shared, s.proximity(a, b))
		}
	}
	return shared
}

// zoneSharedByWitness returns a locality whose loss would take a witness together with a copy, or "". It looks at the
// outermost tier in which the voters differ, or at Policy.FailedTier if that comes first.
func (s *Snapshot) zoneSharedByWitness(voters []seat) string {
	for _, w := range voters {
		if w.kind != Witness {
			continue
		}
		c := &s.classes[w.class]
		for tier, prefix := range c.prefixes {
			if prefix == unnamed {
				continue
			}
			inside := slices.DeleteFunc(slices.Clone(voters), func(x seat) bool {
				return c.location.Separate(tier, &s.classes[x.class].location)
			})
			isZone := len(inside) < len(voters) || s.tiers[tier] == s.policy.FailedTier
			isCopyHere := func(x seat) bool { return x.kind == Copy && s.classes[x.class].prefixes[tier] == prefix }
			if isZone && slices.ContainsFunc(inside, isCopyHere) {
				return s.names[prefix]
			}
		}
	}
	return ""
}

// isForObservers reports whether a placement singles out the nodes of a class for its observers. A constraint that the
// copies have too does not single out any node.
func (p *Placement) isForObservers(c *class) (singledOut bool) {
	for _, k := range p.ObserverConstraints {
		switch {
		case k.Kind == Preferred || slices.Contains(p.Constraints, k):
		case c.satisfies(k):
			singledOut = true
		case k.Replicas == 0:
			return false
		}
	}
	return singledOut
}

// reserveObserverNodes decides for each placement whether its voters avoid the nodes that are meant for its observers.
// Diversity would otherwise pull voters to a distant site, where they slow writes and take the observers' places.
func (s *Snapshot) reserveObserverNodes() {
	for i := range s.rules {
		r := &s.rules[i]
		if r.Observers == 0 {
			continue
		}
		nodes, asResilient := s.nodesForVoters(r)
		reserves, copies := asResilient && nodes >= r.fewestCopies(), r.Replicas
		if reserves && nodes < copies {
			copies = max(r.fewestCopies(), nodes-1+nodes%2) // the largest odd number, as in targetVoters
		}
		if reserves != r.reservesObserverNodes || copies != r.copies {
			r.reservesObserverNodes, r.copies = reserves, copies
			clear(s.spreadCache)
			s.recheck.next, s.recheck.end = 0, row(len(s.entries))
		}
	}
}

// nodesForVoters returns how many nodes can hold a copy, apart from those for observers. asResilient is false if the
// voters need the observers' nodes in order to survive the loss of a zone or a region. Nodes that are down count, so
// that an outage does not change the answer.
func (s *Snapshot) nodesForVoters(r *rules) (nodes int, asResilient bool) {
	var all, remaining [maxTiers][]int32
	note := func(domains *[maxTiers][]int32, n *node) {
		for tier, prefix := range n.prefixes {
			if prefix != unnamed && len(domains[tier]) < domainsToSurvive && !slices.Contains(domains[tier], prefix) {
				domains[tier] = append(domains[tier], prefix)
			}
		}
	}
	for i := range s.nodes {
		n := &s.nodes[i]
		traits := &r.classes[n.class]
		mayVote := traits.admits[Copy] || r.Witnesses > 0 && traits.admits[Witness]
		if !n.isStaying() || !mayVote {
			continue
		}
		note(&all, n)
		if traits.forObservers {
			continue
		}
		note(&remaining, n)
		if traits.admits[Copy] {
			nodes++
		}
	}
	for tier := range maxTiers {
		if len(all[tier]) == domainsToSurvive && len(remaining[tier]) < domainsToSurvive {
			return nodes, false
		}
	}
	return nodes, true
}

// isStaying reports whether the node has joined, and is not on its way out of the cluster. It may be down.
func (n *node) isStaying() bool {
	return n.hasRecord && (n.State == Active || n.State == Suspect || n.State == Failed)
}
