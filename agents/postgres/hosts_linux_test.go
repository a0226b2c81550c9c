//go:build servers

package postgres_test

import (
	"context"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
)

// Debian's installer writes such a line for the machine's own name.
func TestOwnNameOnLoopbackIsReported(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	c.newLAN()
	hosts := c.hostsFile()
	for _, m := range c.machines {
		delete(m.config, "virtual_ips")
		m.config["listen"] = m.Name + ":6432"
		m.Write("hosts", strings.Replace(hosts, m.IP+" ", "127.0.1.1 ", 1))
		m.overlayEtc("hosts")
		m.start()
	}
	first := c.machines[0]
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	_, err := rig.Output(exec.CommandContext(ctx, "nsenter", "--net="+first.Network,
		first.Program, "start", "--insecure",
		"--store", first.Path("other"), "--listen", "db1:7500", "--join", "db1:7500,db2:7500"))
	if err := rig.Contains(fmt.Sprint(err), "db1:7500 resolves to 127.0.1.1:7500", "/etc/hosts"); err != nil {
		t.Errorf("a node that listens on that name: %v", err)
	}

	c.create()
	for _, m := range c.machines {
		c.awaitProblem(m.Name+" resolves to 127.0.1.1", "/etc/hosts")
	}
	for _, m := range c.machines { // as the warning says
		m.Write("hosts", hosts)
		m.Signal(rig.Agent, syscall.SIGTERM)
	}
	c.healthy()
	c.awaitProblem("No problems found")
}
