package change

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

// This file has the rules of Next that concern only witnesses, observers and in-sync sets.

// makeCopy turns a witness or an observer into a copy, if its node should have one.
func (s *state) makeCopy() (Step, bool) {
	for _, r := range s.desc.Replicas {
		if r.Kind != desc.Copy && s.wanted(r) && s.goal.kindOn(node(r)) == desc.Copy {
			return propose("turn the replica on %s into a copy", node(r))(desc.MakeCopy(s.desc, id(r))), true
		}
	}
	return Step{}, false
}

// addObserver adds a missing observer.
func (s *state) addObserver() (Step, bool) {
	for _, n := range s.goal.Observers {
		if desc.ReplicaOn(s.desc, n) == nil {
			return propose("add an observer on %s", n)(desc.AddLearnerOfKind(s.desc, n, desc.Observer)), true
		}
	}
	return Step{}, false
}

// awaitData waits until the replicas in Goal.Awaited have caught up.
func (s *state) awaitData() (Step, bool) {
	for _, n := range s.goal.Awaited {
		if r := desc.ReplicaOn(s.desc, n); r != nil && !s.caughtUp(r) {
			return wait("%s has not caught up", n), true
		}
	}
	return Step{}, false
}

// dropReplaced removes the unwanted learners that dropLearner has kept until their replacements were ready.
func (s *state) dropReplaced() (Step, bool) {
	for _, r := range s.desc.Replicas {
		if r.Role == learner && !s.wanted(r) {
			return s.removeLearner(r), true
		}
	}
	return Step{}, false
}

// awaitsPromotion reports whether a replica is a learner that should become a voter.
func (s *state) awaitsPromotion(r *metapb.Replica) bool {
	return r.Role == learner && r.Kind != desc.Observer && s.wanted(r)
}

// isOutOfSync reports whether a replica is a copy that has yet to enter the in-sync set of its shard.
func (s *state) isOutOfSync(r *metapb.Replica) bool {
	return desc.HasInSyncSet(s.desc) && s.desc.ShardLeader != nil && r.Kind == desc.Copy && r.Sync != desc.InSync
}

// mayReplaceWhileJoining reports whether a learner may replace the voter out before it is in sync. If min_copies keeps
// several dead copies in the set, no learner gets in sync until each of them has a successor. So a learner that has
// caught up and is joining takes the place of one dead copy, and the scheduler can turn to the next. The learner cannot
// lead yet, and writes wait for as many copies as before.
func (s *state) mayReplaceWhileJoining(r, out *metapb.Replica) bool {
	holdsUpWrites := func(other *metapb.Replica) bool { return other.GetSync() != desc.Out && !s.alive(other) }
	return r.Sync == desc.Joining && s.hasRaftLog(r) && holdsUpWrites(out) &&
		slices.ContainsFunc(s.desc.Replicas, func(other *metapb.Replica) bool {
			return other != out && holdsUpWrites(other)
		})
}

// keepsData reports whether one of the voters that stay in next is a copy that has caught up. A shard that follows a
// foreign primary has no leader and no copy in sync that would guarantee that.
func (s *state) keepsData(next *metapb.RangeDescriptor) bool {
	return slices.ContainsFunc(next.Replicas, func(r *metapb.Replica) bool {
		stays, _ := desc.Votes(r.Role)
		hadData := desc.Replica(s.desc, id(r)).GetKind() == desc.Copy
		return stays && hadData && !slices.Contains(s.observed.Lagging, id(r))
	})
}

// whyDataMustStay returns why a voter cannot go unless a new copy takes its place, or "". A working copy of a shard
// with an in-sync set stays until all the wanted copies work too, so that its removal never leaves the leader alone.
func (s *state) whyDataMustStay(out *metapb.Replica) string {
	if out.Sync != desc.InSync || !s.alive(out) {
		return ""
	}
	for _, n := range s.goal.Voters {
		r := desc.ReplicaOn(s.desc, n)
		if !slices.Contains(s.goal.Witnesses, n) && (r.GetSync() != desc.InSync || !s.alive(r)) {
			return fmt.Sprintf("the copy on %s is needed while %s is not in sync", node(out), n)
		}
	}
	return ""
}

// obstacle returns why a voter that has caught up cannot become the leader, or "".
func (s *state) obstacle(r *metapb.Replica) string {
	switch {
	case r.Kind == desc.Witness:
		return "it is a witness"
	case r.NeverLeads:
		return "never_lead excludes it"
	}
	return s.observed.Obstacles[id(r)]
}
