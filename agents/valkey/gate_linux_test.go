//go:build servers

package valkey_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/loopdisk"
	"github.com/cairndb/cairn/internal/rig"
)

// startGateCluster returns a cluster whose servers have separate volumes, which mount creates.
func startGateCluster(t *testing.T, mount func(*machine)) *cluster {
	c := newCluster(t, 3)
	for _, m := range c.machines {
		mount(m)
	}
	c.start()
	c.create()
	return c
}

func mountMemory(m *machine) { m.Mount("valkey", 512) }

// mountDisk mounts a volume on which a sync takes time.
func mountDisk(m *machine) {
	if err := loopdisk.Check(); err != nil {
		m.cluster.Skip("SKIPPED:", err)
	}
	m.cluster.Cleanup(func() {
		m.Kill()
		m.cluster.Must(m.disk().Unmount())
	})
	m.cluster.Must(m.disk().Mount(1 << 30))
}

func (m *machine) disk() loopdisk.Disk {
	return loopdisk.Disk{Dir: m.Path("valkey"), Scratch: m.Path("device")}
}

// startApplication caches hashes on the primary. One request in five replaces a large hash, and the others change a
// counter. Other data takes 4 MiB, so that a maxmemory that leaves room for data can still be too low.
func (c *cluster) startApplication() {
	c.do("SETRANGE", "other", 4<<20, "x")
	hash := redis.Args{"hash"}
	for i := range 3000 {
		hash = hash.Add(fmt.Sprint("f", i), i)
	}
	c.VaryLoad(10, 100, func() func(context.Context, int) {
		var conn redis.Conn
		return func(_ context.Context, n int) {
			// The gate must notice failed requests without the help of the test.
			switch {
			case conn == nil || conn.Err() != nil:
				conn, _ = c.dialPrimary(c.name)
			case n%5 == 0:
				_, _ = conn.Do("UNLINK", "hash")
				_, _ = conn.Do("HSET", hash...)
			default:
				_, _ = conn.Do("INCR", "counter")
			}
		}
	})
}

// The commands of agents and replicas do not pass for traffic, and do not hide the harm to a client.
func TestGateMeasuresOnlyClients(t *testing.T) {
	c := startGateCluster(t, mountMemory)
	onPrimary := func(parameters string) string {
		return fmt.Sprintf("overlays: {node=%s: {parameters: {%s}}}", c.awaitPrimary().Name, parameters)
	}
	c.Must(rig.Contains(c.RollOut(onPrimary("timeout: 300"), "--settle", "6s", "--bake", "3s"),
		"passed: not measured: valkey has too few requests", "1 of 1 nodes changed"))
	c.startApplication()
	c.WantRollback(onPrimary("maxmemory: 3mb"), "% of its requests (0.0 % before)", "--settle", "6s", "--bake", "6s")
}

// Each rollout has the default gates, and changes the primary last.
func TestGateRollsBackHarmfulSettings(t *testing.T) {
	t.Parallel()
	for _, harm := range []struct {
		name, parameters, reason string
		mount                    func(*machine)
	}{
		{"syncs", "appendonly: 'yes', appendfsync: always", "its former latency", mountDisk},
		{"listpacks", "hash-max-listpack-entries: 100000", "its former latency", mountMemory},
		{"memory", "maxmemory: 3mb, maxmemory-policy: noeviction", "of its requests", mountMemory},
	} {
		t.Run(harm.name, func(t *testing.T) {
			c := startGateCluster(t, harm.mount)
			c.startApplication()
			c.WantRollback("parameters: {"+harm.parameters+"}", harm.reason)
			c.do("SET", "after", "the rollback")
		})
	}
}

// Four clusters make five rollouts each, one of them with restarts and a switchover. The windows are half as long as
// usual, which makes false alarms more likely.
func TestGatePassesHarmlessSettings(t *testing.T) {
	t.Parallel()
	for i := range 4 {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			c := startGateCluster(t, mountMemory)
			c.startApplication()
			for _, parameters := range []string{
				"timeout: 300",
				"hash-max-listpack-entries: 256",
				"hz: 20",
				"maxmemory-policy: allkeys-lru",
				"tcp-backlog: 256",
			} {
				c.WantHarmless("parameters: {"+parameters+"}", "--settle", "5s", "--bake", "15s")
			}
		})
	}
}
