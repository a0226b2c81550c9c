//go:build servers

package valkey_test

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"
	"golang.org/x/sys/unix"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

var (
	idleFor    = flag.Duration("idle", 0, "run TestIdleCPU, and measure for this long")
	idleShards = flag.Int("idle-shards", 64, "the number of copies on each machine in TestIdleCPU")
)

// idleWarmUp outlasts the work that follows the creation of a group, such as the first reports of its sizes.
const idleWarmUp = 20 * time.Second

// TestIdleCPU reports the CPU time of three machines without clients. Beside each managed server runs a bare one with
// the same role, so the work that the agent causes inside a server counts as Cairn's. The test asserts no time.
func TestIdleCPU(t *testing.T) {
	if *idleFor == 0 {
		t.Skip("this measurement needs the flag -idle")
	}
	c := newSerialCluster(t, 3)
	c.start()
	c.AwaitNodes()
	c.Cairn("policy", "set", "balance=off") // the roles must not change
	c.createSharded(*idleShards)
	var primaries []*machine
	for id := range *idleShards {
		primaries = append(primaries, c.settle(id))
	}
	pids := map[string][]int{"bare servers": c.startBareServers(primaries)}
	rig.Sleep(t.Context(), idleWarmUp)
	for _, m := range c.machines {
		pids["node"] = append(pids["node"], m.PIDs(rig.Node)...)
		pids["agent"] = append(pids["agent"], m.PIDs(rig.Agent)...)
		pids["servers"] = append(pids["servers"], m.pids("valkey/*/server.pid")...)
	}
	if got, want := len(pids["servers"]), len(pids["bare servers"]); got != want {
		t.Fatalf("got %d managed servers, want %d", got, want)
	}

	t.Log("measuring")
	start, before := time.Now(), c.cpuTimes(pids)
	rig.Sleep(t.Context(), *idleFor)
	elapsed, after := time.Since(start), c.cpuTimes(pids)
	percent := func(kind string) float64 {
		return 100 * (after[kind] - before[kind]).Seconds() / elapsed.Seconds() / float64(len(c.machines))
	}
	for _, kind := range []string{"node", "agent", "servers", "bare servers"} {
		t.Logf("%-12s %5.1f %% of a core on each machine", kind, percent(kind))
	}
	t.Logf("with %d copies, Cairn adds %.1f %% of a core", *idleShards,
		percent("node")+percent("agent")+percent("servers")-percent("bare servers"))
	for id, m := range primaries {
		if state := m.report(id).State; state != health.StatePrimary {
			t.Errorf("the group was not idle: the primary of shard %d is now %q", id, state)
		}
	}
}

// startBareServers starts an unmanaged server for each copy, and returns their processes once all replicas stream.
func (c *cluster) startBareServers(primaries []*machine) (pids []int) {
	const firstPort = 16379
	host := c.Outsider("bare", 200)
	for id, primary := range primaries {
		port := strconv.Itoa(firstPort + id)
		for _, m := range append([]*machine{primary}, c.others(primary)...) {
			name := m.Name + "-" + port
			c.Must(os.Mkdir(host.Path(name), 0o755))
			args := []string{"--bind", m.IP, "--port", port, "--dir", host.Path(name), "--protected-mode", "no"}
			if m != primary {
				args = append(args, "--replicaof", primary.IP, port)
			}
			pids = append(pids, host.Spawn(exec.Command(binDir+"/valkey-server", args...), name+".log").PID())
		}
	}
	for id, primary := range primaries {
		c.Await("the bare replicas", func() error {
			conn, err := c.dial(fmt.Sprint(primary.IP, ":", firstPort+id))
			if err != nil {
				return err
			}
			defer conn.Close()
			text, err := redis.String(conn.Do("INFO", "replication"))
			if err == nil && strings.Count(text, "state=online") != 2 {
				return fmt.Errorf("got %s", text)
			}
			return err
		})
	}
	return pids
}

// cpuTimes returns the CPU time that each set of processes has used. Unlike the ticks in /proc, the clock of a process
// is exact.
func (c *cluster) cpuTimes(pids map[string][]int) map[string]time.Duration {
	times := map[string]time.Duration{}
	for kind, processes := range pids {
		for _, pid := range processes {
			var used unix.Timespec
			clock := int32(^pid<<3 | 2) // as in clock_getcpuclockid
			c.Must(unix.ClockGettime(clock, &used))
			times[kind] += time.Duration(used.Nano())
		}
	}
	return times
}
