package shardtest

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/cairndb/cairn/shard"
)

// This file checks that a shard.Raft reports its state truthfully, and in time.

// caughtUpFollowsMember makes no write while a member is stopped, so that the member still has the whole log.
func caughtUpFollowsMember(c *cluster) {
	c.bootstrap(c.a, c.b, c.c)
	learner := c.newMember(c.d)
	c.addLearner(learner)
	c.mustStayBehind(learner, "although it has not started", ruleCaughtUp)
	c.start(learner)
	c.awaitCaughtUp(ruleJoin, learner)
	for _, m := range []*member{c.followers()[0], learner} {
		c.stop(m.node)
		c.awaitBehind(m, "although it is stopped", ruleCaughtUp)
		c.restart(m.node)
		c.start(m)
		c.awaitCaughtUp(ruleRestart, m)
	}
}

func learnerCatchesUpUnderLoad(c *cluster) {
	db := c.bootstrap(c.a)[0].node.db
	ctx, cancel := context.WithCancel(c.Context())
	var writers sync.WaitGroup
	defer writers.Wait()
	defer cancel()
	for i := range writerCount {
		writers.Go(func() {
			for ctx.Err() == nil {
				if db.Put(ctx, c.shard, fmt.Sprint(i), "value") != nil {
					<-time.After(pollInterval)
				}
			}
		})
	}
	learner := c.newMember(c.b)
	c.start(learner)
	c.addLearner(learner)
	c.awaitCaughtUp(ruleCaughtUp, learner)
}

// statusRanksLogs compares two survivors as a recovery does. Each runs alone, and only one has the last write.
func statusRanksLogs(c *cluster) {
	c.bootstrap(c.a, c.b, c.c)
	stale := c.followers()[0]
	c.awaitLog(stale)
	c.stop(stale.node)
	fresh := without(c.running(), c.put("a", ruleServe))[0]
	c.stop(c.a, c.b, c.c)
	c.restart(stale.node)
	c.await(ruleLog, func() error {
		if c.status(stale).LastIndex == 0 {
			return fmt.Errorf("%v reports no log after a restart", stale)
		}
		return nil
	})
	c.stop(stale.node)
	c.restart(fresh.node)
	c.await(ruleLog, func() error {
		if st := c.status(fresh); compareLogs(st, stale.known) <= 0 {
			return fmt.Errorf("%v reports index %d of term %d, and %v, which lacks a write, index %d of term %d",
				fresh, st.LastIndex, st.LastTerm, stale, stale.known.LastIndex, stale.known.LastTerm)
		}
		return nil
	})
	c.restart(stale.node)
	c.wantValue("a", "a", "after a restart", ruleRestart)
	c.awaitLeader(ruleBytes, func(st shard.RaftStatus) error {
		if st.Bytes <= 0 {
			return fmt.Errorf("the leader reports %d bytes after a write", st.Bytes)
		}
		return nil
	})
}

func compareLogs(a, b shard.RaftStatus) int {
	return cmp.Or(cmp.Compare(a.LastTerm, b.LastTerm), cmp.Compare(a.LastIndex, b.LastIndex))
}

// changesAreNotified changes one thing at a time, so that no notification can stand in for a missing one.
func changesAreNotified(c *cluster) {
	c.awaitsNotify = true
	voters := c.bootstrap(c.a, c.b, c.c)
	c.awaitAgreement()
	m := c.newMember(c.d)
	c.addLearner(m)
	c.start(m)
	c.awaitCaughtUp(ruleJoin, m)
	c.promote(m)
	c.transfer(voters[0])
	c.stop(c.d)
	c.awaitBehind(m, "although it is stopped", ruleCaughtUp)
	c.remove(m)
	c.restart(c.c) // its member now runs without a function Notify, until the next Start
	c.start(voters[2])
	c.transfer(voters[2])
	c.awaitAgreement()
}
