//go:build servers

package postgres_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/internal/rig"
)

// startWithSpare returns a shard on three machines, and a fourth machine. Each has its programs and its data volume.
func startWithSpare(t *testing.T) (c *cluster, primary, spare *machine) {
	t.Parallel()
	c = newCluster(t, 3)
	start := func(m *machine) {
		m.config["bin_dir"] = m.LinkPrograms(*binDir)
		m.Mount("pg", 1024)
		c.Must(exec.Command("chown", superuser(), m.Path("pg")).Run())
		m.start()
	}
	for _, m := range c.machines {
		start(m)
	}
	c.create()
	c.Cairn("policy", "set", "balance=off", "replace_after=1h")
	primary = c.healthy()
	primary.exec("create table t (v text)", "insert into t values ('kept')")
	spare = c.newMachine(c.Add())
	start(spare)
	c.AwaitNodes()
	return c, primary, spare
}

// The clone takes longer than replace_after, and is not given up for that.
//
//test:ci
func TestDeadDatabaseOnLiveNodeIsReplaced(t *testing.T) {
	c, primary, spare := startWithSpare(t)
	dead, before := c.others(primary)[0], c.Copies()
	c.Cairn("policy", "set", "snapshot_rate=2MiB")
	dead.BreakProgram("postgres")
	dead.killPostmaster()
	c.AwaitDeadCopy()

	c.ShortenReplaceAfter()
	c.AwaitOutput("shard show pg/0 -o json", "the copy is being cloned")
	if dead.Read("pg/0/data/PG_VERSION") == "" && spare.check("/replica") != nil {
		t.Error("the old data was deleted before the new copy worked")
	}
	c.AwaitReplacement(before)
	spare.awaitValue("select v from t", "kept")
	spare.wantLog("cloning the leader", 1)
	if n := strings.Count(c.Cairn("events", "--all", "--shard", "pg/0"), rig.BrokenProgram); n > 5 {
		t.Errorf("got %d events about one dead server, want no event for each attempt to start it", n)
	}
	c.machines = append(c.others(dead), spare)
	c.healthy().exec("insert into t values ('later')")
	c.awaitRows("kept,later")
}

func TestVersionThatKillsEveryServerCopiesAndDeletesNothing(t *testing.T) {
	c, _, spare := startWithSpare(t)
	before := c.Copies()
	repairs := []func(){spare.BreakProgram("postgres")}
	for _, m := range c.machines {
		repairs = append(repairs, m.BreakProgram("postgres"))
		m.Write("pg/0/data/marker", "the original directory")
		c.Must(os.Chmod(m.Path("pg/0/data/marker"), 0o644))
	}
	for _, m := range c.machines {
		m.killPostmaster()
	}
	c.AwaitOutput("status", "PROBLEM", rig.BrokenProgram)
	c.ShortenReplaceAfter()
	c.WantAlways("no copying and no deletion", func() error {
		for _, m := range c.machines {
			if m.Read("pg/0/data/marker") == "" {
				return fmt.Errorf("%s has lost its data", m.Name)
			}
		}
		if now := c.Copies(); !slices.Equal(now, before) || strings.Contains(spare.Read("pg/agent.log"), "cloning") {
			return fmt.Errorf("got copies on the nodes %v, want %v, and no clone", now, before)
		}
		return nil
	})
	c.Cairn("policy", "set", "replace_after=1h") // the machines are not repaired at the same instant
	for _, repair := range repairs {
		repair()
	}
	c.awaitRows("kept")
}

// One standby loses each server soon after it has started to stream, and the server of the other is suspended.
func TestCrashLoopIsDownAndSuspendedStandbyIsRestarted(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.config["unresponsive_after"] = "3s" })
	c.Cairn("policy", "set", "balance=off")
	standbys := c.others(c.healthy())
	c.Await("the report of the crash loop", func() error {
		// The endpoint still answers for a moment after a kill, when the server may have no PID file.
		if pid := standbys[0].postmaster(); pid != 0 && standbys[0].check("/replica") == nil {
			standbys[0].SignalPIDs(syscall.SIGKILL, pid)
		}
		out, err := c.Try("status")
		return errors.Join(err, rig.Contains(out, "the server keeps crashing"))
	})
	c.AwaitOutput("status", "No problems found")

	suspended := standbys[1].postmaster()
	standbys[1].Signal(rig.Server, syscall.SIGSTOP)
	c.Await("another server", func() error {
		if pid := standbys[1].postmaster(); pid == suspended || pid == 0 {
			return errors.New("there is none")
		}
		return nil
	})
	c.AwaitOutput("status", "No problems found")
	c.transfer(standbys[1])
}

// The test slows the work down by suspending its process most of the time, so that the agent can observe it.
func TestRecoveryAndRewindReportProgress(t *testing.T) {
	c := startCluster(t, nil)
	c.Cairn("policy", "set", "balance=off")
	primary := c.healthy()
	const rows = "insert into t select md5(i::text) from generate_series(1, 1000000) i"
	awaitWork := func(text string, find func() []int) {
		c.Helper()
		ctx, cancel := context.WithCancel(t.Context())
		var slowing sync.WaitGroup
		defer slowing.Wait()
		defer cancel()
		slowing.Go(func() {
			for ctx.Err() == nil {
				for _, pid := range find() {
					if pid > 0 && syscall.Kill(pid, syscall.SIGSTOP) == nil {
						rig.Sleep(ctx, 300*time.Millisecond)
						_ = syscall.Kill(pid, syscall.SIGCONT) // it may have been killed
					}
				}
				rig.Sleep(ctx, 10*time.Millisecond)
			}
		})
		c.AwaitOutput("shard show pg/0 -o json", text)
	}
	serverOf := func(m *machine) server.Server { return server.Server{Data: m.Path("pg/0/data")} }

	standby := c.others(primary)[0]
	primary.exec(rows)
	standby.killPostmaster()
	awaitWork("the server replays its WAL", func() []int { return []int{serverOf(standby).StartupProcess().PID} })
	c.healthy()

	primary.exec("checkpoint")
	primary.diverge("update t set v = 'changed' where v < '4'")
	primary.killPostmaster()
	tools := func() []int { return slices.Collect(maps.Keys(serverOf(primary).ToolEfforts())) }
	awaitWork("the copy is being rewound", tools)
	c.healthy()
}
