package selfelecting

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// This file makes the database's configuration follow the descriptor.
//
// Promotions come first, so that a swap does not lower the number of working voters. Removals precede additions,
// because a new member may have the address of the one that it replaces. A member that is down holds up no other step.

// slot is the state of the only learner that some databases allow.
type slot struct {
	holder    uint64
	contested wait // another member needs the slot
	evictions int
}

// CompletesSwap reports whether the range should stay in its joint configuration, because the database is still
// replacing the same voter. So a move is usually complete in the database when Cairn reports it as done. The wait is
// limited, because the range must be able to replace a new copy that has failed.
func (m *Member) CompletesSwap(f Facts) bool {
	if !f.Serves() || !desc.Joint(f.Descriptor) || m.swap.lasted(f.Now) >= swapPatience {
		return false
	}
	return slices.ContainsFunc(f.Descriptor.Replicas, func(r *metapb.Replica) bool {
		isVoter := f.Local.progressOf(desc.MemberID(r)).Voter
		return r.Role == metapb.ReplicaRole_REPLICA_ROLE_INCOMING && !isVoter ||
			isLeaving(r) && isVoter && r.ReplicaId != uint64(f.Replica)
	})
}

// reconcile returns the next change of the configuration. An Idle step has a Reason if a change remains.
func (m *Member) reconcile(f Facts) Step {
	if f.Local.progressOf(f.Local.Member).Member == 0 {
		return Step{Reason: "the leader has not reported its members"}
	}
	unwanted := unwantedMembers(f)
	m.swap.observe(f.Now, desc.Joint(f.Descriptor) || len(unwanted) > 0)
	for _, r := range f.Descriptor.Replicas {
		p := f.Local.progressOf(desc.MemberID(r))
		if shouldVote(r) && !p.Voter && p.CaughtUp && !m.delaysPromotion(f, r) {
			return changeOf(f, Promote, r)
		}
	}
	var waitReason string
	for _, p := range unwanted {
		reason := m.whyMemberMustStay(f, p)
		if reason == "" {
			return Step{Action: Remove, Member: p.Member}
		}
		waitReason = reason
	}
	if m.CompletesSwap(f) {
		waitReason = cmp.Or(waitReason, desc.MembersChanging)
	}
	step := m.addMissing(f)
	if step.Action == Idle {
		step.Reason = cmp.Or(waitReason, step.Reason)
	}
	return step
}

// delaysPromotion reports whether a learner must wait during a swap, because its node is down. The database may
// need seconds to notice a failure of that machine. If the outgoing voter has failed with it, as in the loss of their
// zone, the promotion would leave the shard without a quorum.
func (m *Member) delaysPromotion(f Facts, r *metapb.Replica) bool {
	return f.isDown(r) && m.swap.running && m.swap.lasted(f.Now) < swapPatience
}

// unwantedMembers returns the members that have no replica, or an outgoing or displaced one. It omits the leader, which
// hands over before the range completes the swap.
func unwantedMembers(f Facts) []Progress {
	return slices.DeleteFunc(slices.Clone(f.Local.Members), func(p Progress) bool {
		r := desc.ReplicaOfMember(f.Descriptor, p.Member)
		return p.Member == f.Local.Member || r != nil && !isLeaving(r) && !f.isDisplaced(r)
	})
}

// whyMemberMustStay returns why an unwanted member cannot be removed yet, or "".
func (m *Member) whyMemberMustStay(f Facts, p Progress) string {
	lacksVote := func(r *metapb.Replica) bool { return shouldVote(r) && !f.Local.progressOf(desc.MemberID(r)).Voter }
	awaitsSuccessor := slices.ContainsFunc(f.Descriptor.Replicas, lacksVote) && m.swap.lasted(f.Now) < swapPatience
	if p.Voter && p.CaughtUp && awaitsSuccessor {
		return fmt.Sprintf("member %d stays until its successor has caught up", p.Member)
	}
	if p.Voter && p.CaughtUp && f.lacksVotersWithout(p) {
		return fmt.Sprintf("member %d stays, because fewer than half of the wanted voters would remain", p.Member)
	}
	return f.Local.checkQuorumWithout(p.Member)
}

// lacksVotersWithout reports whether removing a voter would leave fewer than half as many as the descriptor lists.
func (f *Facts) lacksVotersWithout(leaving Progress) bool {
	wanted, remaining := 0, 0
	for _, r := range f.Descriptor.Replicas {
		if shouldVote(r) {
			wanted++
		}
	}
	for _, p := range f.Local.Members {
		if p.Voter && p.Member != leaving.Member {
			remaining++
		}
	}
	return 2*remaining < wanted
}

// checkQuorumWithout returns why the leader depends on a member, or "" if a majority of the other voters has caught up.
func (s *Status) checkQuorumWithout(member uint64) string {
	voters, caughtUp := 0, 0
	for _, p := range s.Members {
		if !p.Voter || p.Member == member {
			continue
		}
		voters++
		if p.CaughtUp || p.Member == s.Member {
			caughtUp++
		}
	}
	if 2*caughtUp > voters {
		return ""
	}
	return fmt.Sprintf("without member %d, only %d of %d voters would be up to date", member, caughtUp, voters)
}

// addMissing returns the step that adds a replica's member as a learner.
func (m *Member) addMissing(f Facts) Step {
	var missing []*metapb.Replica
	for _, r := range f.Descriptor.Replicas {
		if !isLeaving(r) && !f.isDisplaced(r) && f.Local.progressOf(desc.MemberID(r)).Member == 0 {
			missing = append(missing, r)
		}
	}
	if len(missing) == 0 {
		m.slot = slot{}
		return Step{}
	}
	next := slices.MinFunc(missing, func(a, b *metapb.Replica) int {
		return cmp.Or(cmp.Compare(f.handicap(a), f.handicap(b)), cmp.Compare(desc.MemberID(a), desc.MemberID(b)))
	})
	holder := slices.IndexFunc(f.Local.Members, func(p Progress) bool { return !p.Voter })
	if !f.SingleLearner || holder < 0 {
		return changeOf(f, AddLearner, next)
	}
	return m.slot.contest(f, f.Local.Members[holder].Member, next)
}

// handicap is 1 if a replica's member cannot catch up now, and otherwise 0.
func (f *Facts) handicap(r *metapb.Replica) int {
	if f.isDown(r) || f.peer(r).Endpoint == "" {
		return 1
	}
	return 0
}

// contest returns the step of a leader whose only learner keeps another member waiting. That learner may never catch
// up, so it must give way eventually. Its new ID puts it at the end of the queue. The patience doubles each time, so
// that a learner that is merely slow gets enough time.
func (s *slot) contest(f Facts, holder uint64, next *metapb.Replica) Step {
	if s.holder != holder {
		s.holder, s.contested = holder, wait{}
	}
	s.contested.observe(f.Now, f.handicap(next) == 0)
	patience := base.Backoff{Min: minLearnerPatience, Max: maxLearnerPatience}.After(s.evictions + 1)
	r := desc.ReplicaOfMember(f.Descriptor, holder)
	if r == nil || !s.contested.running || !f.isDown(r) && s.contested.lasted(f.Now) < patience {
		return Step{Reason: fmt.Sprintf("the copy on %s waits, because the database allows only one learner",
			base.NodeID(next.NodeId))}
	}
	return Step{Action: Renew, Member: holder, Reason: "another copy needs the only place of a learner"}
}

// OnRenewed records that a Renew step of Next has succeeded.
func (m *Member) OnRenewed() { m.slot.evictions++ }

// changeOf returns a step that needs the endpoint of a replica.
func changeOf(f Facts, a Action, r *metapb.Replica) Step {
	if p := f.peer(r); p.Endpoint != "" {
		return Step{Action: a, Peer: p}
	}
	return Step{Reason: fmt.Sprintf("the database's endpoint on %s is unknown", base.NodeID(r.NodeId))}
}

func (f *Facts) isDown(r *metapb.Replica) bool {
	return slices.Contains(f.Down, base.ReplicaID(r.ReplicaId))
}

// isDisplaced reports whether a new node has taken over the endpoint of a replica's node. The range keeps the former
// replica until the new one has caught up. But its member must go first, because two members cannot share an address.
func (f *Facts) isDisplaced(r *metapb.Replica) bool {
	endpoint := f.peer(r).Endpoint
	return endpoint != "" && f.isDown(r) && slices.ContainsFunc(f.Descriptor.Replicas, func(o *metapb.Replica) bool {
		return o.ReplicaId > r.ReplicaId && f.peer(o).Endpoint == endpoint
	})
}

func isLeaving(r *metapb.Replica) bool { return r.Role == metapb.ReplicaRole_REPLICA_ROLE_OUTGOING }

// observe starts or ends the wait.
func (w *wait) observe(now base.Instant, holds bool) {
	if holds != w.running {
		*w = wait{since: now, running: holds}
	}
}

// lasted returns the duration of the wait, or 0 if there is none.
func (w *wait) lasted(now base.Instant) time.Duration {
	if !w.running {
		return 0
	}
	return now.Sub(w.since)
}
