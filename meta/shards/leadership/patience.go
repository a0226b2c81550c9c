package leadership

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Deposing a living leader
//
// A leader whose server has exited, or whose node has lost its lease, is replaced at once. Any other leader may still
// recover, and a failover ends all its sessions, and may lose writes. So a leader that is blocked stays until both of
// these hold:
//
//  1. Its patience has run out. That patience runs from the last progress, so it does not depend on the size of the
//     data, and it grows while failovers do not help (brake.go).
//  2. Another copy, which may lead, passes a check. So a fault that all copies share moves nothing. The exception is
//     a leader that only a restart can help, because its storage restarts it in the election (see needsRestart).
//
// Deposing only ends an epoch, as a crash may do at any time. So a false report loses no write that the rules of the
// election protect.

// Blockage describes a leader that is alive, but serves no requests.
type Blockage struct {
	Reason   string
	Busy     bool // as in shard.Condition
	Hung     bool // as in shard.Condition
	CutOff   bool // a Probe has found that the other nodes cannot reach it
	Starting bool // the copy has not served yet, because Lead has not returned
	// Progress has a counter for each piece of work that may end the blockage. Only new highs count.
	Progress map[string]int64
}

// Fitness is the result of a check of another copy.
type Fitness struct {
	Effect      metapb.Effect // the worst one
	Reason      string        // describes the condition with that effect
	Progressing bool          // work on the copy advances
	Position    Position
}

// Verdict is the decision about a blocked leader. If Depose is not set, Reason says why the leader stays.
type Verdict struct {
	Depose    bool
	Successor base.ReplicaID // the copy that should start the election; 0: any
	Rest      time.Duration  // see RestAfterDeposal
	Reason    string
}

// Patience decides about one uninterrupted blockage of a leader. The zero value is ready for use. It is not safe for
// concurrent use.
type Patience struct {
	blockage Blockage
	// doublings is the strength of the brake when the blockage began.
	doublings int
	// highs has the highest value of each counter in Blockage.Progress.
	highs map[string]int64
	// Invariant: 0 < since <= progressAt <= deadline, after the first Observe. None of them decreases.
	since, progressAt, deadline base.Instant
	// refusal is why no other copy could take over at the latest Decide, or "".
	refusal string
}

// Observe records the present state of the blockage. Call it whenever that state may have changed, and before Decide.
func (p *Patience) Observe(f Facts, b Blockage) {
	if p.since == 0 {
		p.since, p.progressAt, p.doublings = f.Now, f.Now, min(f.failedEpochs(), f.BlockedEpochs)
		p.highs = map[string]int64{}
	}
	p.blockage = b
	for work, done := range b.Progress {
		if done > p.highs[work] {
			p.highs[work], p.progressAt = done, f.Now
		}
	}
	patience := f.FailoverAfter
	if b.Starting || len(p.highs) > 0 {
		patience += progressPatience
	}
	if b.Busy {
		patience = max(patience, busyPatience)
	}
	p.deadline = max(p.deadline, p.progressAt.Add(brake(patience, p.doublings)))
}

// Deadline returns when Decide has to be called.
func (p *Patience) Deadline() base.Instant { return p.deadline }

// Decide decides whether the leader's epoch ends. others has the results of checks that began after the deadline. A
// copy that has not answered is missing from it. If the leader stays, Deadline has moved into the future.
func (p *Patience) Decide(f Facts, others map[base.ReplicaID]Fitness) Verdict {
	if f.Now < p.deadline {
		return Verdict{Reason: p.refusal}
	}
	successor, refusal := p.findSuccessor(f, others)
	switch {
	case p.needsRestart(f, others), successor != 0 && p.refusal == "":
		verdict := Verdict{Depose: true, Successor: successor, Reason: p.describe(f)}
		if othersSuffice(f, others) && (successor != 0 || p.blockage.Starting) {
			verdict.Rest = RestAfterDeposal(f)
		}
		return verdict
	case successor != 0:
		p.deadline = f.Now.Add(sharedFaultPatience)
	default:
		p.deadline = f.Now.Add(successorRecheck)
	}
	p.refusal = refusal
	return Verdict{Reason: refusal}
}

// needsRestart reports whether the epoch should end although the same copy may lead again.
func (p *Patience) needsRestart(f Facts, others map[base.ReplicaID]Fitness) bool {
	switch stalled := f.Now.Sub(p.progressAt); {
	case pinnedLeader(f.Descriptor) != 0:
		return false
	case p.blockage.Starting:
		return stalled >= restartPatience && !awaitsFollowers(f, others)
	case p.blockage.Hung && !p.blockage.Busy:
		return stalled >= brake(busyPatience, p.doublings) && couldBeElectedAgain(f, others)
	}
	return false
}

// couldBeElectedAgain reports whether enough other copies answer for an election of the local copy. If not, the end of
// its epoch would only keep it from serving when its server recovers.
func couldBeElectedAgain(f Facts, others map[base.ReplicaID]Fitness) bool {
	return desc.HasInSyncSet(f.Descriptor) || desc.HasQuorum(f.Descriptor, func(n base.NodeID) bool {
		id := idOf(desc.ReplicaOn(f.Descriptor, n))
		fitness, answered := others[id]
		return id == f.Replica || answered && fitness.Effect < Blocked
	})
}

// findSuccessor returns the fittest copy that could serve instead of the leader, or else the reason why there is none.
func (p *Patience) findSuccessor(f Facts, others map[base.ReplicaID]Fitness) (best base.ReplicaID, refusal string) {
	switch {
	case pinnedLeader(f.Descriptor) != 0:
		return 0, desc.ShardPaused
	case p.blockage.Starting && awaitsFollowers(f, others):
		return 0, "any leader would have to wait for the same copies"
	}
	var obstacles []string
	for _, r := range f.otherCopies() {
		id := idOf(r)
		switch obstacle := obstacleToFailover(f, r, others); {
		case obstacle != "":
			obstacles = append(obstacles, fmt.Sprintf("%s: %s", base.NodeID(r.NodeId), obstacle))
		case best == 0 || others[id].Effect < others[best].Effect:
			best = id
		}
	}
	// An asynchronous leader that is cut off may still have clients, and it would win the election again.
	isRestartUseless := p.blockage.CutOff && desc.ModeOf(f.Descriptor) == desc.ModeAsync ||
		p.blockage.Busy && f.Now.Sub(p.progressAt) < restartPatience
	switch {
	case best != 0 && isRestartUseless && !othersSuffice(f, others):
		return 0, "the other copies are too few to serve without it"
	case best != 0:
		return best, ""
	case len(obstacles) == 0:
		return 0, "the shard has no other copy"
	}
	return 0, fmt.Sprintf("no other copy could take over (%s)", strings.Join(obstacles, "; "))
}

// obstacleToFailover returns why a copy would be no better than a blocked leader, or "".
func obstacleToFailover(f Facts, r *metapb.Replica, others map[base.ReplicaID]Fitness) string {
	switch fitness, answered := others[idOf(r)]; {
	case !f.canLead(idOf(r)):
		return "it may lack acknowledged writes"
	case f.banned(idOf(r)):
		return banObstacle
	case !answered:
		return "it does not answer"
	case fitness.Effect >= Unfit:
		return cmp.Or(fitness.Reason, "it has failed its check")
	default:
		return FloorObstacle(f, fitness.Position)
	}
}

// othersSuffice reports whether the other copies could elect a leader and acknowledge writes without the local copy. If
// not, a failover can help only because it restarts the local server.
func othersSuffice(f Facts, others map[base.ReplicaID]Fitness) bool {
	follows := func(n base.NodeID) bool {
		fitness, answered := others[idOf(desc.ReplicaOn(f.Descriptor, n))]
		return answered && fitness.Effect < Blocked
	}
	if !desc.HasInSyncSet(f.Descriptor) {
		return desc.HasQuorum(f.Descriptor, follows)
	}
	able := slices.DeleteFunc(f.otherCopies(), func(r *metapb.Replica) bool { return !follows(base.NodeID(r.NodeId)) })
	return len(able) >= int(f.Descriptor.Shard.MinCopies)
}

// awaitsFollowers reports whether a new leader lacks a majority for a good reason: too few other copies are ready, and
// one of the others makes progress.
func awaitsFollowers(f Facts, others map[base.ReplicaID]Fitness) bool {
	isReady := func(n base.NodeID) bool {
		id := idOf(desc.ReplicaOn(f.Descriptor, n))
		fitness, answered := others[id]
		return id == f.Replica || answered && fitness.Effect < Unfit
	}
	return !desc.HasQuorum(f.Descriptor, isReady) && slices.ContainsFunc(f.otherCopies(), func(r *metapb.Replica) bool {
		return isVoter(r) && others[idOf(r)].Progressing
	})
}

// describe returns what has blocked the leader, and for how long.
func (p *Patience) describe(f Facts) string {
	state := "has served no requests"
	if p.blockage.CutOff {
		state = "has been cut off"
	}
	return fmt.Sprintf("the leader %s for %s: %s", state, f.Now.Sub(p.since).Round(time.Second), p.blockage.Reason)
}

// Explain tells an operator what has blocked the leader, and why Cairn has not replaced it. It returns "" while the
// start of a leader takes no longer than usual.
func (p *Patience) Explain(f Facts) string {
	left := max(p.deadline.Sub(f.Now).Round(time.Second), time.Second)
	var wait string
	switch {
	case p.blockage.Starting && f.Now.Sub(p.since) < briefEpoch:
		return ""
	case p.refusal != "":
		wait = "it stays, because " + p.refusal
	case p.progressAt > p.since:
		wait = fmt.Sprintf("Cairn waits while it makes progress, and at least for another %s", left)
	case p.doublings > 0:
		wait = fmt.Sprintf("Cairn waits for another %s, because the last %d failovers have not helped",
			left, p.doublings+1)
	default:
		wait = fmt.Sprintf("Cairn waits for another %s", left)
	}
	return p.describe(f) + "; " + wait
}

// RestAfterDeposal returns how long a deposed leader should stay out of the election. In an asynchronous shard its copy
// usually holds most, so it would win again, whatever its rank. It does not rest if the election needs its answer.
func RestAfterDeposal(f Facts) time.Duration {
	isOtherAndUp := func(n base.NodeID) bool {
		id := idOf(desc.ReplicaOn(f.Descriptor, n))
		return id != f.Replica && f.reaches(id)
	}
	if desc.ModeOf(f.Descriptor) == desc.ModeAsync && desc.HasQuorum(f.Descriptor, isOtherAndUp) {
		return deposedRest
	}
	return 0
}
