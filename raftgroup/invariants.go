package raftgroup

import (
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// maxCheckedReplicas limits the loops that checkInvariants examines, because it visits every replica in every step.
const maxCheckedReplicas = 200

// checkInvariants asserts what holds between two steps.
func (l *Loop) checkInvariants() {
	if len(l.groups)+len(l.hibernated) > maxCheckedReplicas {
		return
	}
	var leaders, awake, candidates int
	for id, g := range l.groups {
		assert.Debug(l.hibernated[id] == nil, "a replica is both awake and hibernated")
		g.checkInvariants()
		if g.leading {
			leaders++
		}
		if g.leading && !g.quiescent() {
			awake++
		}
		if g.campaigning {
			candidates++
		}
	}
	for _, r := range l.hibernated {
		if r.leading {
			leaders++
		}
	}
	assert.Debug(l.leaders == leaders && l.awake == awake, "the count of leaders is wrong")
	assert.Debug(l.candidates == candidates, "the count of candidates is wrong")
}

func (g *group) checkInvariants() {
	assert.Debug(!g.destroyed && !g.ready, "a group is destroyed or ready after the step")
	assert.Debug(len(g.proposals.pending) == 0 && g.staged == nil, "a proposal or a snapshot was not passed to Raft")
	assert.Debug(g.deadline <= min(g.nextTick, g.electionAt, g.readsExpireAt, g.hibernateAt, g.barrierExpiresAt),
		"a timer of a group is earlier than its place in the heap")
	assert.Debug(g.leading || g.fortification.live || g.queued || g.electionAt != base.Never,
		"a follower has neither a leader that it fortifies, nor an election timer")
	assert.Debug(g.leading || !g.lease.visible, "readers have the lease of a replica that does not lead")
	assert.Debug(len(g.reads.waiting)+len(g.reads.rounds) == 0 || g.readsExpireAt != base.Never,
		"a pending read has no timeout")
	assert.Debug(g.barriers == nil || g.leading && len(g.barriers.holders) > 0 && g.barrierExpiresAt != base.Never,
		"writes wait for a barrier that never ends")
}
