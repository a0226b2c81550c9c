package allocator

import "fmt"

// Ranges that the next failure would stop: at least two voters are down or behind, and the others are just a quorum.
// Lost voters are replaced before those of any other range, and the guards (guard.go) may stop this but do not slow it.
// A healthy voter is never removed. Without a quorum, nothing can be changed.
//
// Three voters with one down are the ordinary case. GoalReplace serves them, from its urgent bucket, and the guards may
// slow that.

func wantsQuorum(_ *Snapshot, v *view) bool {
	q := quorum(v.voters.n)
	return v.caughtUp.n < q || v.caughtUp.n == q && v.voters.n-v.caughtUp.n >= 2
}

func planQuorum(p *pass, v *view) (*proposal, reason) {
	if v.caughtUp.n < quorum(v.voters.n) {
		return nil, reasonQuorumLost
	}
	if out := p.s.lostVoter(v); out != none {
		because := fmt.Sprintf("%d of %d voters are down, and one more failure would stop the range; %s",
			v.voters.n-v.caughtUp.n, v.voters.n, p.s.lostReason(out))
		return p.swap(v, GoalQuorum, out, because)
	}
	return nil, reasonBehind
}
