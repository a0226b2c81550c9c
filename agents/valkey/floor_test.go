//go:build servers

package valkey_test

import (
	"errors"
	"net"
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
)

// The replicas are cut off for longer than max_loss, and then the primary's agent dies beside its healthy server.
//
//test:ci
func TestStaleReplicasWaitForPrimary(t *testing.T) {
	c := newCluster(t, 3)
	c.start()
	c.create("max_loss=3s")
	old := c.settle(0)
	w := c.startWriter()
	pid := old.pids("valkey/0/server.pid")
	reports := 0
	leaveReplicasBehind := func() {
		old.agent("cli", "--", "acl", "setuser", replicationUserOf(old), "off")
		old.agent("cli", "--", "client", "kill", "type", "replica")
		reports += 2
		c.Await("the reports of both stale replicas", func() error {
			if out := c.Cairn("events", "--kind", "copy-stale"); strings.Count(out, "lags by") < reports {
				return errors.New(out)
			}
			return nil
		})
	}
	wantSamePrimary := func() {
		if got := c.settle(0); got != old || !slices.Equal(old.pids("valkey/0/server.pid"), pid) {
			t.Errorf("got the primary on %s, want the same server as before on %s", got.Name, old.Name)
		}
		w.awaitProgress()
	}

	leaveReplicasBehind()
	old.Signal(rig.Agent, syscall.SIGKILL) // its node starts it again
	wantSamePrimary()

	if !t.Failed() {
		leaveReplicasBehind()
		resume := old.Suspend(rig.Agent)
		c.AwaitOutput("status", "would lose the writes from offset", "cairn shard recover valkey/0 --accept-data-loss")
		resume()
		wantSamePrimary()
	}
	w.wantAll()
}

func TestDeletedLeaseFileIsRestored(t *testing.T) {
	c := newCluster(t, 3)
	c.start()
	c.create()
	primary := c.settle(0)
	w := c.startWriter()
	for _, m := range c.machines {
		m.DeleteLeaseFile("valkey")
	}
	w.awaitProgress()
	if got := c.settle(0); got != primary {
		t.Errorf("got the primary on %s, want it to stay on %s", got.Name, primary.Name)
	}
	c.Cairn("shard", "transfer", "valkey/0", "--to", c.others(primary)[0].Name)
	w.awaitProgress()
	w.wantAll()
}

// The replica with the closed port may be the only one with a write that WAIT has confirmed. So it has to lead, until
// the former primary returns.
func TestPrimaryWithClosedPortIsReplacedOnceAnotherCopyIsSafe(t *testing.T) {
	c := newCluster(t, 3)
	c.start()
	c.create("max_loss=3s")
	former := c.settle(0)
	closed, stale := c.others(former)[0], c.others(former)[1]
	resumeStale := stale.Suspend(rig.Server)
	former.agent("cli", "--", "client", "kill", "type", "replica")
	former.agent("cli", "--", "set", "confirmed", "yes")
	c.Await("the write on one replica", func() error {
		out, _ := closed.tryAgent("cli", "--", "get", "confirmed")
		return rig.Contains(out, "yes")
	})
	closed.dropConnections()
	resumeFormer := former.Suspend(rig.All)
	resumeStale()
	if got := c.awaitPrimary(former); got != closed {
		t.Fatalf("got the primary on %s, which lacks a confirmed write", got.Name)
	}
	c.AwaitOutput("status", "check the firewall")
	rig.Sleep(t.Context(), 6*time.Second) // a floor would be recorded after max_loss

	closed.MayFailOver()
	resumeFormer()
	if got := c.awaitPrimary(closed).agent("cli", "--", "get", "confirmed"); !strings.Contains(got, "yes") {
		t.Errorf("got %q from the next primary, want the confirmed write", got)
	}
}

// dropConnections makes the server's port drop new connections, as a firewall does. It replaces the server's listener
// by one whose queue is full.
func (m *machine) dropConnections() {
	c := m.cluster
	m.agent("cli", "--", "config", "set", "port", "0")
	fd, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0)
	c.Must(err)
	syscall.CloseOnExec(fd)
	c.Cleanup(func() { _ = syscall.Close(fd) })
	c.Must(syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1))
	c.Must(syscall.Bind(fd, &syscall.SockaddrInet4{Addr: netip.MustParseAddr(m.IP).As4(), Port: 6379}))
	c.Must(syscall.Listen(fd, 0))
	if conn, err := net.DialTimeout("tcp", m.IP+":6379", time.Second); err == nil { // or an agent has filled the queue
		c.Cleanup(func() { _ = conn.Close() })
	}
}
