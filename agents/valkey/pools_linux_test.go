//go:build servers

package valkey_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

// These tests give the store and the data of each machine separate volumes, and each agent a limit on its memory.

// limitMemory sets the limit that the machine's processes read for their cgroup. The kernel does not enforce it.
func (m *machine) limitMemory(mib int64) {
	m.cluster.Must(os.MkdirAll(m.Path("cgroup"), 0o755))
	m.Write("cgroup/memory.max", fmt.Sprintln(mib<<20))
	m.Wrapper = []string{
		"unshare", "--mount", "sh", "-ec", `mount --bind "$0" /sys/fs/cgroup; exec "$@"`, m.Path("cgroup"),
	}
}

// startOnVolumes returns a cluster with 100 MiB of data, a machine with a replica, and a machine without a copy.
func startOnVolumes(t *testing.T, storeMiB int64) (_ *cluster, replica, spare *machine) {
	c := newCluster(t, 4)
	for _, m := range c.machines {
		m.Mount("cairn", storeMiB)
		m.Mount("valkey", 1024)
		m.limitMemory(2048)
		m.config["parameters"] = map[string]string{"maxmemory": "400mb", "rdbcompression": "no"}
	}
	c.start()
	c.AwaitNodes()
	c.Cairn("policy", "set", "balance=off", "replace_after=3s")
	c.create()
	c.do("EVAL", "for i = 1, 1600 do redis.call('SET', 'large' .. i, string.rep('x', 65000)) end", 0)
	c.AwaitSize(99 << 20)
	for _, m := range c.others(c.settle(0)) {
		if m.report(0).State == health.StateStandby {
			replica = m
		} else {
			spare = m
		}
	}
	return c, replica, spare
}

func (m *machine) awaitCopy() {
	m.cluster.Helper()
	m.cluster.Await("a replica on "+m.Name, func() error {
		if state := m.report(0).State; state != health.StateStandby {
			return fmt.Errorf("got the state %q", state)
		}
		return nil
	})
	m.cluster.Must(rig.Contains(m.info("db0"), "keys=1600,"))
}

// awaitNoRoom waits until cairn shard why has some texts. Meanwhile, the machine must not start a server.
func (m *machine) awaitNoRoom(texts ...string) {
	c := m.cluster
	c.Helper()
	c.Await("the explanation", func() error {
		if state := m.report(0).State; state != "" {
			c.Fatalf("%s has started a copy, which is %s", m.Name, state)
		}
		out, _ := c.Try("shard", "why", "valkey/0")
		err := rig.Contains(out, append(texts, "no node can take a replica")...)
		if err == nil {
			c.Log(out)
		}
		return err
	})
}

func TestRepairIgnoresSizeOfStore(t *testing.T) {
	_, replica, spare := startOnVolumes(t, 100 /* storeMiB */)
	replica.Kill()
	spare.awaitCopy()
}

func TestRepairDoesNotFillDisk(t *testing.T) {
	_, replica, spare := startOnVolumes(t, 1024 /* storeMiB */)
	spare.Volume("valkey").Resize(105)
	replica.Kill()
	spare.awaitNoRoom("too little disk space for valkey data: a copy needs")
	spare.Volume("valkey").Resize(1024)
	spare.awaitCopy()
}

// The present data would fit, but not maxmemory and a fork. The node takes a quarter of the limit.
func TestRepairCountsPromisedMemory(t *testing.T) {
	c, replica, spare := startOnVolumes(t, 1024 /* storeMiB */)
	spare.limitMemory(600)
	replica.Kill()
	spare.awaitNoRoom("too little memory for valkey: a copy needs 500 MiB, and there is room for 450 MiB")
	spare.limitMemory(700)
	spare.awaitCopy()
	c.AwaitOutput("node ls --pools", "95% of 525 MiB")
}

// The room disappears after the transfer has started. If the copy can no longer fit at all, the node knows that at
// once. If other files take the room, the agent ends the transfer when little is left.
func TestTransferEndsBeforeDiskIsFull(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		sizeMiB, ballastMiB int64
		reason              string
	}{
		"smaller disk": {90, 0, "it would use up the disk space for valkey data"},
		"other files":  {400, 310, "would fill the disk"},
	} {
		t.Run(name, func(t *testing.T) {
			c, replica, spare := startOnVolumes(t, 1024 /* storeMiB */)
			c.awaitPrimary().agent("cli", "--", "config", "set", "rdb-key-save-delay", "10000")
			replica.Kill()
			data := spare.Volume("valkey")
			c.Await("the transfer", func() error {
				if used, _ := data.Usage(); used < 5 {
					return fmt.Errorf("%d MiB are used", used)
				}
				return nil
			})
			data.Resize(test.sizeMiB)
			spare.Write("valkey/ballast", string(make([]byte, test.ballastMiB<<20)))
			c.Await("the end of the transfer", func() error {
				why, _ := c.Try("shard", "why", "valkey/0")
				logs := spare.Read("valkey/agent.log")
				for _, m := range c.machines {
					logs += m.Read("cairn.log")
				}
				if strings.Contains(spare.Read("valkey/0/server.log"), "Write error or short write") {
					t.Fatal("the transfer has filled the disk")
				} else if !strings.Contains(logs, test.reason) {
					return fmt.Errorf("no log has %q", test.reason)
				}
				return rig.Contains(why, "no node can take a replica")
			})
		})
	}
}
