//go:build servers

package postgres_test

import (
	"context"
	"fmt"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/agents/postgres"
	"github.com/cairndb/cairn/internal/rig"
)

const (
	showRule   = "show synchronous_standby_names"
	selectRows = "select coalesce(string_agg(v, ',' order by v), '') from t"
)

func TestInSyncSetChangesWithoutCheckpointer(t *testing.T) {
	runScript(t, 2, func(s *script) {
		s.open()
		primary, standby := s.machines[0], s.machines[1]
		primary.SignalMatching("checkpointer", syscall.SIGSTOP)
		late := s.copyFor(primary)
		s.confirmStandbys(standby)

		// An interrupted removal must not outlast the next Confirm, although that repeats the last confirmed rule.
		s.setStandbys()
		holder := primary.lockCatalog("pg_authid")
		removal := s.start(s.confirm)
		s.Await("the rule", func() error {
			return rig.Contains(primary.Read("pg/0/data/pg_replslot/postgresql.auto.conf"), "_self")
		})
		removal.interrupt()
		s.Must(holder.Close(s.Context()))
		s.confirmStandbys(standby)
		if err := s.agents[primary].Lead(s.Context(), late); err == nil {
			s.Error("Lead with an earlier generation succeeded")
		}

		s.fence(standby)
		commit := s.startCommit("insert into t values ('a')")
		s.awaitStalled(standby, commit)
		s.confirmStandbys()
		s.Must(<-commit.result)
		primary.exec("select pg_terminate_backend(pid, 10000) from pg_stat_replication", "insert into t values ('b')")
		primary.awaitValue(showRule, "cairn_self")

		s.setStandbys(standby)
		s.awaitStalled(standby, s.start(s.confirm))
	})
}

// The sender of the removed standby has not reloaded, so it would count in the place of a standby that stays.
//
//test:ci
func TestRemovedStandbyDoesNotAcknowledge(t *testing.T) {
	runScript(t, 4, func(s *script) {
		s.open()
		quick, slow, removed := s.machines[1], s.machines[2], s.machines[3]
		s.confirmStandbys(quick, slow, removed)
		s.fence(slow)
		commit := s.startCommit("insert into t values ('a')")
		s.awaitStalled(slow, commit)
		s.awaitReceipt(removed)
		s.suspendSender(removed)

		s.setStandbys(quick, slow)
		confirmation := s.start(s.confirm)
		s.leader.awaitValue(showRule, "ANY 2 (cairn_r2_e1_g0, cairn_r3_e1_g0)")
		confirmation.interrupt()
		for range 2 { // the sender has acted on the first answer when it shows the second
			s.leader.writeWAL()
			s.awaitReceipt(quick)
		}
		s.awaitStalled(slow, commit)
		s.confirmStandbys(quick)
		s.Must(<-commit.result)
	})
}

func TestStandbyIsRemovedWhileCommitBlocksLogins(t *testing.T) {
	runScript(t, 3, func(s *script) {
		s.open()
		standbys := s.others(s.leader)
		s.confirmStandbys(standbys...)
		for i, lost := range standbys {
			s.leader.awaitValue(
				"select count(*) from pg_stat_replication where application_name = 'cairn_self' and state = 'startup'",
				"1")
			s.fence(lost)
			s.awaitStalled(lost, s.startCommit("insert into t values ('a')"))
			holder := s.leader.lockCatalog("pg_authid")
			commit := s.start(func(context.Context) error {
				_, err := query(holder, "insert into t values ('b')", "commit")
				return err
			})
			s.confirmStandbys(standbys[i+1:]...)
			s.Must(<-commit.result)
		}
	})
}

func TestInterruptedLeadKeepsTheServer(t *testing.T) {
	runScript(t, 2, func(s *script) {
		s.open()
		former, next := s.machines[0], s.machines[1]
		s.confirmStandbys(next)
		former.exec("insert into t values ('a')")
		s.fence(former)
		postmaster := next.postmaster()

		s.beginEpoch(next, former)
		promotion := s.start(s.lead)
		s.Await("the epoch", func() error { return rig.Contains(next.Read("pg/0/state.json"), `"Epoch": 2`) })
		promotion.interrupt()
		repeated := s.start(s.lead)
		s.awaitStalled(former, repeated)
		repeated.interrupt()
		s.setStandbys()
		s.Must(s.lead(s.Context()))
		next.exec("insert into t values ('b')")
		next.awaitValue(selectRows, "a,b")
		if got := next.postmaster(); got != postmaster || !s.passes(next, "/primary") {
			s.Errorf("got postmaster %d and %+v, want %d as the primary", got, s.agents[next].Reports(), postmaster)
		}

		s.Must(s.agents[former].Drop(s.Context(), 0))
		ended, cancel := context.WithCancel(s.Context())
		cancel()
		if err := s.agents[former].Lead(ended, s.copyFor(former)); err == nil || len(s.agents[former].Reports()) > 0 {
			s.Errorf("a Lead whose context had ended returned %v, and left %+v", err, s.agents[former].Reports())
		}

		// Without its agent, the primary must not wait for cairn_self.
		s.Must(s.agents[next].SetPaused(s.Context(), 0, true))
		s.Must(s.agents[next].Release(s.Context()))
		next.awaitValue(showRule, "")
		next.exec("insert into t values ('c')")
	})
}

//test:ci
func TestDelayedObserverKeepsReceiving(t *testing.T) {
	runScript(t, 3, func(s *script) {
		first, second, observer := s.machines[0], s.machines[1], s.machines[2]
		s.observer, observer.config["replay_delay"], second.config["replay_delay"] = observer, "1h", "1h"
		s.open()
		s.confirmStandbys(second)
		write := func(value string) {
			s.Helper()
			s.leader.exec("select pg_switch_wal()", fmt.Sprintf("insert into t values ('%s')", value))
			s.awaitReceipt(observer)
			observer.awaitValue(selectRows, "")
		}
		write("a")
		second.awaitValue(selectRows, "a") // the setting has no effect on a standby
		first.awaitValue("select xmin is null from pg_replication_slots where slot_name = 'cairn_r3'", "t")
		observer.killPostmaster()
		s.follow(observer)
		write("b")

		// The failover discards a commit that only the observer has, and skips a timeline.
		s.fence(second)
		first.exec("set synchronous_commit = local", "insert into t values ('tail')", "select pg_switch_wal()",
			"insert into t values ('tail')")
		s.awaitReceipt(observer)
		s.fence(first)
		s.epoch++
		s.beginEpoch(second)
		s.Must(s.lead(s.Context()))
		s.follow(first, observer)
		write("c")

		s.confirmStandbys(first)
		s.Must(s.agents[second].PrepareYield(s.Context(), 0, s.epoch, s.member(first)))
		_, err := s.agents[second].Yield(s.Context(), 0, s.epoch, s.member(first))
		s.Must(err)
		s.beginEpoch(first)
		s.Must(s.lead(s.Context()))
		s.follow(observer)
		write("d")
		observer.wantLog("cloning the leader", 1)
		observer.wantLog("discarding WAL", 1)
		for path, want := range map[string]bool{
			"/observer": true, "/health": true, "/observer?lag=1MB": false, "/replica": false, "/read-only": false,
		} {
			if got := s.passes(observer, path); got != want {
				s.Errorf("%s passes: got %t, want %t", path, got, want)
			}
		}

		s.Await("the leader to know the replay lag", func() error {
			if f := s.follower(observer); !f.CaughtUp || f.BytesUnapplied < 1<<20 {
				return fmt.Errorf("got %+v", f)
			}
			return nil
		})

		// A recovery finds everything that the observer has received.
		if held := s.fence(observer); !held.Whole || held.Position.Epoch != s.epoch {
			s.Errorf("got %+v, want a whole copy on timeline %d", held, s.epoch)
		}
		observer.awaitValue(selectRows, "")
		s.observer = nil
		s.beginEpoch(observer)
		s.Must(s.lead(s.Context()))
		observer.awaitValue(selectRows, "a,b,c,d")
	})
}

func TestDelayedObserverIsRewoundAndCloned(t *testing.T) {
	runScript(t, 3, func(s *script) {
		first, second, observer := s.machines[0], s.machines[1], s.machines[2]
		s.observer, observer.config["replay_delay"] = observer, "200ms"
		s.open()
		s.fence(second)
		first.exec("insert into t values ('tail')")
		observer.awaitValue(selectRows, "tail")
		s.fence(first)
		s.beginEpoch(second)
		s.Must(s.lead(s.Context()))
		s.follow(first, observer)
		second.exec("insert into t values ('a')")
		observer.awaitValue(selectRows, "a")
		second.exec("select pg_switch_wal()", "update t set v = 'next segment'")
		observer.awaitValue(selectRows, "next segment")
		second.exec("update t set v = 'a'")
		observer.wantLog("msg=rewinding", 1)

		// The primary does not keep unlimited WAL for an observer that is away.
		s.confirmStandbys(first)
		s.fence(observer)
		s.fence(second)
		s.beginEpoch(first)
		s.Must(s.lead(s.Context()))
		settings := postgres.Settings{
			Parameters: map[string]string{"max_slot_wal_keep_size": "32MB", "wal_keep_size": "0"},
			HBA:        first.config["pg_hba"].([]string),
		}
		s.Must(s.agents[first].Reload(s.Context(), settings))
		for range 5 {
			first.writeWAL()
			first.exec("select pg_switch_wal()")
		}
		first.exec("insert into t values ('b')", "checkpoint")
		s.follow(observer)
		observer.awaitValue(selectRows, "a,b")
		observer.wantLog("cloning the leader", 2)
		observer.awaitValue("show recovery_min_apply_delay", "200ms")

		s.observer = nil
		s.confirmStandbys()
		s.follow(observer)
		observer.awaitValue("show recovery_min_apply_delay", "0")
	})
}
