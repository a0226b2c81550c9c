package shardtest

// This file checks how a shard.Raft continues from one survivor.

// recoverKeepsLog recovers from a follower, which may not have learned that the last write has committed.
func recoverKeepsLog(c *cluster) {
	c.bootstrap(c.a, c.b, c.c)
	c.put("a", ruleServe)
	c.stop(c.followers()[0].node)
	leader := c.put("b", ruleServe)
	c.stop(leader.node)
	c, survivor := c.recoverOn(c.running()[0].node)
	c.crash(survivor.node)
	c.restart(survivor.node)
	c.wantMember(survivor, "after Recover and a crash", ruleRecover)
	c.awaitVoters(ruleRecover, survivor)
	c.wantValue("a", "a", "after Recover", ruleRecover)
	c.wantValue("b", "b", "after Recover", ruleRecover)
	c.put("c", ruleRecover)
	c.transfer(c.grow(c.d))
	for _, key := range []string{"a", "b", "c"} {
		c.wantValue(key, key, "after it has joined a recovered cluster", ruleKeepWrites)
	}
}

// recoverRunsOnce repeats the Start of a survivor that is no longer alone. A second recovery would split the cluster.
func recoverRunsOnce(c *cluster) {
	c.bootstrap(c.a, c.b)
	c.stop(c.b)
	c, survivor := c.recoverOn(c.a)
	c.awaitVoters(ruleRecover, survivor)
	c.grow(c.c)
	c.put("a", ruleServe)
	c.stop(c.c)
	c.start(survivor)
	c.restart(c.a)
	c.start(survivor)
	watch(func() bool {
		const when = "alone, after its Start with the mode Recover was repeated"
		c.mustRefuse(c.a, c.putRequest("b"), when, ruleRepeatedStart)
		return false
	})
	c.restart(c.c)
	c.awaitVoters(ruleRepeatedStart, c.members...)
	c.wantValue("a", "a", "after Start with the mode Recover was repeated", ruleRepeatedStart)
}

func recoverPromotesLearner(c *cluster) {
	c.bootstrap(c.a)
	c.put("a", ruleServe)
	c.awaitLog(c.join(c.b))
	c.stop(c.a)
	c, survivor := c.recoverOn(c.b)
	c.awaitVoters(ruleRecover, survivor)
	c.wantValue("a", "a", "after Recover of a learner", ruleRecover)
	c.put("b", ruleRecover)
}

// recoverWorksWithoutLog recovers on node a, whose member has never reached a leader, and on node b, which has none.
func recoverWorksWithoutLog(c *cluster) {
	c.start(c.newMember(c.a))
	for _, n := range []*raftNode{c.a, c.b} {
		recovered, survivor := c.recoverOn(n)
		recovered.awaitVoters(ruleRecover, survivor)
		recovered.put("a", ruleRecover)
	}
}

// formerClusterIsIgnored lets the lost majority return after a recovery. It elects a leader, and both clusters then
// send messages to the nodes of the other.
func formerClusterIsIgnored(former *cluster) {
	old := former.bootstrap(former.a, former.b, former.c)
	former.stop(former.c)
	former.put("a", ruleServe)
	former.stop(former.b)
	c, survivor := former.recoverOn(former.a)
	c.awaitVoters(ruleRecover, survivor)
	old[0].started = false
	c.restart(c.b, c.c)
	former.put("former", ruleServe)

	m := c.newMember(c.b)
	c.addLearner(m)
	c.mustStayBehind(m, "although its node still runs a member of the former cluster", ruleIdentity)
	former.awaitBehind(old[0], "although its node has recovered the shard", ruleIdentity)
	c.put("b", ruleIdentity)
	c.wantValue("former", "", "after a write to the former cluster", ruleIdentity)
	former.wantValue("b", "", "after a write to the recovered cluster", ruleIdentity)

	c.deleteOn(c.b)
	c.start(m)
	c.promote(m)
	c.transfer(m)
	const when = "after it has left the former cluster"
	c.wantValue("a", "a", when, ruleKeepWrites)
	c.wantValue("b", "b", when, ruleKeepWrites)
	c.wantValue("former", "", when, ruleDelete)
}
