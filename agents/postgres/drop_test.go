//go:build servers

package postgres_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard"
)

// toolsVariable passes the directory of the tools to the process that rerunUnprivileged starts.
const toolsVariable = "CAIRN_TEST_TOOLS"

// The test calls the agents itself, so that both groups have the same leader, epoch and replica numbers.
func TestStandbyOfDroppedGroupDoesNotAcknowledge(t *testing.T) {
	t.Parallel()
	if os.Geteuid() == 0 {
		rerunUnprivileged(t)
		return
	}
	c, ctx := newCluster(t, 3), t.Context()
	leader, stale, fresh := c.machines[0].openAgent(), c.machines[1].openAgent(), c.machines[2].openAgent()
	members := []shard.Member{
		{Replica: 1, Voter: true, Endpoint: c.machines[0].config["listen"].(string)},
		{Replica: 2, Voter: true},
		{Replica: 3, Voter: true},
	}
	copyOf := func(group, replica uint64) shard.Copy {
		return shard.Copy{
			GroupID: group, Replica: replica, Epoch: 1, Leader: members[0], Members: members,
			Server:        shard.ServerInfo{History: 1},
			FailoverAfter: func() time.Duration { return 0 },
			HasLease:      func() bool { return true }, Notify: func() {},
		}
	}
	led := make(chan error, 1) // Lead returns when a standby has acknowledged a commit
	lead := func(group uint64) { led <- leader.Lead(ctx, copyOf(group, 1)) }
	follow := func(a *postgres.Agent, group uint64) {
		t.Helper()
		c.Await("an acknowledgement", func() error {
			// Repeat the call as Cairn would, in case the standby's task has failed.
			if err := a.Follow(ctx, copyOf(group, 3)); err != nil || len(led) == 0 {
				return errors.Join(err, errors.New("Lead has not returned"))
			}
			return nil
		})
		c.Must(<-led)
	}
	go lead(1)
	follow(stale, 1)

	c.Must(leader.Drop(ctx, 0))
	go lead(2)
	c.Await("the old standby to notice the new group", func() error {
		if len(led) > 0 {
			t.Fatalf("Lead returned %v, although only a standby of the dropped group runs", <-led)
		}
		c.machines[0].writeWAL() // a clone becomes whole only when it has passed its former position
		status, err := stale.Status(ctx)
		return errors.Join(err, rig.Contains(fmt.Sprint(status), "was dropped"))
	})
	follow(fresh, 2)
}

// The same server is adopted twice, so the standby of the first group can stream from the leader of the second.
func TestStandbyOfDroppedGroupDoesNotAcknowledgeAfterAdoption(t *testing.T) {
	runScript(t, 3, func(s *script) {
		ctx, primary, fresh, stale := s.Context(), s.machines[0], s.machines[1], s.machines[2]
		data := primary.ownDir("old") + "/main"
		primary.adopt(data)
		for _, m := range s.machines {
			withoutModule(m)
			s.agents[m] = m.openAgent()
		}
		primary.byHand("initdb", "-D", data, "--auth=trust", "--no-sync")
		primary.byHand("pg_ctl", "start", "-D", data, "-l", primary.Path("old/log"),
			"-o", fmt.Sprintf("-p %d -h %s -k %s", primary.port, primary.IP, primary.Path("old")))
		primary.exec("create table t (v text)")
		s.beginEpoch(primary, fresh, stale)
		adopt := func(group uint64, standby *machine) {
			copyFor := func(m *machine) shard.Copy {
				c := s.copyFor(m)
				c.GroupID, c.Mode.All = group, false
				return c
			}
			led := s.start(func(ctx context.Context) error { return s.agents[primary].Lead(ctx, copyFor(primary)) })
			defer led.cancel()
			s.Await("the adoption", func() error {
				if err := s.agents[standby].Follow(ctx, copyFor(standby)); err != nil || len(led.result) == 0 {
					return errors.Join(err, errors.New("Lead has not returned"))
				}
				return nil
			})
			s.Must(<-led.result)
		}
		adopt(1, stale)
		s.Must(s.agents[primary].SetPaused(ctx, 0, true))
		s.Must(s.agents[primary].Release(ctx))
		s.Must(s.agents[primary].Drop(ctx, 0))
		adopt(2, fresh)

		s.fence(fresh)
		commit := s.startCommit("insert into t values ('a')")
		s.Await("the old standby to have the commit", func() error {
			got, err := primary.query(`
				select exists (select from pg_stat_activity where wait_event = 'SyncRep')
				       and exists (select from pg_stat_replication where flush_lsn >= pg_current_wal_flush_lsn())`)
			if len(commit.result) > 0 {
				t.Fatalf("the commit returned %v, although only a standby of the dropped group runs", <-commit.result)
			}
			return errors.Join(err, rig.Contains(got, "t"))
		})
		if got := primary.exec("select count(*) from pg_stat_activity where wait_event = 'SyncRep'"); got != "1" {
			t.Errorf("got %s commits that wait for standbys, want 1", got)
		}
		s.Await("the log", func() error {
			return rig.Contains(primary.Read("pg/agent.log"), "standby of a dropped group")
		})
	})
}

// rerunUnprivileged runs the test as the user of the servers, because PostgreSQL refuses to run as root.
func rerunUnprivileged(t *testing.T) {
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	program := filepath.Join(tools, t.Name()) // that user cannot reach the original
	if _, err := rig.Output(exec.Command("install", "-m", "755", self, program)); err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command("runuser", "-u", "postgres", "--", program, "-test.run", "^"+t.Name()+"$", "-bin-dir", *binDir)
	cmd.Dir, cmd.Env = "/", append(os.Environ(), toolsVariable+"="+tools)
	if out, err := rig.Output(cmd); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
}

// openAgent runs the machine's agent in this process, without a Cairn node.
func (m *machine) openAgent() *postgres.Agent {
	m.port = 6532 // the process that started this one may use the same addresses
	m.config["listen"] = fmt.Sprint(m.IP, ":", m.port)
	m.config["unresponsive_after"] = patience.String()
	m.writeConfig()
	cfg, err := postgres.ReadConfig(m.Path("postgres.yaml"))
	m.cluster.Must(errors.Join(err, os.Mkdir(m.Path("pg"), 0o755)))
	log, err := os.Create(m.Path("pg/agent.log"))
	m.cluster.Must(err)
	a, err := postgres.Open(m.cluster.Context(), cfg, slog.New(slog.NewTextHandler(log, nil)))
	m.cluster.Must(err)
	m.cluster.Cleanup(func() { m.cluster.Must(errors.Join(a.Close(context.Background()), log.Close())) })
	return a
}

// writeWAL commits a record on the server of openAgent, if it is up. It connects like the agent, which needs no lease.
func (m *machine) writeWAL() {
	conn, err := pgx.Connect(m.cluster.Context(),
		"port=6532 dbname=postgres application_name=cairn-postgres synchronous_commit=local host="+m.Path("pg"))
	if err == nil {
		defer conn.Close(context.Background())
		_, _ = query(conn, "select pg_logical_emit_message(true, 'test', '')") // the caller repeats it
	}
}
