package allocator

import (
	"math/bits"

	"github.com/cairndb/cairn/internal/base"
)

// Mode is the way in which a range replicates its writes.
type Mode uint8

// The modes. A range with a MinCopies above 0 has an in-sync set, whatever its mode.
const (
	// ModeMajority needs a majority of the copies for a write. It is also the mode of ranges that store keys.
	ModeMajority Mode = iota
	// ModeAsync needs only the leader for a write, and the answers of a majority of the copies for a failover.
	ModeAsync
	// ModeDataless needs only one copy that can lead.
	ModeDataless
)

// Outage is the reason why a range accepts no writes.
type Outage uint8

// The outages. If several apply, the first one counts.
const (
	NoOutage       Outage = iota
	NoCopyInSync          // all copies that have every acknowledged write are down
	NoQuorum              // Raft has no majority
	BelowMinCopies        // fewer copies acknowledge a write than min_copies demands
	NoMajority            // Raft has a majority, but the database has none
	NoSuccessor           // the leader is gone, and no other copy could take over
	NoLeader              // a copy could lead, but none does
)

func (o Outage) String() string {
	return [...]string{
		"", "no copy in sync", "no quorum", "fewer copies than min_copies", "no majority of working copies",
		"no copy can take over", "no leader",
	}[o]
}

// members is a subset of a range's replicas. Bit i stands for replica i.
type members uint16

func (m members) count() int { return bits.OnesCount16(uint16(m)) }

// lineup is a range reduced to the sets of replicas that decide whether it serves. Observers are in none of the sets.
//
// Invariant: fit ⊆ running ∩ current, and running ⊆ up ∩ copies, and current ⊆ up.
type lineup struct {
	mode      Mode
	minCopies int
	size      int
	classes   [base.MaxReplicas]int32

	newVoters, oldVoters members // they differ only in a joint configuration
	copies               members // not witnesses
	up                   members // the node is alive
	current              members // the node is alive, and the replica has caught up
	running              members // copies whose node is alive, and that are not Down
	fit                  members // running copies that have caught up, are in sync, and are not Unfit
	inSync               members // copies that have every acknowledged write
	awaited              members // copies for which a write to an in-sync set waits
	mayLead              members // voting copies that the policy allows to take over
	leader               members // empty if the leader is unknown
}

// lineupOf returns the lineup of a range. If lenient is set, it ignores what is normal during a hand-over: replicas
// that are behind, and the faults of single copies.
func (s *Snapshot) lineupOf(v *view, lenient bool) (l lineup) {
	e := v.entry
	l.mode, l.minCopies, l.size = e.mode, int(e.minCopies), int(e.numReplicas)
	for i, r := range e.replicas[:e.numReplicas] {
		n, bit := &s.nodes[r.node], members(1)<<i
		l.classes[i] = n.class
		if r.kind == Observer {
			continue
		}
		add := func(to *members, applies bool) {
			if applies {
				*to |= bit
			}
		}
		add(&l.newVoters, r.role == Voter || r.role == Incoming)
		add(&l.oldVoters, r.role == Voter || r.role == Outgoing)
		add(&l.up, n.alive())
		add(&l.current, n.alive() && (lenient || e.behind&(1<<i) == 0))
		if r.kind == Witness {
			continue
		}
		effect, neverLeads := s.effectOn(v, r.node, lenient), s.neverLeads(v, r.node)
		l.copies |= bit
		add(&l.running, n.alive() && effect < Down)
		add(&l.inSync, r.sync == SyncComplete)
		add(&l.awaited, r.sync != SyncOut)
		add(&l.fit, l.running&l.current&l.inSync&bit != 0 && effect < Unfit)
		add(&l.mayLead, r.role != Learner && !neverLeads && (!e.paused || r.node == e.leader))
		add(&l.leader, r.node == e.leader)
	}
	return l
}

// effectOn returns the worst effect on the range's copy on a node. A copy whose node has no storage for it is Down.
func (s *Snapshot) effectOn(v *view, at slot, lenient bool) Effect {
	n := &s.nodes[at]
	for b, k := range v.rules.voterConstraints {
		if k.Strict && k.on == Copy && v.rules.classes[n.class].constraintMask>>b&1 == 0 {
			return Down
		}
	}
	if lenient {
		return n.Faults[v.rules.Group].Effect
	}
	return s.faultOf(v, at).Effect
}

func (l *lineup) voters() members { return l.newVoters | l.oldVoters }

// isMajority reports whether m has a majority of the voters, and of both halves of a joint configuration.
func (l *lineup) isMajority(m members) bool {
	return (m&l.newVoters).count() >= quorum(l.newVoters.count()) &&
		(m&l.oldVoters).count() >= quorum(l.oldVoters.count())
}

// weakerHalf returns the old or the new voters, whichever has the smaller margin if only m counts.
func (l *lineup) weakerHalf(m members) members {
	margin := func(half members) int { return (m & half).count() - quorum(half.count()) }
	if margin(l.oldVoters) < margin(l.newVoters) {
		return l.oldVoters
	}
	return l.newVoters
}

// outage returns why the range accepts no writes now. A replica that is behind still votes.
func (l *lineup) outage() Outage { return l.outageOf(l.up, 0 /* lost */) }

// outageWithout returns why the range would accept no writes after a loss. It does not rely on replicas that are
// behind, because nothing shows that they will ever catch up.
func (l *lineup) outageWithout(lost members) Outage { return l.outageOf(l.current, lost) }

func (l *lineup) outageOf(voting, lost members) Outage {
	running, fit, hasSet := l.running&^lost, l.fit&^lost, l.minCopies > 0
	switch {
	case hasSet && running&voting&l.inSync == 0:
		return NoCopyInSync
	case !l.isMajority(voting &^ lost):
		return NoQuorum
	case hasSet && (running&l.current&l.awaited).count() < l.minCopies:
		return BelowMinCopies
	case !hasSet && l.mode == ModeMajority && !l.isMajority(running&l.current):
		return NoMajority
	case l.leader&running != 0:
		return NoOutage
	case !hasSet && l.mode == ModeAsync && !l.isMajority(running):
		return NoMajority
	case fit&l.mayLead == 0:
		return NoSuccessor
	case !hasSet && l.mode != ModeDataless && !l.isMajority(fit):
		return NoSuccessor // only the most advanced copy of a majority may lead, and that may be an unfit one
	}
	return NoOutage
}

// weakness is the smallest loss that stops a range.
type weakness struct {
	tier int // an index into Snapshot.tiers, or nodeTier
	lost members
}

// nodeTier stands for single nodes in place of a locality tier.
const nodeTier = -1

// survival returns the greatest loss that the range survives, and a loss of the next size that it does not survive.
// That loss is empty if the range survives the loss of any domain of the outermost tier.
func (s *Snapshot) survival(l *lineup) (Survival, weakness) {
	for i := range l.size {
		if lost := members(1) << i & l.voters() & l.up; lost != 0 && l.outageWithout(lost) != NoOutage {
			return survivesNothing, weakness{nodeTier, lost}
		}
	}
	if l.outageWithout(0 /* lost */) != NoOutage {
		return survivesNothing, weakness{tier: nodeTier}
	}
	survives := survivesNode
	for tier := len(s.tiers) - 1; tier >= 0; tier-- {
		var fatal members
		may := s.sharersOf(tier, l.classes[:l.size])
		may.forEachGroup(0, uint16(l.up), 0, func(domain uint16) {
			if fatal == 0 && l.outageWithout(members(domain)) != NoOutage {
				fatal = members(domain)
			}
		})
		if fatal != 0 {
			return survives, weakness{tier, fatal}
		}
		survives = s.survivalOfTier(tier)
	}
	return survives, weakness{}
}
