//go:build servers && linux

package scenario

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
)

const (
	group  = "kv"
	shards = 48
)

// story is a cluster with its clients and its judge.
type story struct {
	*cluster
	load  *load
	judge *judge
}

func TestGrowthFaultsAndRecoveries(t *testing.T) {
	c := newCluster(t)
	db1, db2, db3 := c.add("a"), c.add("b"), c.add("c")
	c.retry("node", "ls")
	c.cairn("shard-group", "create", group, "--shards", fmt.Sprint(shards), "--replication", "self-electing", "--wait")
	s := &story{c, newLoad(c), startJudge(c)}
	stopLoad := s.load.run(t.Context())
	defer func() { stopLoad() }()

	var db4, db5, db6, db7 *machine
	s.step("three nodes", func() {})
	s.step("grow to seven", func() {
		db4, db5, db6, db7 = c.add("a"), c.add("b"), c.add("c"), c.add("a")
		s.awaitCopiesOn(db4, db5, db6, db7)
		if events := c.cairn("events", "--kind", "refused"); strings.Contains(events, "has stopped") {
			t.Errorf("the deletion of a member counts as a failure:\n%s", events)
		}
	})
	s.step("cut off a zone", func() {
		// A move within a zone passes through four voters, which do not survive its loss (see known-problems.md).
		c.cairn("policy", "set", "balance=off")
		defer c.cairn("policy", "set", "balance=default")
		s.judge.await("the end of all moves", (*sample).checkSettled)
		mend := c.cutOff("c")
		s.judge.awaitVerdict(verdict{lacking: shards})
		c.must(s.load.useEachShard(t.Context()))
		mend()
	})
	s.step("a node dies", func() { s.replaceDead(db2) })
	s.step("a copy is deleted", func() { s.loseLeadersCopy() })
	s.step("an address changes", func() {
		db5.process.Stop(syscall.SIGKILL) // it is alone in its zone, so all shards need it
		c.assignHost(db5)
		c.start(db5)
	})
	s.step("decommission", func() {
		c.cairn("node", "decommission", db7.name, "--wait")
		s.judge.await("the deletion of its members", func(now *sample) error { return now.wantCopies(db7, 0, 0) })
		db7.process.Stop(syscall.SIGTERM)
	})
	stopLoad()
	s.load.check(c)

	// A recovery may lose the writes that its survivor lacks. With the clients stopped there are none, so the history
	// must stay linearizable.
	s.step("lose a majority", func() { s.recoverCluster([]*machine{db1, db4}, []*machine{db3, db5, db6}) })
	s.step("lose most copies of a shard", s.recoverShard)
	s.load.check(c)
}

// step takes an action, and waits until all shards are whole and serve, and the status says so.
func (s *story) step(name string, action func()) {
	s.Helper()
	began := time.Now()
	action()
	s.judge.awaitVerdict(verdict{kept: true})
	s.retry("status", "--check")
	s.must(s.load.useEachShard(s.Context()))
	s.Logf("%s: %.0f s; %s", name, time.Since(began).Seconds(), s.judge.report())
}

// copiesOn returns the number of members that a machine has.
func (s *sample) copiesOn(m *machine) (n int) {
	for _, t := range s.shards {
		for _, h := range t.members {
			if h.machine == m {
				n++
			}
		}
	}
	return n
}

func (s *sample) wantCopies(m *machine, least, most int) error {
	if n := s.copiesOn(m); n < least || n > most {
		return fmt.Errorf("%s has %d members, want %d to %d", m.name, n, least, most)
	}
	return nil
}

// checkSettled returns an error unless each shard has exactly its three members, and all of them work.
func (s *sample) checkSettled() error {
	for i, t := range s.shards {
		if len(t.members) != copies || len(t.working) != copies || len(t.leader.Members) != copies {
			return fmt.Errorf("shard %d is not settled: %+v", i, t.members)
		}
	}
	return nil
}

// awaitCopiesOn waits until each of some new machines has at least a quarter of the shards.
func (s *story) awaitCopiesOn(machines ...*machine) {
	s.judge.await("the new copies", func(now *sample) error {
		err := now.checkSettled()
		for _, m := range machines {
			err = errors.Join(err, now.wantCopies(m, shards/4, shards))
		}
		return err
	})
}

// replaceDead kills a machine. The status must count exactly its shards as lacking, until Cairn replaces the copies.
func (s *story) replaceDead(m *machine) {
	s.judge.await("the end of all moves", (*sample).checkSettled)
	m.process.Stop(syscall.SIGKILL)
	s.judge.await("a true count of the missing copies", func(now *sample) error {
		if v := now.real(); now.shown() != v || v.lacking == 0 || v.unavailable > 0 {
			return fmt.Errorf("Cairn shows %+v, and the databases %+v", now.shown(), v)
		}
		return nil
	})
	s.must(s.load.useEachShard(s.Context()))
	s.cairn("policy", "set", "replace_after=10s")
	s.judge.awaitVerdict(verdict{kept: true})
	s.cairn("policy", "set", "replace_after=default")
	s.retry("node", "rm", m.name, "--yes-it-is-dead", m.name)
}

// loseLeadersCopy deletes the copy of a shard's leader. Its member must return under a new ID.
func (s *story) loseLeadersCopy() {
	var lost *holding
	for _, t := range s.judge.await("the end of all moves", (*sample).checkSettled).shards {
		if t.leader.machine != s.machines[0] { // the judge asks that one
			lost = t.leader
		}
	}
	s.restartWithout(int(lost.Shard), lost.machine)
	s.judge.await("a new member", func(now *sample) error {
		for _, h := range now.shards[lost.Shard].members {
			if h.Member == lost.Member {
				s.Fatalf("member %d of shard %d has started again without its log", h.Member, h.Shard)
			}
		}
		return now.checkSettled()
	})
}

// awaitEqualLogs waits until the members of each shard have the same log. The clients must have stopped.
func (s *story) awaitEqualLogs() *sample {
	return s.judge.await("equal logs", func(now *sample) error {
		for _, t := range now.shards {
			for _, h := range t.members {
				if h.LastIndex != t.members[0].LastIndex {
					return fmt.Errorf("the logs differ: %+v", t.members)
				}
			}
		}
		return now.checkSettled()
	})
}

// recoverCluster destroys two of the three zones, and follows docs/how-to/troubleshoot/majority-lost.md.
func (s *story) recoverCluster(survivors, lost []*machine) {
	s.awaitEqualLogs()
	var names []string
	for _, m := range lost {
		m.process.Stop(syscall.SIGKILL)
		s.must(os.RemoveAll(s.dir(m)))
		names = append(names, m.name)
	}
	s.judge.await("the loss of all shards", func(now *sample) error {
		if now.shown().kept || now.real().unavailable < shards {
			return fmt.Errorf("Cairn shows %+v, and the databases %+v", now.shown(), now.real())
		}
		return nil
	})

	s.cairn("snapshot", "save", filepath.Join(s.TempDir(), "db1.snap"), "--local")
	plan := filepath.Join(s.TempDir(), "plan.json")
	s.cairn("recover", "plan", plan, "--lost", strings.Join(names, ","))
	for _, m := range survivors {
		m.process.Stop(syscall.SIGTERM)
		s.cairn("recover", "apply", plan, "--store", filepath.Join(s.dir(m), "cairn"))
		s.start(m)
	}
	s.must(s.load.useEachShard(s.Context()))
	for _, name := range names {
		s.retry("node", "rm", name, "--yes-it-is-dead", name)
	}
	s.awaitCopiesOn(s.add("b"), s.add("c"))
	s.retry("debug", "check")
	events := s.cairn("events", "--kind", "possible-loss")
	for i := range shards {
		s.must(rig.Contains(events, fmt.Sprintf(" %s/%d ", group, i)))
	}
}

// recoverShard deletes two copies of a shard on nodes that keep running, and follows the same guide.
func (s *story) recoverShard() {
	var lost []*machine
	for _, h := range s.awaitEqualLogs().shards[0].members {
		if h.machine.zone != "a" {
			lost = append(lost, h.machine)
		}
	}
	s.restartWithout(0, lost...)
	s.judge.awaitVerdict(verdict{unavailable: 1})
	s.must(rig.Contains(s.cairn("status"), "NOT KEPT: 48 shards, 1 of 3 copies working at worst",
		"unavailable: 1 of 48 shards (kv/0)", "cairn shard recover kv/0 --dry-run"))
	s.must(rig.Contains(s.retry("shard", "recover", group+"/0", "--dry-run"), "any write after", "incomplete"))
	s.cairn("shard", "recover", group+"/0", "--accept-data-loss")
}
