//go:build servers

package postgres_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// The steps are those of docs/how-to/postgres/back-up.md. The restored server must keep its address when
// the agent restarts it.
func TestRestoreFromBackup(t *testing.T) {
	c := startCluster(t, nil)
	source := c.primary()
	source.exec("insert into t values ('saved')")
	backup := source.ownDir("backup") + "/data"
	source.byHand("pg_basebackup", "-h", source.Path("pg"), "-p", "6432",
		"-D", backup, "--checkpoint=fast", "--no-sync")
	for _, m := range c.machines {
		m.Kill()
	}

	c = newCluster(t, 3)
	for _, m := range c.machines {
		m.adopt(m.ownDir("old") + "/data")
	}
	p := c.machines[0]
	data := p.Path("old/data")
	p.byHand("mv", backup, data)
	p.byHand("rm", "-f", data+"/standby.signal", data+"/postgresql.auto.conf")
	p.byHand("pg_ctl", "start", "-D", data, "-l", p.Path("old/log"), "-t", "90",
		"-o", fmt.Sprintf("-h %s -p 6432 -k %s", p.IP, p.Path("old")))
	for _, m := range c.machines {
		m.start()
	}
	c.create()
	c.awaitRows("saved")
	c.transfer(c.machines[1])
	c.awaitRows("saved")
	p.awaitValue("show unix_socket_directories", p.Path("old"))
}

func TestUpdateRestartsStandbys(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	programs := filepath.Join(c.Dir, "programs") // with the name bin, PostgreSQL would look for its libraries beside it
	update := func() {
		t.Helper()
		_, err := rig.Output(exec.Command("cp", "--remove-destination", filepath.Join(*binDir, "postgres"), programs))
		c.Must(err)
	}
	_, err := rig.Output(exec.Command("cp", "--recursive", "--symbolic-link", *binDir, programs))
	c.Must(errors.Join(err, os.Chmod(programs, 0o755)))
	c.Must(os.Symlink(filepath.Join(*binDir, "../lib"), filepath.Join(c.Dir, "lib"))) // for a relative run path
	update()
	for _, m := range c.machines {
		m.config["bin_dir"] = programs
		m.start()
	}
	c.create()
	awaitUpdated := func(machines []*machine) {
		t.Helper()
		for _, m := range machines {
			c.Await("the new program on "+m.Name, func() error {
				program, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", m.postmaster()))
				if err == nil && filepath.Base(program) != "postgres" {
					err = errors.New("it runs " + program)
				}
				return err
			})
		}
	}
	p := c.healthy()
	update()
	awaitUpdated(c.others(p))
	c.AwaitOutput("shard show pg/0", "an update of PostgreSQL: applied when the server restarts at its next hand-over")
	c.transfer(c.others(c.healthy())[0])
	awaitUpdated(c.machines)
}

func TestRestartedStandbyReportsItsPosition(t *testing.T) {
	c := startCluster(t, nil)
	p := c.healthy()
	m := c.others(p)[0]
	written := p.exec("select pg_current_wal_flush_lsn()")
	checkPosition := func() error {
		var report struct{ LSN string }
		c.Await("a standby", func() error {
			body, err := m.get("/replica")
			return errors.Join(err, json.Unmarshal([]byte(body), &report))
		})
		if p.exec(fmt.Sprintf("select ('%s'::pg_lsn >= '%s')::text", report.LSN, written)) != "true" {
			return fmt.Errorf("got position %s, want at least %s", report.LSN, written)
		}
		return nil
	}
	c.Await("the WAL", checkPosition)
	before := m.postmaster()
	m.killPostmaster()
	c.Await("another server", func() error {
		if out, err := m.query("select count(*) from pg_stat_wal_receiver where status = 'streaming'"); out != "1" ||
			m.postmaster() == before {
			return errors.Join(err, errors.New("no new server streams"))
		}
		return nil
	})
	c.Must(checkPosition())
}

func TestRestartCommandReplacesAgent(t *testing.T) {
	c := startCluster(t, func(m *machine) { // the command fails if the stopped node starts another agent
		m.Flags = []string{
			"--restart-command",
			fmt.Sprintf("%[1]s stop %[2]s && sleep 2 && ! %[1]s status %[2]s",
				filepath.Join(tools, "cairn-postgres"), m.Path("postgres.yaml")),
		}
	})
	m := c.others(c.primary())[0]
	m.StopNode(syscall.SIGTERM) // the next node finds an agent that it has not started
	m.start()
	c.healthy()
	c.Await("the restart", func() error { // skips a node that still counts as down
		out, err := c.Try("restart", "--nodes", m.Name, "--wait", "--settle", "1s",
			"--bake", "3s", "--deadline", "90s", "--max-slowdown", "0")
		return errors.Join(err, rig.Contains(out, "1 of 1 nodes changed"),
			rig.Contains(m.Read("pg/agent.log"), "stopping the servers"))
	})
}

func TestServerThatDoesNotListenDoesNotLead(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	deaf, other := c.others(p)[0], c.others(p)[1]
	deaf.parameters["listen_addresses"] = ""
	c.Await("the reload", func() error { _, err := deaf.agent("reload"); return err })
	c.AwaitOutput("shard show pg/0", "the server does not listen on "+deaf.IP)

	// Only that copy and the primary have the last commit, so Cairn chooses it first.
	other.Kill()
	p.exec("insert into t values ('a')")
	p.Kill()
	other.start()
	c.Await("the refusal", func() error {
		return rig.Contains(deaf.Read("cairn.log"), "cannot lead: the server does not listen")
	})
}

// Like a full disk, a lack of slots keeps a new copy from starting.
func TestPrimaryWithoutRoomForSlotHandsOver(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["max_replication_slots"] = 3 })
	p := c.primary()
	p.exec("select pg_create_physical_replication_slot('last')")
	standbys := c.others(p)
	c.add().start()
	c.Await("the move", func() error {
		_, err := c.Try("shard", "move", "pg/0", "--to", standbys[0].Name+","+standbys[1].Name+",db4")
		return err
	})
	c.AwaitOutput("shard show pg/0", "a copy waits for its slot: all replication slots are in use")
	c.Await("the hand-over", func() error {
		// The standbys lack the slot last, which is an obstacle as soon as they notice it.
		_, _ = c.Try("shard", "transfer", "pg/0", "--to", standbys[0].Name, "--force")
		return rig.Contains(p.Read("pg/agent.log"), "handing over")
	})
	c.Await("the new copy", func() error { return c.machines[3].check("/health") })
}

func TestCloneAfterRebootObeysSnapshotRate(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.start()
	}
	c.AwaitOutput("policy set snapshot_rate=32MiB") // early, so that every node has stored it before the reboot
	c.create()
	m := c.others(c.healthy())[0]
	m.Kill()
	m.Write("pg/agent.log", "")
	c.Must(os.RemoveAll(m.Path("pg/0/data")))
	m.start()
	m.awaitValue("select pg_is_in_recovery()", "t")
	m.wantLog(fmt.Sprint("max_bytes_per_second=", 32<<20), 1)
}
