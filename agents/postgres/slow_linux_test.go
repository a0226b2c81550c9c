//go:build servers

package postgres_test

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// These tests make a small database as slow as a huge one: strace delays the system calls with which a process uses the
// disk. With -slow=15m, each wait lasts three times as long as the longest limit that it has ever had.

var slowFor = flag.Duration("slow", time.Minute, "how long the tests of slow work delay it")

// startSlowCluster returns a cluster that replaces a copy without progress after a third of the delay.
func startSlowCluster(t *testing.T) *cluster {
	needProgram(t, "strace")
	c := startCluster(t, func(m *machine) { m.config["bin_dir"] = m.LinkPrograms(*binDir) })
	c.Cairn("policy", "set", "balance=off", "replace_after="+(*slowFor/3).String())
	return c
}

// delayCalls delays some system calls of a process and of its future children. At least 300 of them must remain.
func (m *machine) delayCalls(pid int, calls string) (undo func()) {
	m.cluster.Helper()
	// The first calls of a new process are those of the dynamic linker.
	inject := fmt.Sprintf("inject=%s:when=40+:delay_enter=%d", calls, (*slowFor / 200).Microseconds())
	tracer := m.Spawn(exec.Command("strace", "-f", "-o", os.DevNull, "-e", "trace="+calls, "-e", inject,
		"-p", strconv.Itoa(pid)), "strace.log")
	m.cluster.Await("strace", func() error {
		if !tracer.Running() {
			m.cluster.Skip("SKIPPED: ", m.Read("strace.log"))
		}
		return rig.Contains(m.Read("strace.log"), fmt.Sprint("Process ", pid, " attached"))
	})
	return func() { tracer.Stop(syscall.SIGTERM) }
}

// runBefore makes a program of LinkPrograms run a shell command first, if it gets the given first argument.
func (m *machine) runBefore(name, argument, command string) {
	path := m.Path("bin/" + name)
	original, err := os.Readlink(path)
	script := fmt.Sprintf("#!/bin/sh\ncase $1 in %s) %s; esac\nexec %s \"$@\"\n", argument, command, original)
	m.cluster.Must(errors.Join(err, os.WriteFile(path+".new", []byte(script), 0o755), os.Rename(path+".new", path)))
}

// holdProgram makes the next run of a program of LinkPrograms with a first argument wait. The result waits for that
// run, calls delayCalls for it, and lets it continue.
func (m *machine) holdProgram(name, argument string) (delay func(calls string) (undo func())) {
	c, gate := m.cluster, m.ownDir("gate")
	m.runBefore(name, argument, fmt.Sprintf("echo $$ >%s/pid; until [ -e %[1]s/open ]; do sleep 0.1; done", gate))
	return func(calls string) func() {
		var pid int
		c.Await("a run of "+name, func() error {
			_, err := fmt.Sscan(m.Read("gate/pid"), &pid)
			return err
		})
		defer m.Write("gate/open", "")
		return m.delayCalls(pid, calls)
	}
}

func (m *machine) findProcess(title string) (found int) {
	m.cluster.Helper()
	m.cluster.Await("the process "+title, func() error {
		for _, pid := range m.PIDs(rig.Server) {
			if strings.Contains(process.ReadState(pid).Title, title) {
				found = pid
				return nil
			}
		}
		return errors.New("there is none")
	})
	return found
}

// outlast checks that Cairn knows of the progress of some work, both at its start and after the delay.
func (c *cluster) outlast(work string) {
	c.Helper()
	end := time.After(*slowFor)
	c.AwaitOutput("shard show pg/0 -o json", work)
	<-end
	c.AwaitOutput("shard show pg/0 -o json", work)
}

func (m *machine) wipe() {
	m.Kill()
	m.Write("pg/agent.log", "")
	m.cluster.Must(os.RemoveAll(m.Path("pg/0/data")))
	m.start()
}

func TestSlowSyncOfCloneIsAwaited(t *testing.T) {
	c := startSlowCluster(t)
	standby := c.others(c.primary())[0]
	delay := standby.holdProgram("pg_basebackup", "--pgdata")
	standby.wipe()
	undo := delay("fsync")
	c.outlast("the clone is being synced")
	undo()
	c.healthy()
	standby.wantLog("cloning the leader", 1)
}

func TestSlowCheckpointOfSourceIsAwaited(t *testing.T) {
	c := startSlowCluster(t)
	p := c.primary()
	standby := c.others(p)[0]
	p.exec("insert into t select repeat('x', 1000) from generate_series(1, 5000)")
	undo := p.delayCalls(p.findProcess("checkpointer"), "pwrite64,pwritev")
	standby.wipe()
	c.outlast("the source of the copy writes a checkpoint")
	undo()
	c.healthy()
	standby.wantLog("cloning the leader", 1)
}

func TestSlowCheckpointBeforeHandOverIsAwaited(t *testing.T) {
	c := startSlowCluster(t)
	p := c.primary()
	next := c.others(p)[0]
	p.exec(sqlFillSegment)
	undo := p.delayCalls(p.findProcess("checkpointer"), "pwrite64,pwritev")
	go func() { _, _ = c.Try("shard", "transfer", "pg/0", "--to", next.Name) }() // it may stop waiting
	c.outlast("the primary writes a checkpoint for a hand-over")
	undo()
	c.Await("the hand-over", func() error { return next.check("/primary") })
}

func TestCloneOutlastsSlowReceiptOfItsWAL(t *testing.T) {
	p := newPacedClone(t, nil)
	p.Cairn("policy", "set", "snapshot_rate=2MiB")
	p.wipeStandby()
	var children []int
	p.Await("the child of pg_basebackup", func() error {
		for _, pid := range p.standby.PIDs(rig.Server) {
			if strings.Contains(process.ReadState(pid).Title, "pg_basebackup") {
				children = append(children, process.Children(pid)...)
			}
		}
		return rig.Contains(fmt.Sprint(len(children) > 0), "true")
	})
	p.standby.SignalPIDs(syscall.SIGSTOP, children...)
	<-time.After(30 * time.Second) // three times wal_sender_timeout
	p.standby.SignalPIDs(syscall.SIGCONT, children...)
	p.Cairn("policy", "set", "snapshot_rate=1GiB")
	p.wantComplete()
}

func TestSlowRewindIsAwaited(t *testing.T) {
	c := startSlowCluster(t)
	old := c.primary()
	old.diverge()
	old.Kill()
	c.successor(old).exec("insert into t values ('a')")
	delay := old.holdProgram("pg_rewind", "--target-pgdata")
	old.Write("pg/agent.log", "")
	old.start()
	undo := delay("fsync")
	c.outlast("the copy is being rewound")
	undo()
	c.awaitRows("a")
	old.wantLog("msg=rewinding", 1)
	old.wantLog("cloning the leader", 0)
}

const sqlFillSegment = "insert into t select repeat('x', 1000) from generate_series(1, 8000)"

func TestSlowCrashRecoveryIsAwaited(t *testing.T) {
	needProgram(t, "strace")
	c, m := startAlone(t, func(m *machine) { m.config["bin_dir"] = m.LinkPrograms(*binDir) })
	m.exec("select pg_switch_wal()", "checkpoint", sqlFillSegment)
	delay := m.holdProgram("postgres", "-D")
	m.Write("pg/0/server.log", "")
	m.killPostmaster()
	undo := delay("pread64")
	c.outlast("the server replays its WAL")
	undo()
	c.primary().awaitValue("select count(*) from t", "8000")
	if starts := strings.Count(m.Read("pg/0/server.log"), "starting PostgreSQL"); starts != 1 {
		t.Errorf("the server has started %d times, want once", starts)
	}
}

// The time for the checks before a promotion ends between two queries, so the session stays open.
func TestSlowCheckOfSettingsDoesNotPreventPromotion(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.config["bin_dir"] = m.LinkPrograms(*binDir) })
	old := c.healthy()
	for _, m := range c.others(old) {
		m.runBefore("postgres", "-C", "sleep 4 >&- 2>&-")
		m.exec("alter system set max_files_per_process = 999", "select pg_reload_conf()")
		m.awaitValue("select count(*) from pg_settings where pending_restart", "1")
	}
	old.Kill()
	c.successor(old).wantLog("promoting the server without its pending restart", 1)
}

func TestSlowReplayOfSuccessorIsAwaited(t *testing.T) {
	c := startSlowCluster(t)
	old := c.primary()
	old.exec("select pg_switch_wal()")
	var undo []func()
	for _, m := range c.others(old) {
		undo = append(undo, m.delayCalls(m.findProcess("startup"), "pread64"))
		m.Write("pg/agent.log", "")
	}
	old.exec(sqlFillSegment)
	old.Kill()
	c.outlast("the server replays its WAL")
	for _, f := range undo {
		f()
	}
	c.successor(old).awaitValue("select count(*) from t", "8000")
	for _, m := range c.others(old) {
		m.wantLog("killing the primary", 0)
	}
}

func TestSlowRestoreIsAwaited(t *testing.T) {
	const segmentTime = 5 * time.Second
	c, m := startAlone(t, func(m *machine) {
		withCommands(m)
		commands := m.config["backup"].(map[string]any)["commands"].(map[string]string)
		commands["archive"] = fmt.Sprintf("test ! -e %s || sleep %.0f; %s",
			m.Path("slow"), segmentTime.Seconds(), commands["archive"])
		commands["restore"] += fmt.Sprintf(" && for i in $(seq %.0f); do echo >>$PGDATA/padding; sleep 1; done",
			slowFor.Seconds())
	})
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	m.Write("slow", "")
	backlog := min(*slowFor, 140*time.Second) // three times the limit of the wait for the archiver
	m.writeSegments(int(backlog / segmentTime))
	target := m.exec("truncate t", "insert into t values ('a')", "select pg_current_wal_lsn()")
	m.exec("insert into t values ('b')")
	c.MayReportLoss() // the restore keeps the former data
	done := make(chan error, 1)
	go func() {
		_, err := rig.Output(exec.CommandContext(t.Context(), m.Program,
			"shard", "restore", "pg/0", "--wait", "--to-lsn", target, "--host", m.Host()))
		done <- err
	}()
	select {
	case err := <-done:
		c.Must(err)
	case <-time.After(2*backlog + *slowFor + patience):
		t.Fatal("the restore has not ended")
	}
	c.primary().awaitValue("select string_agg(v, ',') from t", "a")
}
