//go:build servers

package postgres_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"
)

// Debian's installer writes such a line for the machine's own name.
func TestOwnNameOnLoopbackIsReported(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	c.newLAN()
	hosts := ""
	for _, m := range c.machines {
		hosts += fmt.Sprintln(m.ip, m.name)
	}
	for _, m := range c.machines {
		delete(m.config, "virtual_ips")
		m.config["listen"] = m.name + ":6432"
		m.write("hosts", strings.Replace(hosts, m.ip+" ", "127.0.1.1 ", 1))
		m.write("start", fmt.Sprintf("#!/bin/sh\n"+
			`exec unshare --mount sh -ec 'mount --bind "$0" /etc/hosts; exec "$@"' %s %s "$@"`,
			m.path("hosts"), m.Program))
		m.Program = m.path("start")
		c.must(os.Chmod(m.Program, 0o755))
		m.start()
	}
	first := c.machines[0]
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	_, err := run(exec.CommandContext(ctx, "nsenter", "--net="+first.network, first.Program, "start", "--insecure",
		"--store", first.path("other"), "--listen", "db1:7500", "--join", "db1:7500,db2:7500"))
	if err := contains(fmt.Sprint(err), "db1:7500 resolves to 127.0.1.1:7500", "/etc/hosts"); err != nil {
		t.Errorf("a node that listens on that name: %v", err)
	}

	c.create()
	for _, m := range c.machines {
		c.awaitProblem(m.name+" resolves to 127.0.1.1", "/etc/hosts")
	}
	for _, m := range c.machines { // as the warning says
		m.write("hosts", hosts)
		m.signal("cairn-postgres\x00run", syscall.SIGTERM)
	}
	c.healthy()
	c.awaitProblem("No problems found")
}
