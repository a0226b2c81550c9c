//go:build servers

package postgres_test

import (
	"os/exec"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// applyFSGroup changes the modes below a directory as the kubelet does for a pod's fsGroup: each directory after its
// content. Files of a running server may disappear meanwhile.
func (m *machine) applyFSGroup(dir string) {
	m.cluster.Helper()
	chmod := func(kind, mode string) {
		_, err := rig.Output(exec.Command("find", m.Path(dir), "-ignore_readdir_race", "-depth",
			"-type", kind, "-exec", "sh", "-c", `chmod -f "$@" || true`, "-", mode, "{}", "+"))
		m.cluster.Must(err)
	}
	chmod("f", "ug+rw")
	chmod("d", "ug+rwx,g+s")
}

// PostgreSQL refuses a data directory, and libpq a key or a password file, to which the group has access.
//
//test:ci
func TestServersStartAfterFSGroup(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	c.Secure = true
	c.tls = "on"
	for _, m := range c.machines {
		m.start()
	}
	c.create()
	primary := c.healthy()
	primary.exec("create table t (v text)", "insert into t values ('a')")

	running := c.others(primary)[0]
	running.applyFSGroup("pg")
	running.killPostmaster()
	primary.exec("insert into t values ('b')")
	running.awaitValue("select count(*) from t", "2")

	for _, m := range c.machines {
		m.Kill()
	}
	for _, m := range c.machines {
		m.applyFSGroup("pg")
		m.start()
	}
	c.healthy().exec("insert into t values ('c')")
	for _, m := range c.machines {
		m.awaitValue("select count(*) from t", "3")
	}
}
