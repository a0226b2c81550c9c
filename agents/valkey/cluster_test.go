//go:build servers

package valkey_test

import (
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	goredis "github.com/redis/go-redis/v9"

	"github.com/cairndb/cairn/internal/rig"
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
		"{parameters: {databases: 2}}":                  "only database 0",
		"{parameters: {maxmemory-policy: allkeys-lru}}": "also set maxmemory",
	} {
		if err := c.applySharded(shards, settings, "--dry-run"); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want a refusal with %q", settings, err, want)
		}
	}
}
