//go:build servers

package postgres_test

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/rig"
)

var fullRestore = flag.Bool("full-restore", false, "change the leader 20 times, and restore to 10 random times")

// leaderChanges are the ways in which a primary loses its role. Each leaves all machines running.
var leaderChanges = []struct {
	name string
	do   func(c *cluster, p *machine)
}{
	{"crash with unarchived segments", func(c *cluster, p *machine) {
		p.SignalMatching("archiver", syscall.SIGSTOP)
		p.exec("select pg_switch_wal()", "insert into t values ('')", "select pg_switch_wal()", "delete from t")
		p.Kill()
		c.successor(p)
		p.start()
	}},
	{"switchover", func(c *cluster, p *machine) { c.transfer(c.others(p)[rand.N(2)]) }},
	{"crash of the server", func(_ *cluster, p *machine) { p.killPostmaster() }},
	{"crash of the agent", func(_ *cluster, p *machine) { p.Signal(rig.Agent, syscall.SIGKILL) }},
	{"pause of the machine", func(c *cluster, p *machine) {
		p.Suspend(rig.Node)
		p.Signal(rig.Agent|rig.Server, syscall.SIGSTOP)
		c.successor(p)
		p.Signal(rig.Agent|rig.Server, syscall.SIGCONT)
		p.Signal(rig.Node, syscall.SIGCONT)
	}},
	{"crash after archiving unreplicated WAL", func(c *cluster, p *machine) {
		p.diverge()
		p.archiveAll()
		p.Kill()
		c.successor(p)
		p.start()
	}},
	{"isolation from all but the repository", func(c *cluster, p *machine) {
		p.diverge("select pg_switch_wal()")
		p.Suspend(rig.Node) // the server, its archiver and the agent keep running
		c.successor(p).archiveAll()
		p.Signal(rig.Agent|rig.Server, syscall.SIGCONT)
		p.Signal(rig.Node, syscall.SIGCONT)
	}},
	{"loss of the data", func(c *cluster, p *machine) {
		p.Kill()
		c.Must(os.RemoveAll(p.Path("pg/0/data")))
		c.successor(p)
		p.start()
	}},
}

// timedLoad runs pgbench, and one more client that records when each of its transactions was sent and acknowledged.
type timedLoad struct {
	commits      []timedCommit // by the number in the table ledger; read it after stop
	acknowledged atomic.Int64
	stop         func()
}

type timedCommit struct{ sent, acknowledged time.Time } // acknowledged is zero if the outcome is unknown

// primaryConninfo returns a connection string with which a client finds the primary among three machines.
func (c *cluster) primaryConninfo() string {
	return fmt.Sprintf("host=%[1]s1,%[1]s2,%[1]s3 port=6432 user=%s dbname=postgres sslmode=disable "+
		"target_session_attrs=read-write connect_timeout=2", c.Subnet, superuser())
}

func (c *cluster) startTimedLoad() *timedLoad {
	conninfo, pgbench := c.primaryConninfo(), filepath.Join(*binDir, "pgbench")
	_, err := rig.Output(exec.Command(pgbench, "--initialize", conninfo))
	c.Must(err)
	c.primary().exec("create table ledger (n int primary key)")
	ctx, cancel := context.WithCancel(c.Context())
	var clients sync.WaitGroup
	l := &timedLoad{stop: func() { cancel(); clients.Wait() }}
	c.Cleanup(l.stop)
	const reconnectPause, commitPause = 100 * time.Millisecond, 10 * time.Millisecond
	clients.Go(func() {
		for ; ctx.Err() == nil; <-time.After(reconnectPause) { // each change of leader ends pgbench
			_ = exec.CommandContext(ctx, pgbench, "--no-vacuum", "--client=3",
				"--rate=100", "--time=600", conninfo).Run()
		}
	})
	clients.Go(func() {
		for ; ctx.Err() == nil; <-time.After(reconnectPause) {
			conn, err := pgx.Connect(ctx, conninfo)
			if err != nil {
				continue
			}
			for ; err == nil; <-time.After(commitPause) {
				commit := timedCommit{sent: time.Now()}
				if _, err = conn.Exec(ctx, "insert into ledger values ($1)", len(l.commits)); err == nil {
					commit.acknowledged = time.Now()
					l.acknowledged.Add(1)
				}
				l.commits = append(l.commits, commit)
			}
			_ = conn.Close(ctx)
		}
	})
	return l
}

func (l *timedLoad) awaitCommits(c *cluster) {
	want := l.acknowledged.Load() + 50
	c.Await("more commits", func() error {
		if got := l.acknowledged.Load(); got < want {
			return fmt.Errorf("got %d, want %d", got, want)
		}
		return nil
	})
}

// check verifies that the primary has every transaction that was acknowledged by a time, and none that committed later.
func (l *timedLoad) check(c *cluster, at time.Time) {
	c.Helper()
	p, found, required := c.primary(), map[string]bool{}, 0
	for n := range strings.FieldsSeq(p.exec("select string_agg(n::text, ' ') from ledger")) {
		found[n] = true
	}
	for n, commit := range l.commits {
		switch has := found[fmt.Sprint(n)]; {
		case has && commit.sent.After(at):
			c.Fatalf("the restore to %s has transaction %d, which was sent at %s", at, n, commit.sent)
		case commit.acknowledged.IsZero() || commit.acknowledged.After(at):
		case !has:
			c.Fatalf("the restore to %s lacks transaction %d, which was acknowledged at %s", at, n, commit.acknowledged)
		default:
			required++
		}
	}
	p.awaitValue(`select count(*) from (select xmin x from ledger union all select xmin from pgbench_history) commits
		where pg_xact_commit_timestamp(x) > '`+at.Format(time.RFC3339Nano)+"'", "0")
	p.awaitValue(`select (select sum(delta) from pgbench_history) = all (
		select sum(abalance) from pgbench_accounts union select sum(tbalance) from pgbench_tellers
		union select sum(bbalance) from pgbench_branches)`, "t")
	c.Logf("at %s: all %d acknowledged transactions, %d that had no answer yet, and %s of pgbench",
		at.Format(time.StampMilli), required, len(found)-required, p.exec("select count(*) from pgbench_history"))
}

func TestRestoreAfterChangesOfLeader(t *testing.T) {
	changes, restores := 2, 1
	if *fullRestore {
		changes, restores = 20, 10
	}
	c := startCluster(t, func(m *machine) {
		withRepository(m)
		m.parameters["track_commit_timestamp"] = "on"
	})
	load := c.startTimedLoad()
	c.primary().backUp() // the only one
	load.awaitCommits(c)
	start := time.Now()
	for i := range changes {
		const sqlTimeline = "select left(pg_walfile_name(pg_current_wal_lsn()), 8)"
		change, p := leaderChanges[i%len(leaderChanges)], c.healthy()
		timeline := p.exec(sqlTimeline)
		t.Logf("timeline %s on %s: %s", timeline, p.Name, change.name)
		change.do(c, p)
		c.Await("a new timeline", func() error {
			if next, err := c.primary().query(sqlTimeline); err != nil || next != timeline {
				return err
			}
			return fmt.Errorf("still on timeline %s", timeline)
		})
		load.awaitCommits(c)
	}
	load.stop()
	end := time.Now()
	restoreTo := func(at time.Time) {
		c.healthy()
		c.restore("--to-time", at.Format(time.RFC3339Nano))
		load.check(c, at)
		for _, m := range c.machines {
			c.Must(os.RemoveAll(m.awaitFiles("pg/0/data.cairn-kept-*", 1)[0]))
		}
	}
	for range restores {
		restoreTo(start.Add(rand.N(end.Sub(start))))
	}
	restoreTo(end) // needs every timeline

	p := c.healthy()
	p.exec("insert into t values ('after the restore')")
	p.Kill()
	c.successor(p).exec("insert into t values ('after the failover')")
	p.start()
	c.healthy()
	c.restore("--latest")
	load.check(c, time.Now())
	c.awaitRows("after the failover,after the restore")

	out, err := c.primary().pgbackrest("verify", "--output=text", "--verbose")
	c.Must(err)
	t.Log(out)
	c.Must(rig.Contains(out, "status: ok"))
}
