package allocator

import "fmt"

// GoalQuorum repairs ranges that the next failure would stop: at least two voters are down or behind, and the others
// are a bare quorum. It replaces their lost voters before those of any other range, and never removes a healthy voter.
// The guard against mass failures (guard.go) may delay these repairs, but does not slow them. A range that has already
// lost its quorum cannot be repaired.
//
// The ordinary case, in which one of three voters is down, belongs to GoalReplace, which the guard may also slow.

func needsQuorumRepair(s *Snapshot, v *view) bool {
	q := quorum(v.voters.size)
	return v.caughtUp.size < q || v.caughtUp.size == q && v.voters.size-v.caughtUp.size >= 2 || s.lacksCopyInSync(v)
}

func planQuorumRepair(p *pass, v *view) (*proposal, reason) {
	down := v.voters.size - v.caughtUp.size
	v = p.snap.repairView(v)
	if v.caughtUp.size < quorum(v.voters.size) {
		return nil, reasonQuorumLost
	}
	if p.snap.lacksCopyInSync(v) {
		return nil, reasonNoCopyInSync
	}
	if out := p.snap.lostVoter(v); out != none {
		cause := fmt.Sprintf("%d of %d voters are down, and one more failure would stop the range; %s",
			down, v.voters.size, p.snap.lostReason(v, out))
		return p.repairVoter(v, GoalQuorum, out, cause)
	}
	return nil, reasonBehind
}
