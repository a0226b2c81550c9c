package allocator

import (
	"fmt"

	"github.com/cairndb/cairn/internal/base"
)

// Explanation is what Decide would do with a range now, and why.
type Explanation struct {
	Range Range
	// InFlight is the decision that is being carried out, or has the goal GoalNone. Nothing else is decided for the
	// range until that decision ends, so the other fields are hypothetical meanwhile.
	InFlight Decision
	// Decision is the change that Decide would make. If it would make none, the goal is GoalNone and Why gives the
	// reason.
	Decision Decision
	Why      string
	Obstacle string        // if Why says that the range waits, the cause alone
	Withheld []BlockedGoal // goals that are blocked
	// Candidates rates all nodes as targets for a replica, with the eligible nodes first and ordered by score. The
	// ratings are those of the first goal that searches for a target, or else those of balancing.
	Candidates []Score
	Advice     []string // what an operator could do
	Sieve      Sieve
	Stuck      bool // the range needs a change that waiting will not make possible
}

// Explain returns what Decide would do with the range, by asking the same goals in the same order. Explanation.Sieve
// describes the search for a node to replace the voter on node from. If from holds no voter, it describes the search
// that the planner would make first.
func Explain(s *Snapshot, id base.RangeID, from base.NodeID) Explanation {
	at, ok := s.byRange[id]
	if !ok {
		return Explanation{Why: "unknown range"}
	}
	var x Explanation
	x.Range, _ = s.Range(id)
	if u, ok := s.inFlight[at]; ok {
		x.InFlight = u.decision
		x.Why = "a decision is in flight"
	}
	p := newPass(s, 0 /* seed */, 1 /* limit */)
	p.explaining = true
	var v view
	s.fillView(at, &v)
	p.explained = &v
	if v.extra.busy != "" {
		x.Obstacle = "the range is busy: " + v.extra.busy
		x.Why = waitingBecause + x.Obstacle
	} else {
		p.explain(&v, &x)
	}
	if faults := s.describeFaults(&v); faults != "" && x.Why != "" {
		x.Why = faults + "; " + x.Why
	}
	if v.extra.busy != "" {
		return x
	}
	if violated := s.violatedConstraints(&v, v.voters); violated != "" && x.Decision.Goal == GoalNone {
		x.Advice = append(x.Advice,
			fmt.Sprintf(
				"the range violates %s: add matching nodes, or change the placement of its keyspace (cairn policy set)",
				violated))
	}
	x.Advice = append(x.Advice, s.roleAdvice(&v)...)
	if x.Candidates == nil {
		q := p.defaultSearch(&v)
		if len(p.searches) > 0 {
			q = &p.searches[0]
		}
		x.Candidates = p.scoreAll(q)
	}
	voter, ok := s.byID[from]
	if !ok || !v.voters.has(voter) && !v.observers.has(voter) {
		voter = none
	}
	x.Sieve = p.sieve(&v, &x.Decision, voter)
	return x
}

// explain asks the goals in order, and fills x with the first decision or with the reasons why there is none.
func (p *pass) explain(v *view, x *Explanation) {
	waiting, firstObstacle := false, ""
	for i := range p.goals {
		g := &p.goals[i]
		if !g.applies(p.snap, v, waiting) {
			continue
		}
		p.waitReason = reasonNone
		found, why := p.plan(g, v)
		if found != nil {
			x.Candidates = found.scores
			found.scores = found.scores[:min(len(found.scores), maxScores)]
			x.Decision = p.snap.decision(v, found)
			return
		}
		waiting = waiting || why.isMoveLimit()
		// A goal that tries several voters returns only the reason for the first voter. If the search for another
		// voter's replacement only found the nodes busy, the range is not stuck.
		if why.isPermanent() && p.waitReason != reasonNone {
			why = p.waitReason
		}
		x.Stuck = x.Stuck || why.isPermanent() && g.goal != GoalDiversity &&
			(g.goal < GoalLeader || g.goal == GoalObserver)
		if len(x.Withheld) == 0 {
			firstObstacle = p.obstacle(g.goal, why)
		}
		x.Withheld = append(x.Withheld, BlockedGoal{
			Range:  v.entry.id,
			Goal:   g.goal,
			Reason: p.reasonText(g.goal, why),
			Count:  1,
		})
		x.Advice = append(x.Advice, p.advice(v, why)...)
	}
	if x.Why == "" && len(x.Withheld) > 0 {
		x.Why, x.Obstacle = x.Withheld[0].Reason, firstObstacle
	}
	if x.Why == "" {
		x.Why = p.snap.whyNotAtRest(v)
	}
	if x.Why == "" {
		x.Why = p.whyNotBalanced(v)
	}
}

// whyNotBalanced explains why balancing leaves a range where it is. No other goal wants to change the range.
func (p *pass) whyNotBalanced(v *view) string {
	switch {
	case v.extra.backingUp:
		return "balancing and the preferences for leaders wait for the running backup"
	case v.extra.unmeasured:
		return "balancing waits until the load of the shard is known"
	case p.snap.policy.NoBalance:
		return "well placed; the policy turns balancing off"
	case v.extra.hasRequestedVoters:
		return "placed as requested"
	case p.snap.policy.WindowClosed != "":
		return "well placed; balancing waits because " + p.snap.policy.WindowClosed
	case p.guard.stop:
		return "well placed; balancing is off while many nodes fail: " + p.guard.text
	case v.entry.partitioned:
		return "well placed; the shard moves only if that evens out the load or the bytes of partitioned shards"
	}
	dests := p.newDestinations(false /* withLeader */)
	for _, n := range v.voters.slice() {
		if to, _ := p.bestTarget(dests, n, v); to != none && p.snap.nodes[n].inBalancePool() {
			a, b := &p.snap.nodes[n], &p.snap.nodes[to]
			return fmt.Sprintf(
				"well placed; moving it from %s (%+.1f %% from its share) to %s (%+.1f %%) would improve the balance, "+
					"which starts when a node is more than %.0f %% from its share",
				a.ID, 100*p.targetLoad.pressure(a, dimReplicas),
				b.ID, 100*p.targetLoad.pressure(b, dimReplicas),
				100*p.snap.policy.Imbalance)
		}
	}
	return "well placed; no move would improve the balance"
}

// defaultSearch returns the search by which Explain compares nodes if no goal has searched for a target. The search
// replaces a lost voter, or else the voter on the most loaded node.
func (p *pass) defaultSearch(v *view) *search {
	out, most := none, 0.0
	for _, n := range v.voters.slice() {
		x := p.targetLoad.pressure(&p.snap.nodes[n], dimReplicas)
		if p.snap.isLost(v, n) || p.snap.isStuck(v, n) {
			x += 1e9 // a lost voter outweighs any load
		}
		if out == none || x > most {
			out, most = n, x
		}
	}
	return new(p.newSearch(v, GoalBalance, out))
}

// advice returns what an operator could do to unblock the range.
func (p *pass) advice(v *view, why reason) []string {
	switch why {
	case reasonNoNode, reasonConstraints, reasonZoneFailure:
		a := append([]string{"add a node that can take it"}, p.snap.rebuildAdvice(v)...)
		for i := range p.snap.nodes {
			n := &p.snap.nodes[i]
			if v.holds(slot(i)) || !n.hasRecord || n.State != Active {
				continue
			}
			switch {
			case n.Cordoned:
				a = append(a, fmt.Sprintf("uncordon %s", n.ID))
			case p.snap.storageRejection(v, slot(i)) == reasonStorageFault:
				a = append(a, fmt.Sprintf("repair the storage on %s", n.ID))
			case n.Draining:
				a = append(a, fmt.Sprintf("end the drain of %s", n.ID))
			case p.snap.fullPool(v, Copy, slot(i)) != nil:
				a = append(a, fmt.Sprintf("make room on %s, which %s", n.ID, p.snap.lackOfRoom(v, Copy, slot(i))))
			}
		}
		if why != reasonNoNode {
			a = append(a, "relax the placement of the keyspace")
		}
		return a[:min(len(a), maxAdvice)]
	case reasonManyFailures:
		return []string{"restart the nodes, or remove those that are lost for good", "raise failed_share in the policy"}
	case reasonNewCopyFailed, reasonReturning, reasonPostponed:
		return []string{"wait, or choose a node for the replica yourself: cairn shard move, or cairn range move"}
	case reasonLeaderNeeded:
		return []string{"correct the fault of the leader, or those of the other copies (see cairn shard show)"}
	case reasonNoSource:
		return []string{"repair the leader's copy, or enough other copies for a failover (see cairn shard show)"}
	case reasonQuorumLost:
		var gone []string
		for _, n := range v.voters.slice() {
			if !v.caughtUp.has(n) {
				gone = append(gone, p.snap.idOf(n).String())
			}
		}
		return []string{fmt.Sprintf("restart some of %v: the range cannot change its voters without a quorum", gone)}
	case reasonMoveLimit, reasonTargetsBusy, reasonSourceBusy:
		return []string{"wait, or raise moves or moves_per_node in the policy"}
	case reasonNoCopyInSync:
		return []string{"restart a copy that is in sync (see cairn shard show), or accept a loss: cairn shard recover"}
	case reasonOverloaded:
		return []string{"wait until the nodes' write latency is normal"}
	case reasonNoLeader:
		return []string{"restart, uncordon, or stop draining another node that holds a voter"}
	case reasonRequestedUnavailable, reasonRequestedConstraints:
		return []string{"cancel the operation, or request active nodes that meet the constraints"}
	case reasonNoSpace:
		return []string{"free disk space on the node, or add nodes in its zone"}
	case reasonWindow:
		return []string{"wait, or make the change yourself: cairn shard transfer, cairn shard move or cairn range move"}
	case reasonHot:
		return []string{"wait until it splits, split it (cairn range split), or spread its keys"}
	case reasonUnmet:
		return []string{"add nodes that meet the constraint, or change it"}
	}
	return nil
}

// roleAdvice returns the weaknesses of a shard with witnesses that no decision addresses.
func (s *Snapshot) roleAdvice(v *view) (advice []string) {
	if inSync := s.copiesInSync(v); v.hasInSyncSet() && inSync.size == 1 {
		advice = append(advice,
			fmt.Sprintf("%s has the only copy in sync: its failure would stop the shard", s.idOf(inSync.slots[0])))
	}
	if zone := s.zoneSharedByWitness(s.seatsOf(&v.voters, nil)); zone != "" {
		advice = append(advice, "a witness shares "+zone+" with a copy: start a node in a zone without a copy")
	}
	if v.wanted(Witness) < v.rules.Witnesses {
		advice = append(advice, "the shard gets its witness after its leader has switched it to an in-sync set")
	}
	return advice
}

// maxAdvice limits the advice, which would otherwise name every cordoned node.
const maxAdvice = 6
