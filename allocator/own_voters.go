package allocator

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Cairn's own ranges prefer five voters, but their promise matters more. Five voters do not survive the loss of a zone
// if the nodes are spread 3+1+1, or if one of five nodes has failed. Three voters survive it in both cases. So these
// ranges give up two voters while that is the only way to keep the promise, and take them back when nodes return.

// forgoneVoters returns how many of the voters of its placement a range does without.
func (s *Snapshot) forgoneVoters(k base.KeyspaceID, r *rules) int {
	if k < base.KeyspaceRoot || k > base.KeyspaceSys || r.copies <= r.fewestCopies() {
		return 0
	}
	forgone, ok := s.promises.forgone[r]
	if !ok {
		if !s.canKeepPromise(r, r.copies) && s.canKeepPromise(r, r.fewestCopies()) {
			forgone = r.copies - r.fewestCopies()
		}
		if s.promises.forgone == nil {
			s.promises.forgone = map[*rules]int{}
		}
		s.promises.forgone[r] = forgone
	}
	return forgone
}

// recheckIfVotersChanged classifies all ranges again if Cairn's own ones now want another number of voters. The cause
// can be a node on which they have no replica.
func (s *Snapshot) recheckIfVotersChanged() {
	for k := base.KeyspaceRoot; k <= base.KeyspaceSys; k++ {
		if r := s.rulesOfKeyspace(k); r.ranges > 0 && s.forgoneVoters(k, r) != s.classifiedForgone[k] {
			s.classifiedForgone[k] = s.forgoneVoters(k, r)
			s.recheck.next, s.recheck.end = 0, row(len(s.entries))
			s.tally.allOutdated = true
		}
	}
}

// canKeepPromise reports whether a number of voters can keep their promise on the nodes that have not failed. If no
// node has failed, a cluster that is too small for that number simply has fewer voters: see targetVoters.
func (s *Snapshot) canKeepPromise(r *rules, voters int) bool {
	isUsable := func(n *node) bool { return n.isStaying() && n.State != Failed }
	usable := 0
	for i := range s.nodes {
		if n := &s.nodes[i]; isUsable(n) && r.classes[n.class].admits[Copy] {
			usable++
		}
	}
	if usable < voters && slices.ContainsFunc(s.nodes, func(n node) bool { return n.hasRecord && n.State == Failed }) {
		return false
	}
	return s.bestSurvival(r, voters, isUsable).Rank >= s.promised(r).Rank
}
