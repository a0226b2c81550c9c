package leadership

import (
	"maps"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Asynchronous shards
//
// Their leader acknowledges a write alone, so a failover may lose it. But a write that a majority of the voters has
// received must survive, even if those copies hold it only in memory, and some of them crash:
//
//   - A copy that has crashed may lack such a write (Held.Crashed), so choose does not count it. Each majority of the
//     other copies still includes one with the write.
//   - After a power failure there is no such majority. The election then waits for all voters, as long as one of them
//     makes progress, and takes the most advanced copy. It reports that even replicated writes may be lost
//     (Step.AfterCrashes).
//   - Lead need not wait for a majority. So the members change only after a Confirm (see OnLeading).
//
// TestVolatileModel checks these rules.

// MayLoseWritesInFailover reports whether a copy that lacks acknowledged writes could replace the leader of a shard.
func MayLoseWritesInFailover(d *metapb.RangeDescriptor) bool {
	if desc.ModeOf(d) != desc.ModeAsync || d.Shard.Paused || FollowsUpstream(d) {
		return false
	}
	return slices.ContainsFunc(d.Replicas, func(r *metapb.Replica) bool {
		return r.NodeId != d.ShardLeader.GetNodeId() && desc.CanLead(d, r)
	})
}

// Lag is how far a copy is behind, as its leader sees it.
type Lag struct {
	CaughtUp bool  // it acknowledges records as fast as they come
	Stalled  bool  // it has stopped acknowledging them
	Bytes    int64 // that it lacks
}

// ClosestSuccessor chooses the copy that should take over from a leader that has to stop. It is the one that will
// probably hold all writes first. Only the replicas in lags are candidates. It returns 0 if none of them can lead.
func ClosestSuccessor(d *metapb.RangeDescriptor, lags map[base.ReplicaID]Lag) (closest base.ReplicaID) {
	for _, r := range d.Replicas {
		id := base.ReplicaID(r.ReplicaId)
		lag, isCandidate := lags[id]
		inNew, _ := desc.Votes(r.Role)
		if !isCandidate || !inNew || !desc.CanLead(d, r) || r.NodeId == d.ShardLeader.GetNodeId() {
			continue
		}
		if closest == 0 || lag.isLess(lags[closest]) {
			closest = id
		}
	}
	return closest
}

func (l Lag) isLess(other Lag) bool {
	switch {
	case l.CaughtUp != other.CaughtUp:
		return l.CaughtUp
	case l.Stalled != other.Stalled:
		return other.Stalled
	}
	return l.Bytes < other.Bytes
}

// crashes is the state of an election in which some copies have crashed.
type crashes struct {
	waitsSince base.Instant // since when only the crashed copies complete a majority; 0: not yet
	progressAt base.Instant // when a voter that has not answered was last seen to load its data; 0: never
	admitted   bool         // the election has stopped waiting, and counts them
}

const crashWait = "too many copies have crashed, so the election waits for the others while they load their data, " +
	"because they may have later writes; to do without those writes, run cairn shard recover"

// AwaitsCrashedCopies reports whether the election waits for all voters. The caller must then report to OnLoading each
// voter that makes progress.
func (c *Copy) AwaitsCrashedCopies() bool { return c.crashes.waitsSince != 0 && !c.crashes.admitted }

// OnLoading records that a voter has not answered Fence, but makes progress.
func (c *Copy) OnLoading(epoch uint64, now base.Instant) {
	if epoch == c.epoch {
		c.crashes.progressAt = now
	}
}

// admitCrashed lets the answers of crashed copies count, if the election cannot do without them. While it waits for the
// other voters, it may return a step that moves the leadership to the most advanced copy. Otherwise that copy's replica
// would only begin its own wait afterwards.
func (c *Copy) admitCrashed(f Facts) (_ Step, ok bool) {
	if c.crashes.admitted {
		c.answers = c.admittedAnswers(f)
		return Step{}, false
	}
	anyCrashed := slices.ContainsFunc(f.Descriptor.Replicas, func(r *metapb.Replica) bool {
		return isVoter(r) && c.answers[idOf(r)].Crashed
	})
	if intact, _ := c.choose(f); !anyCrashed || intact != 0 && !c.acceptLoss && !c.floorIsOutOfReach(f) {
		return Step{}, false
	}
	all := Copy{answers: c.admittedAnswers(f)}
	best, _ := all.choose(f)
	if best == 0 {
		return Step{}, false
	}
	if c.crashes.waitsSince == 0 {
		c.crashes.waitsSince = f.Now
	}
	missing, waited := c.unanswered(f), f.Now.Sub(c.crashes.waitsSince)
	stalled := f.Now.Sub(max(c.crashes.waitsSince, c.crashes.progressAt))
	patience := absentVoterPatience
	if slices.ContainsFunc(missing, f.reaches) {
		patience = busyPatience
	}
	switch {
	case len(missing) == 0 || c.acceptLoss || stalled >= patience+f.FailoverAfter:
		c.answers, c.crashes.admitted = all.answers, true
	case best != f.Replica && f.reaches(best) && waited >= crashedTransferDelay && pinnedLeader(f.Descriptor) == 0:
		return Step{Action: Transfer, Epoch: c.epoch, To: best, Reason: "its copy holds more"}, true
	}
	return Step{}, false
}

// admittedAnswers returns the answers as they count when no majority vouches for the data. An incomplete copy then no
// longer holds up the election with its source's position, because that source may have lost the data. A crashed copy
// gives way to an intact voter at the same position, because its own position may be an estimate.
func (c *Copy) admittedAnswers(f Facts) map[base.ReplicaID]Held {
	intact := map[Position]bool{}
	for id, h := range c.answers {
		intact[h.Position] = intact[h.Position] || c.voterHasAnswered(f, id) && h.Whole && !h.Crashed
	}
	answers := maps.Clone(c.answers)
	for id, h := range answers {
		if h.Position.Compare(h.Heard) > 0 {
			h.Heard = h.Position
		}
		if !h.Whole {
			h.Position = Position{}
		}
		h.Whole = h.Whole && !(h.Crashed && intact[h.Position])
		h.Crashed = false
		h.admitted = true
		answers[id] = h
	}
	return answers
}

// resumes reports whether the local copy has led an asynchronous shard at an epoch, and has not served since a Yield
// failed. A storage may be unable to lead at that epoch again. The copy is likely to be the only one with the latest
// writes, so it gets the first chance at the next epoch.
func (c *Copy) resumes(epoch uint64) bool { return c.async && epoch != 0 && c.failedYield == epoch }

// awaitResuming returns the step that waits briefly for the answer of the local copy, if that copy resumes.
func (c *Copy) awaitResuming(f Facts, last *metapb.ShardLeader) (_ Step, ok bool) {
	if _, answered := c.answers[f.Replica]; answered || !c.resumes(last.GetEpoch()) {
		return Step{}, false
	}
	if c.resumeUntil == 0 {
		c.resumeUntil = f.Now.Add(resumePatience)
	}
	step := Step{Action: Fence, Epoch: c.epoch, Replicas: []base.ReplicaID{f.Replica}, Until: c.resumeUntil}
	step.Reason = "the hand-over has failed, and this copy may be the only one with the latest writes"
	return step, f.Now < c.resumeUntil
}
