package allocator

import "fmt"

// A node with an almost full pool sheds replicas before any other balancing, even if it holds less than its share. It
// sheds only replicas that take space from that pool. pools.go has the thresholds.

// overfullPools returns the number of pools from which the node sheds replicas.
func (n *node) overfullPools() (count int) {
	for i := range n.pools {
		if n.State == Active && n.pools[i].isOverfull() {
			count++
		}
	}
	return count
}

// poolToRelieve returns an almost full pool in which the range's voter on a node takes space, or nil.
func (s *Snapshot) poolToRelieve(v *view, at slot) *pool {
	n := &s.nodes[at]
	for i := range n.pools {
		if p := &n.pools[i]; n.State == Active && p.isOverfull() {
			if bytes, _ := p.Share(s.demandOf(v.row, v.voters.kindOf(at))); bytes > 0 {
				return p
			}
		}
	}
	return nil
}

func hasVoterOnFullDisk(s *Snapshot, v *view) bool {
	if v.entry.bytes == 0 && len(s.needs) == 0 || v.extra.hasRequestedVoters || s.policy.NoBalance {
		return false
	}
	for _, n := range v.voters.slice() {
		if s.poolToRelieve(v, n) != nil {
			return true
		}
	}
	return false
}

func planShedding(p *pass, v *view) (*proposal, reason) {
	currentCost, blockedBy := p.snap.costOf(v, v.voters), reasonNoNode
	for _, out := range v.voters.slice() {
		full := p.snap.poolToRelieve(v, out)
		if full == nil {
			continue
		}
		q := p.newSearch(v, GoalBalance, out)
		change, why := p.replaceVoterBy(&q, out, fmt.Sprintf("%s is short of %s (%s of %s are taken)",
			p.snap.idOf(out), full.Describe(), formatBytes(full.remaining()), formatBytes(full.Capacity)))
		if change != nil && p.snap.costOf(v, change.voters).compare(currentCost) <= 0 {
			return change, reasonNone
		}
		if change != nil {
			why = reasonNoSpace
		}
		blockedBy = why
	}
	return nil, blockedBy
}
