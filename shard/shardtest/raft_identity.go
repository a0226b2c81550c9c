package shardtest

import (
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/shard"
)

// This file checks that the messages of a shard.Raft reach the right member, and no other.

func memberChangesAddress(c *cluster) {
	voters := c.bootstrap(c.a, c.b, c.c)
	moved := voters[2]
	c.stop(c.c)
	c.awaitBehind(moved, "although it is stopped", ruleCaughtUp)
	c.c.endpoint = freeport.Address(c)
	c.restart(c.c)
	c.start(voters...)
	c.awaitCaughtUp(rulePeers, moved)
	c.stop(c.b)
	c.put("a", rulePeers)

	// Cairn gives the member up, but the quorum still needs it. Its restart ends the existing connections.
	c.forget(moved)
	c.start(voters[0])
	c.members = voters
	c.restart(c.c)
	c.put("b", rulePeers)
	c.transfer(voters[0])
	c.put("c", rulePeers)
}

// allMembersChangeAddresses leaves no quorum at the addresses in the log. Each node gets the address of another node,
// so a new member then has the address that the log has for a founder.
func allMembersChangeAddresses(c *cluster) {
	voters := c.bootstrap(c.a, c.b, c.c)
	c.put("a", ruleServe)
	c.stop(c.a, c.b, c.c, c.d)
	c.a.endpoint, c.b.endpoint, c.c.endpoint, c.d.endpoint = c.b.endpoint, c.c.endpoint, c.d.endpoint, c.a.endpoint
	c.restart(c.a, c.b, c.c, c.d)
	for _, m := range voters {
		m.mode, m.voters = shard.Join, nil // as Cairn calls Start once a shard has had a leader
	}
	c.start(voters...)
	c.awaitCaughtUp(rulePeers, voters...)
	c.wantValue("a", "a", "after all addresses have changed", rulePeers)
	c.transfer(c.grow(c.d))
	c.put("b", rulePeers)
}

// loseDisk restarts a follower's node with an empty directory. The configuration still has its member.
func (c *cluster) loseDisk(m *member) {
	c.Helper()
	c.stop(m.node)
	c.awaitBehind(m, "although it is stopped", ruleCaughtUp)
	m.node.dir, m.started = c.TempDir(), false
	c.Cleanup(func() { c.stop(m.node) }) // before the new directory is removed
	c.restart(m.node)
}

// messagesForEarlierMemberAreIgnored replaces a member that has lost its data. If its successor answered in its place,
// the leader would count votes and entries that the lost member has forgotten.
func messagesForEarlierMemberAreIgnored(c *cluster) {
	lost := c.bootstrap(c.a, c.b, c.c)[2]
	c.put("a", ruleServe)
	c.loseDisk(lost)
	c.forget(lost)
	successor := c.newMember(c.c)
	c.start(successor)
	c.mustStayEmpty(successor, "although the leader only knows an earlier member on that node", ruleIdentity)
	c.awaitBehind(lost, "although another member runs in its place", ruleIdentity)
	c.onLeader(removeRequest(lost), ruleChange)
	c.addLearner(successor)
	c.promote(successor)
	c.transfer(successor)
	c.wantValue("a", "a", "after a lost member was replaced", ruleKeepWrites)
}

// messagesOfDroppedGroupAreIgnored creates a group again, whose members have the same IDs as before. Nodes a and b have
// missed the drop.
func messagesOfDroppedGroupAreIgnored(c *cluster) {
	dropped := c.bootstrap(c.a, c.b, c.c)[2]
	c.loseDisk(dropped)
	recreated := c.newCluster(c.shard, c.id+1, c.firstMember)
	recreated.newMember(c.a)
	recreated.newMember(c.b)
	m := recreated.newMember(c.c)
	recreated.start(m)
	c.put("a", ruleServe)
	recreated.mustStayEmpty(m, "although only a leader with another Cluster runs", ruleIdentity)
	c.awaitBehind(dropped, "although a member with another Cluster runs in its place", ruleIdentity)
}
