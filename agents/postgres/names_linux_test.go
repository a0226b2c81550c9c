//go:build servers

package postgres_test

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"
)

// The machines know each other only by name, and verify those names by TLS. The name server never answers, so a name
// stops resolving when it leaves /etc/hosts.
func TestShardFailsOverAndHealsWithoutDNS(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	c.newLAN()
	c.Secure, c.tls = true, "on"
	hosts := ""
	for _, m := range c.machines {
		hosts += fmt.Sprintln(m.IP, m.Name+".test")
	}
	for _, m := range c.machines {
		delete(m.config, "virtual_ips")
		m.Flags = []string{"--advertise", m.Name + ".test:7400"}
		m.config["listen"], m.config["http"] = m.Name+".test:6432", m.Name+".test:8008"
		m.Write("hosts", hosts)
		m.Write("resolv.conf", "nameserver "+m.IP[:strings.LastIndex(m.IP, ".")]+".98\n")
		m.overlayEtc("hosts", "resolv.conf")
		m.start()
	}
	c.create()
	c.Cairn("policy", "set", "balance=off")
	old := c.healthy()
	old.exec("create table t (v text)")
	restarted := c.others(old)[0]
	for _, m := range c.machines {
		m.Write("hosts", "")
	}
	c.awaitProblem("cannot resolve host name "+old.Name+".test", "last known address")

	restarted.Kill()
	restarted.start()
	c.healthy()
	old.diverge()
	old.Kill()
	start := time.Now()
	c.successor(old).exec("insert into t values ('a')")
	t.Logf("writes resumed after %.1f s", time.Since(start).Seconds())
	old.start()
	c.awaitRows("a")
	old.wantLog("msg=rewinding", 1)
	old.wantLog("the rewind failed", 0)
	old.reclone()
	c.awaitRows("a")
	for _, m := range c.machines {
		m.wantLog("system catalog", 0)
	}
}

// overlayEtc makes the machine's node and its children see files of the machine's directory in place of those in /etc.
func (m *machine) overlayEtc(files ...string) {
	m.Write("start", fmt.Sprintf("#!/bin/sh\nexec unshare --mount sh -ec "+
		`'for f in %s; do mount --bind "$0/$f" /etc/$f; done; exec "$@"' %s %s "$@"`,
		strings.Join(files, " "), m.Dir, m.Program))
	m.Program = m.Path("start")
	m.cluster.Must(os.Chmod(m.Program, 0o755))
}
