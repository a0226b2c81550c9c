//go:build servers

package postgres_test

import (
	"flag"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

var released = flag.String("released", "", "`directory` with the source of the last release, and its binaries in bin")

// The nodes, the agents and the module of the last release are stopped and replaced, as docs/how-to/upgrade.md says.
func TestReleasedDatabaseIsUpgradedAfterStop(t *testing.T) {
	if *released == "" {
		t.Skip("run it with make test-compat")
	}
	c := newCluster(t, 3)
	old, oldModule := filepath.Join(*released, "bin"), filepath.Join(c.Dir, "cairn.so")
	_, err := rig.Output(exec.Command(old+"/cairn-postgres", "install-module",
		"--bin-dir", *binDir, "--output", oldModule))
	c.Must(err)
	for _, m := range c.machines {
		withRepository(m)
		m.Program, m.config["module"] = old+"/cairn", oldModule
		m.start()
	}
	c.Await("the group", func() error {
		_, err := rig.Output(exec.Command(old+"/cairn", "shard-group", "create", "pg", "--storage", "postgres",
			"--host", c.machines[0].Host()))
		return err
	})
	c.healthy().exec("create table t (v text)", "insert into t values ('a')")
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	c.transfer(c.others(c.primary())[0])
	c.primary().exec("insert into t values ('b')")
	beforeUpgrade := present()

	for _, m := range c.machines {
		m.StopNode(syscall.SIGTERM)
		_, err := rig.Output(exec.Command(old+"/cairn-postgres", "stop", m.Path("postgres.yaml")))
		c.Must(err)
	}
	for _, m := range c.machines {
		m.Program, m.config["module"] = c.Tool("cairn"), c.Tool("cairn.so")
		m.start()
	}
	c.awaitRows("a,b")
	c.AwaitOutput("status", "No problems found")

	p := c.primary()
	p.exec("insert into t values ('c')")
	p.Kill()
	c.successor(p).exec("insert into t values ('d')")
	p.start()
	c.awaitRows("a,b,c,d")

	c.restore("--to-time", beforeUpgrade) // from the backup and the archive of the release
	c.awaitRows("a,b")
}
