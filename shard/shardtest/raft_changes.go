package shardtest

import (
	"fmt"
)

// This file checks how a shard.Raft changes its configuration and its leader.

// leaderMoves takes the steps with which Cairn moves the leading copy to node d.
func leaderMoves(c *cluster) {
	c.bootstrap(c.a, c.b, c.c)
	old := c.put("a", ruleServe)
	moved := c.grow(c.d)
	c.put("b", ruleServe)
	c.transfer(moved)
	c.remove(old)
	c.deleteOn(old.node)
	c.awaitVoters(ruleChange, c.members...)
	c.stop(c.members[0].node) // the quorum now needs the new voter, and must not count the removed one
	c.put("c", ruleChange)
	c.transfer(moved)
	for _, key := range []string{"a", "b", "c"} {
		c.wantValue(key, key, "after the copy has moved", ruleKeepWrites)
	}
}

// transferReachesEachVoter goes around in both directions, so that a database cannot pass by choosing the next voter.
func transferReachesEachVoter(c *cluster) {
	voters := c.bootstrap(c.a, c.b, c.c)
	for step, i := range []int{0, 1, 2, 0, 2, 1, 0} {
		key := fmt.Sprint(step)
		c.put(key, ruleServe)
		c.transfer(voters[i])
		c.wantValue(key, key, "after Transfer", ruleKeepWrites)
	}
}

func learnerDoesNotVote(c *cluster) {
	c.bootstrap(c.a)
	second := c.join(c.b)
	c.stop(c.b)
	c.put("a", ruleLearner) // the only voter must not need the learner
	c.restart(c.b)
	c.promote(second)
	c.join(c.c)
	leader := c.put("b", ruleServe)
	c.stop(without(c.members, leader)[0].node)
	c.mustRefuse(leader.node, c.putRequest("c"), "while only one of two voters and a learner ran", ruleLearner)
}

func changesCanBeRepeated(c *cluster) {
	founders := c.bootstrap(c.a, c.b)
	voter := c.join(c.c)
	c.onLeader(addLearnerRequest(voter), ruleRepeatedChange)
	c.awaitVoters(ruleRepeatedChange, founders...)
	c.promote(voter)
	c.onLeader(promoteRequest(voter), ruleRepeatedChange)
	c.awaitVoters(ruleRepeatedChange, c.members...)
	for _, m := range []*member{c.join(c.d), voter} {
		c.remove(m)
		c.onLeader(removeRequest(m), ruleRepeatedChange)
		c.deleteOn(m.node)
	}
	c.awaitVoters(ruleRepeatedChange, founders...)
}

func changesFailOnFollower(c *cluster) {
	c.bootstrap(c.a, c.b)
	absent := c.newMember(c.d)
	c.forget(absent)
	learner := c.join(c.c)
	changes := []request{
		removeRequest(absent), addLearnerRequest(absent), promoteRequest(learner), removeRequest(learner),
	}
	for _, r := range changes {
		c.mustRefuse(c.c, r, "although its member is a learner", ruleOnlyLeader)
		c.mustRefuse(c.d, r, "although it has no member", ruleOnlyLeader)
	}
	c.awaitAgreement()
	for _, r := range changes {
		leader := c.awaitCaughtUp(ruleServe)
		follower, term := without(c.members, leader)[0], leader.known.Term
		if c.call(follower.node, r, refusalWait) != nil {
			continue
		}
		// The success was right if the follower had just been elected.
		c.await(ruleOnlyLeader, func() error {
			if c.status(follower).Term <= term {
				return fmt.Errorf("%s succeeded on node %s, although its member is a follower", r.name,
					follower.node.name)
			}
			return nil
		})
		return
	}
}

// isolateLeader stops all members but the leader, which it returns. The leader loses its quorum last, so that it
// usually has not noticed that yet.
func (c *cluster) isolateLeader(voters []*member) (leader *member) {
	c.Helper()
	for _, learner := range without(c.running(), voters...) {
		c.stop(learner.node)
	}
	c.stop(c.followers()[0].node)
	leader = c.put("a", ruleServe)
	c.stop(without(c.running(), leader)[0].node)
	return leader
}

const withoutQuorum = "while no other member ran"

func addLearnerWaitsForCommit(c *cluster) {
	voters := c.bootstrap(c.a, c.b, c.c)
	learner := c.newMember(c.d)
	c.start(voters...)
	c.mustRefuse(c.isolateLeader(voters).node, addLearnerRequest(learner), withoutQuorum, ruleCommit)
}

func promoteWaitsForCommit(c *cluster) {
	voters := c.bootstrap(c.a, c.b, c.c)
	learner := c.join(c.d)
	c.mustRefuse(c.isolateLeader(voters).node, promoteRequest(learner), withoutQuorum, ruleCommit)
}

func removeWaitsForCommit(c *cluster) {
	voters := c.bootstrap(c.a, c.b, c.c)
	leader := c.isolateLeader(voters)
	c.mustRefuse(leader.node, removeRequest(without(voters, leader)[0]), withoutQuorum, ruleCommit)
}

func removeOfAbsentMemberNeedsQuorum(c *cluster) {
	voters := c.bootstrap(c.a, c.b, c.c)
	absent := c.newMember(c.d)
	c.forget(absent)
	c.onLeader(removeRequest(absent), ruleRepeatedChange)
	c.mustRefuse(c.isolateLeader(voters).node, removeRequest(absent), withoutQuorum, ruleBarrier)
}
