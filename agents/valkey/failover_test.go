//go:build servers

package valkey_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

//test:ci
//test:sanitizers
func TestSwitchoverLosesNothingAndCopiesNothing(t *testing.T) {
	c := startCluster(t, 3)
	w := c.startWriter()
	fullCopies := func() (all []string) {
		for _, m := range c.machines {
			all = append(all, m.info("sync_full"))
		}
		return all
	}
	before := fullCopies()
	for range 4 {
		next := c.machines[(slices.Index(c.machines, c.settle(0))+1)%3]
		c.transfer(next)
		w.awaitProgress()
		if got := c.settle(0); got != next {
			t.Fatalf("got the primary on %s, want it on %s", got.Name, next.Name)
		}
	}
	w.wantAll()
	if after := fullCopies(); !slices.Equal(after, before) {
		t.Errorf("the full copies that each server has sent: got %v, want still %v", after, before)
	}
	if out := c.Cairn("events", "--kind", "possible-loss"); strings.Contains(out, "valkey/0") {
		t.Errorf("a switchover has reported a loss:\n%s", out)
	}
}

//test:ci
func TestSilentPrimaryGetsDefaultWaitOfCluster(t *testing.T) {
	c := startCluster(t, 3)
	old := c.settle(0)
	resume := old.Suspend(rig.All)
	c.awaitPrimary(old)
	resume()
	c.AwaitOutput("events --all --shard valkey/0", "failover_after is ")
	c.Must(rig.Contains(c.Cairn("events", "--all", "--shard", "valkey/0"), "failover_after is 1.5s"))
}

//test:ci
func TestEmptyRestartedPrimaryWipesNothing(t *testing.T) {
	c := startCluster(t, 3)
	w := c.startWriter()
	for range 2 {
		old := c.settle(0)
		c.Must(os.RemoveAll(old.Path("valkey/0/data/dump.rdb")))
		old.Signal(rig.Server, syscall.SIGKILL)
		c.awaitPrimary(old)
		w.awaitProgress()
	}
	c.settle(0)
	w.wantConfirmed()
}

// A primary is alone with some writes when it is suspended. It must not be killed, must refuse clients when it wakes,
// and must save those writes before it follows.
//
//test:ci
func TestFormerPrimaryRefusesClientsAndSavesItsWrites(t *testing.T) {
	c := startCluster(t, 3)
	old := c.settle(0)
	conn, err := c.dialServer(old.IP + ":6379")
	c.Must(err)
	defer conn.Close()
	c.do("SET", "color", "red")
	old.agent("cli", "--", "acl", "setuser", replicationUserOf(old), "off")
	old.agent("cli", "--", "client", "kill", "type", "replica")
	_, err = conn.Do("SET", "unreplicated", "yes")
	c.Must(err)
	c.Acknowledged("unreplicated")
	pid := old.pids("valkey/0/server.pid")
	old.Signal(rig.Server, syscall.SIGSTOP)
	c.awaitPrimary(old)
	c.do("SET", "color", "blue")

	old.Signal(rig.Agent, syscall.SIGSTOP) // so that only the module can refuse the read
	c.Must(errors.Join(conn.Send("GET", "color"), conn.Flush()))
	old.Signal(rig.Server, syscall.SIGCONT)
	if color, err := redis.String(conn.Receive()); err == nil {
		t.Errorf("the former primary has answered %q, want an error", color)
	}
	old.Signal(rig.Agent, syscall.SIGCONT)

	c.settle(0)
	if now := old.pids("valkey/0/server.pid"); !slices.Equal(now, pid) {
		t.Errorf("the former primary has the pid %v, want still %v", now, pid)
	}
	c.AwaitOutput("events --kind possible-loss", "a snapshot at")
	c.AwaitOutput("shard kept ls", old.Path("valkey/0/data.cairn-kept-"))
	snapshots, _ := filepath.Glob(filepath.Join(c.Dir, "*/valkey/0/data.cairn-kept-*/dump.rdb"))
	if len(snapshots) != 1 {
		t.Fatalf("got the snapshots %v, want one", snapshots)
	}
	if text, err := os.ReadFile(snapshots[0]); !strings.Contains(string(text), "unreplicated") {
		t.Errorf("%s lacks the key that only the former primary had (%v)", snapshots[0], err)
	}
}

// A group starts from a file that records no position. When a server later crashes and loads that file
// again, it must not pass for a copy with all writes.
//
//test:ci
func TestSeedFileDoesNotPassForLaterData(t *testing.T) {
	seed := startServer(t)
	seed.must(seed.conn.Do("CAIRN.LEAD", 1))
	seed.grant(1, time.Minute)
	seed.must(seed.conn.Do("SET", "imported", "yes"))
	seed.must(seed.conn.Do("SAVE"))
	file, err := os.ReadFile(filepath.Join(seed.dir, "dump.rdb"))
	c := newCluster(t, 3)
	c.Must(err)
	for _, m := range c.machines {
		c.Must(os.MkdirAll(m.Path("valkey/0/data"), 0o700))
		m.Write("valkey/0/data/dump.rdb", string(file))
		m.MayLoseCopy() // a replica sets the file aside
	}
	c.start()
	c.create()
	w := c.startWriter()
	w.stop()
	old := c.settle(0)
	c.Await("the agent to see the last write", func() error {
		if !strings.Contains(old.agent("status"), " "+old.info("master_repl_offset")+" ") {
			return errors.New("it reports another offset")
		}
		return nil
	})
	old.Signal(rig.Server, syscall.SIGKILL)
	c.awaitPrimary(old)
	w.wantConfirmed()
	if got, _ := redis.String(c.do("GET", "imported"), nil); got != "yes" {
		t.Errorf("the imported key: got %q", got)
	}
}

//test:ci
func TestKilledAgentsKeepDataInMemory(t *testing.T) {
	c := startCluster(t, 3)
	w := c.startWriter()
	servers := func() (all []int) {
		for _, m := range c.machines {
			all = append(all, m.pids("valkey/0/server.pid")...)
		}
		return all
	}
	before := servers()
	w.stop()
	c.do("WAIT", 2, 0)
	for _, m := range c.machines {
		m.Signal(rig.Agent, syscall.SIGKILL)
	}
	c.settle(0)
	w.wantConfirmed()
	if after := servers(); !slices.Equal(after, before) {
		t.Errorf("got the servers %v, want still %v", after, before)
	}
}

func TestRestartsOfAllMachines(t *testing.T) {
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.config["parameters"] = map[string]string{"appendonly": "yes", "appendfsync": "always", "save": ""}
	}
	c.start()
	c.create()
	for _, restart := range []struct {
		name string
		stop func(*machine)
	}{
		{"orderly", (*machine).shutDown},
		{"crash", (*machine).Kill},
		{"second-crash", (*machine).Kill},
		{"orderly-after-crash", (*machine).shutDown},
	} {
		c.do("SADD", "restarts", restart.name)
		for _, m := range c.machines {
			m.awaitJournal(restart.name)
		}
		for _, m := range c.machines {
			restart.stop(m)
		}
		c.start()
		c.settle(0)
		if found, _ := redis.Bool(c.do("SISMEMBER", "restarts", restart.name), nil); !found {
			t.Fatalf("%s: the last write is lost", restart.name)
		}
	}
	if count, _ := redis.Int(c.do("SCARD", "restarts"), nil); count != 4 {
		t.Errorf("got %d writes, want 4", count)
	}
}

// Without persistence, the data is lost, but the shard must serve again without an operator, and report the loss.
//
//test:ci
func TestCrashOfAllServersWithoutFiles(t *testing.T) {
	c := startCluster(t, 3)
	c.startWriter().stop()
	old := c.settle(0)
	epoch := old.report(0).Epoch
	c.MayLoseAll()
	for _, m := range c.machines {
		m.Signal(rig.Server, syscall.SIGSTOP)
	}
	for _, m := range c.machines {
		m.Signal(rig.Server, syscall.SIGKILL)
	}
	c.Await("a later epoch", func() error {
		if old.report(0).Epoch == epoch {
			return errors.New("the epoch is unchanged")
		}
		return nil
	})
	c.settle(0)
	c.startWriter().wantAll()
	c.AwaitOutput("events --kind possible-loss", "valkey/0")
}

func TestFullDiskOfPrimaryCausesFailover(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("SKIPPED: a small file system needs root")
	}
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.config["parameters"] = map[string]string{"appendonly": "yes"}
		data := m.Path("valkey/0/data")
		c.Must(os.MkdirAll(data, 0o700))
		_, err := rig.Output(exec.Command("mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", data))
		c.Must(err)
		c.Cleanup(func() { _ = exec.Command("umount", "--lazy", data).Run() })
	}
	c.start()
	c.create()
	old := c.settle(0)
	w := c.startWriter()
	old.awaitJournal(writerKey)
	old.MayFailOver()
	if os.WriteFile(old.Path("valkey/0/data/ballast"), make([]byte, 16<<20), 0o600) == nil {
		t.Fatal("the disk is not full")
	}
	c.awaitPrimary(old)
	w.awaitProgress()
	c.AwaitOutput("shard show valkey/0", old.Name)
	c.Must(os.Remove(old.Path("valkey/0/data/ballast")))
	c.settle(0)
	w.wantConfirmed()
}

// awaitJournal waits until the server's append-only file has a text, and the agent knows that the file is complete.
func (m *machine) awaitJournal(text string) {
	m.cluster.Helper()
	m.cluster.Await("the append-only file", func() error {
		record, _ := os.ReadFile(m.Path("valkey/0/data/cairn.json"))
		if !strings.Contains(string(record), `"journaled": true`) || m.info("aof_rewrite_in_progress") != "0" {
			return fmt.Errorf("%s has no complete file", m.Name)
		}
		return exec.Command("grep", "-rqa", text, m.Path("valkey/0/data/appendonlydir")).Run()
	})
	ctx := m.cluster.Context()
	m.cluster.Must(tasks.Wait(ctx, 2*tasks.UpkeepInterval)) // the agent stores the position once in this time
}

func replicationUserOf(primary *machine) string {
	users := strings.Fields(primary.agent("cli", "--", "acl", "users"))
	return users[slices.IndexFunc(users, func(u string) bool { return strings.Count(u, "-") == 2 })]
}
