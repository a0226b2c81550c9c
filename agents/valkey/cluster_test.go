//go:build servers

package valkey_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"
	goredis "github.com/redis/go-redis/v9"

	"github.com/cairndb/cairn/agents/valkey"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard"
)

// This file tests groups with the setting cluster, with real nodes and agents.

// applySharded applies the declaration of a group with several shards. The settings are one line of YAML.
func (c *cluster) applySharded(shards int, settings string, flags ...string) error {
	const format = "{version: 1, groups: {valkey: {storage: valkey, shards: %d, settings: %s}}}"
	args := append(append([]string{"apply", "-f", "-"}, fastGates...), flags...)
	_, err := rig.Output(c.Command(fmt.Sprintf(format, shards, settings), args...))
	return err
}

// createSharded creates a group with the setting cluster, and waits until each shard has its replicas.
func (c *cluster) createSharded(shards int) {
	c.Helper()
	c.Await("the group", func() error { return c.applySharded(shards, "{cluster: true}") })
	for shard := range shards {
		c.settle(shard)
	}
}

// clusterClient returns a client whose only seed is the agent of a machine.
func (c *cluster) clusterClient(seed *machine) *goredis.ClusterClient {
	client := goredis.NewClusterClient(&goredis.ClusterOptions{Addrs: []string{seed.IP + ":26379"}, Password: password})
	c.Cleanup(func() { _ = client.Close() })
	return client
}

// checkCluster lets valkey-cli ask every server for its map, and compare them.
func (c *cluster) checkCluster(address string, shards int) error {
	out, err := rig.Output(exec.Command(filepath.Join(binDir, "valkey-cli"),
		"--no-auth-warning", "-a", password, "--cluster", "check", address))
	if replicas := strings.Count(out, "\nS: "); err == nil && replicas != 2*shards {
		err = fmt.Errorf("got %d replicas, want %d:\n%s", replicas, 2*shards, out)
	}
	return errors.Join(err, rig.Contains(out, "All nodes agree", "All 16384 slots covered"))
}

//test:ci
func TestClusterServesOneDatasetFromAllShards(t *testing.T) {
	const shards, keys = 3, 300
	c := newCluster(t, 3)
	c.start()
	c.createSharded(shards)
	late := c.add() // it must answer as a seed, whether or not it gets a copy
	late.start()

	client := c.clusterClient(late)
	c.Await("the first map", func() error { return client.Ping(t.Context()).Err() })
	for i := range keys {
		c.Must(client.Set(t.Context(), fmt.Sprint("key", i), i, 0).Err())
	}
	c.Await("the servers to agree", func() error { return c.checkCluster(c.settle(0).IP+":6379", shards) })

	primary := c.settle(0)
	for _, m := range c.others(primary) {
		if m.report(0).State == "standby" {
			c.transfer(m)
			break
		}
	}
	for i := range keys {
		if got, err := client.Get(t.Context(), fmt.Sprint("key", i)).Int(); got != i || err != nil {
			t.Fatalf("after a switchover, key%d: got %d, %v", i, got, err)
		}
	}

	if reply, err := primary.askSentinel("get-master-addr-by-name", "valkey"); reply != nil || err != nil {
		t.Errorf("a client of Sentinel: got %s, %v, want no primary", reply, err)
	}
	for settings, want := range map[string]string{
		"{cluster: false}":                              "fixed when the group is created",
		"{parameters: {maxmemory-clients: 10%}}":        "state a size",
		"{parameters: {databases: 2}}":                  "only database 0",
		"{parameters: {maxmemory-policy: allkeys-lru}}": "also set maxmemory",
	} {
		if err := c.applySharded(shards, settings, "--dry-run"); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want a refusal with %q", settings, err, want)
		}
	}
}

// The operator states one figure for each machine, and no maxmemory.
//
//test:ci
func TestClusterSharesMemoryOfMachine(t *testing.T) {
	const shards, memoryMiB = 2, 100
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.config["memory"] = fmt.Sprint(memoryMiB, "mb")
	}
	c.start()
	c.createSharded(shards)
	client, value := c.clusterClient(c.machines[0]), strings.Repeat("x", 64<<10)
	c.Await("the first map", func() error { return client.Ping(t.Context()).Err() })

	// One shard may take more than an equal share. The writer is slow enough for the agents to follow it.
	written := 0
	c.Await("a refusal of writes", func() error {
		for range 40 {
			if err := client.Set(t.Context(), fmt.Sprint("{hot}", written), value, 0).Err(); err != nil {
				return rig.Contains(err.Error(), "OOM")
			}
			written++
		}
		return errors.New("there is still room")
	})
	if mib := written * len(value) >> 20; mib < memoryMiB/2/5*4 || mib > memoryMiB/5*4 {
		t.Errorf("one shard has taken %d MiB, want more than half of the budget, and at most all of it", mib)
	}
	c.Await("the status to name the machine's memory", func() error {
		_ = client.Set(t.Context(), "{hot}", strings.Repeat(value, 64), 0) // the application keeps trying
		out, _ := c.Try("status")
		return rig.Contains(out, "used up their memory")
	})

	flush := func(ctx context.Context, primary *goredis.Client) error { return primary.FlushAll(ctx).Err() }
	c.Must(client.ForEachMaster(t.Context(), flush))
	c.Await("room in the other shard", func() error {
		return client.Set(t.Context(), valkey.KeyOf("cold", 0, shards), strings.Repeat(value, 200), 0).Err()
	})
}

// One machine has much less memory than the others, and has one primary and one replica.
//
//test:ci
func TestClusterReplicaDoesNotOutgrowItsMachine(t *testing.T) {
	const shards, smallMiB = 2, 100
	c := newCluster(t, 3)
	small, large := c.machines[0], c.machines[1]
	small.config["memory"] = fmt.Sprint(smallMiB, "mb")
	c.start()
	c.AwaitNodes()
	c.Cairn("policy", "set", "balance=off")
	c.createSharded(shards)
	for id, to := range []*machine{large, small} {
		if c.settle(id) != to {
			c.Await("the switchover", func() error {
				_, err := c.Try("shard", "transfer", fmt.Sprint("valkey/", id), "--to", to.Name)
				return err
			})
		}
		c.settle(id)
	}
	client, value := c.clusterClient(large), strings.Repeat("x", 1<<20)
	keyOf := func(n int) string { return valkey.KeyOf(fmt.Sprint(n), 0, shards) }
	kept := valkey.KeyOf("kept", 1, shards)
	c.Await("the first write", func() error { return client.Set(t.Context(), kept, "yes", 0).Err() })

	// The writer is slow enough for the agent to follow it, as any writer is on a machine of the usual size.
	pace := time.NewTicker(150 * time.Millisecond)
	defer pace.Stop()
	const written = smallMiB * 5 / 4
	for n := range written {
		if n > smallMiB/2 {
			<-pace.C
		}
		c.Must(client.Set(t.Context(), keyOf(n), value[:900<<10], 0).Err())
	}
	wantBounded := func() {
		t.Helper()
		if used, err := strconv.Atoi(small.info("used_memory")); err != nil || used > smallMiB<<20 {
			t.Fatalf("the replica uses %d MiB (%v), but its machine has %d", used>>20, err, smallMiB)
		}
	}
	wantBounded()
	c.AwaitOutput("status", "valkey/0", "has stopped following its primary", "raise memory")
	if got, err := client.Get(t.Context(), kept).Result(); got != "yes" {
		t.Errorf("the primary of the small machine: got %q, %v", got, err)
	}

	// An empty server must not ask for a full copy either.
	small.shutDown()
	c.Must(os.Remove(small.Path("valkey/0/data/dump.rdb")))
	small.MayLoseCopy()
	small.start()
	c.Await("the restarted replica to stay away", func() error {
		return rig.Contains(fmt.Sprint(small.report(0).Warnings), "has stopped following its primary")
	})
	wantBounded()

	for n := range written - 10 {
		c.Must(client.Del(t.Context(), keyOf(n)).Err())
	}
	c.settle(0)
	small.wantKeys(10)
}

func TestClusterRefusesFirstSnapshotWithForeignKeys(t *testing.T) {
	c := newCluster(t, 3)
	source := startServer(t)
	source.lead(1)
	source.must(source.conn.Do("SET", valkey.KeyOf("foreign", 1, 2), 1))
	source.must(source.conn.Do("SAVE"))
	snapshot, err := os.ReadFile(filepath.Join(source.dir, "dump.rdb"))
	c.Must(err)
	for _, m := range c.machines {
		c.Must(os.MkdirAll(m.Path("valkey/0/data"), 0o700))
		m.Write("valkey/0/data/dump.rdb", string(snapshot))
	}
	c.start()
	c.Await("the document", func() error {
		_, err := rig.Output(c.Command("{cluster: true}", "config", "set", "valkey", "--file", "-"))
		return err
	})
	c.Await("the rollout", func() error {
		_, err := c.Try(append([]string{"config", "rollout", "valkey", "--wait"}, fastGates...)...)
		return err
	})
	c.MayReportLoss() // each copy is elected in turn, and refuses to lead
	c.Cairn("shard-group", "create", "valkey", "--storage", "valkey", "--shards", "2")
	c.AwaitOutput("shard show valkey/0", "but the shard owns 0-8191")
}

func TestClusterRefusesParametersThatLetAllServersFork(t *testing.T) {
	c := newCluster(t, 1)
	c.start()
	try := func(parameters string) error {
		return c.applySharded(2, "{cluster: true, parameters: {"+parameters+"}}", "--dry-run")
	}
	c.Await("the agent's review", func() error { return rig.Contains(fmt.Sprint(try("databases: 2")), "database 0") })
	const accepted = "the cluster differs"
	for parameters, want := range map[string]string{
		`appendonly: "yes"`:                            accepted,
		`save: "", auto-aof-rewrite-percentage: 0`:     accepted,
		`save: "", stop-writes-on-bgsave-error: "yes"`: accepted,
		`save: "60 1"`:                                 "parameters.save: all servers",
		`auto-aof-rewrite-percentage: 50`:              "parameters.auto-aof-rewrite-percentage: all servers",
		`stop-writes-on-bgsave-error: "yes"`:           "parameters.stop-writes-on-bgsave-error: it needs",
	} {
		if err := try(parameters); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %q", parameters, err, want)
		}
	}
}

// cairn setup turns the append-only file on, and the files of all shards double at the same moment.
func TestClusterRewritesOneFileAtATime(t *testing.T) {
	const shards = 4
	const settings = "{cluster: true, parameters: " +
		`{appendonly: "yes", auto-aof-rewrite-min-size: 1mb, rdb-key-save-delay: 20000}}`
	c := newCluster(t, 3)
	c.start()
	c.Await("the group", func() error { return c.applySharded(shards, settings) })
	for id := range shards {
		c.settle(id)
	}
	m := c.machines[0]
	count := func(text string) (n int) {
		logs, _ := filepath.Glob(m.Path("valkey/*/server.log")) // the pattern is valid
		for _, log := range logs {
			content, err := os.ReadFile(log)
			c.Must(err)
			n += strings.Count(string(content), text)
		}
		return n
	}
	const started, finished = "Background append only file rewriting started", "Background AOF rewrite finished"
	c.Await("the first rewrites", func() error {
		if count(started) != count(finished) {
			return errors.New("some still run")
		}
		return nil
	})
	before := count(finished)

	client, value := c.clusterClient(m), strings.Repeat("x", 20<<10)
	for i := range 80 {
		for id := range shard.ID(shards) {
			c.Must(client.Set(t.Context(), valkey.KeyOf(fmt.Sprint(i), id, shards), value, 0).Err())
		}
	}
	c.Await("a rewrite of each shard", func() error {
		if running := count(started) - count(finished); running > 1 { // in this order, it cannot count too many
			t.Fatalf("%d rewrites run on one machine", running)
		}
		if n := count(finished) - before; n < shards {
			return fmt.Errorf("got %d", n)
		}
		return nil
	})
}

// An observer stands for a copy that is still joining: it replicates, and no election asks it.
func TestClusterConfirmsWritesOnlyByVoters(t *testing.T) {
	c := newCluster(t, 4)
	c.start()
	c.createSharded(1)
	c.Cairn("policy", "set", "valkey", "observers=1")
	c.Await("the observer to catch up", func() error {
		out, _ := c.Try("shard", "show", "valkey/0")
		if strings.Count(out, " streaming ") < 3 {
			return errors.New(out)
		}
		return nil
	})
	conn := c.connectAs(c.awaitPrimary(), "default", password)
	_, err := conn.Do("SET", "a", 1)
	c.Must(err)
	if confirmed, err := redis.Int(conn.Do("WAIT", 3, 3000)); confirmed != 2 {
		t.Errorf("WAIT: got %d, %v, want the two voters", confirmed, err)
	}
}
