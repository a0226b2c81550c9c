//go:build servers

package postgres_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/rig"
)

// The snapshot names a primary whose copy is stale by now, and the restored cluster starts on that machine. All
// machines lose power together with their stores, so no agent remembers a position.
//
//test:ci
func TestRestoredClusterFindsNewestPrimary(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.cluster.Secure, m.cluster.tls = true, "on" })
	stale := c.machines[2] // its node gets another ID in the restored cluster
	c.transfer(stale)
	stale.exec("insert into t values ('a')")
	file, key := filepath.Join(t.TempDir(), "snapshot"), filepath.Join(t.TempDir(), "key")
	recipient, err := rig.Output(exec.Command(c.Tool("cairn"), "snapshot", "keygen", key))
	c.Must(err)
	t.Log(c.Cairn("snapshot", "save", file, "--recipient", strings.TrimSpace(recipient)))
	root := c.Cairn("ca", "export", "--group", "pg")

	for _, m := range c.machines { // the rig finds the machine of an event by its node ID, which the restore changes
		m.MayFailOver()
	}
	stale.Kill()
	newest := c.successor(stale)
	newest.exec("insert into t values ('b')")
	newest.exec("insert into t values ('c')")
	const selectEpoch = "select current_setting('cairn.epoch')"
	formerEpoch := newest.exec(selectEpoch)

	for _, m := range c.machines {
		m.Kill()
	}
	for _, m := range c.machines {
		c.Must(os.RemoveAll(m.Path("cairn")))
	}
	restore := []string{"snapshot", "restore", file, "--identity", key, "--store", stale.Path("cairn")}
	out, err := rig.Output(exec.Command(c.Tool("cairn"), restore...))
	c.Must(err)
	t.Log(out)
	stale.start()
	c.AwaitOutput("node ls", "active")
	others := c.others(stale)
	others[0].start()
	c.Await("a refusal", func() error {
		out, err := c.Try("shard-group", "rediscover", "pg")
		if err == nil {
			t.Fatalf("the group was rediscovered without %s:\n%s", others[1].Name, out)
		} else if !strings.Contains(out+err.Error(), others[1].Name+" may have copies") {
			return errors.Join(err, errors.New(out))
		}
		return nil
	})
	others[1].start()
	c.AwaitOutput("shard-group rediscover pg --dry-run")
	t.Log(c.Cairn("shard-group", "rediscover", "pg", "--wait"))

	primary := c.healthy()
	if primary == stale {
		t.Errorf("the stale copy on %s leads", stale.Name)
	}
	primary.exec("insert into t values ('d')")
	c.awaitRows("a,b,c,d")
	primary.awaitValue("select (current_setting('cairn.epoch')::numeric > "+formerEpoch+")::text", "true")
	if got := c.Cairn("ca", "export", "--group", "pg"); got != root {
		t.Error("the group has another CA, which its clients do not know")
	}
	c.AwaitOutput("shard kept ls", stale.Name)
	t.Log(c.Cairn("shard", "kept", "ls"))
	primary.Kill()
	c.successor(primary).awaitValue(selectRows, "a,b,c,d")
}

// The snapshot is older than a major upgrade.
func TestRestoredClusterFindsUpgradedDatabase(t *testing.T) {
	needLaterVersion(t)
	c := startCluster(t, func(m *machine) {
		withOldVersion(m)
		m.cluster.Secure = true
	})
	c.primary().exec("insert into t values ('a')")
	c.awaitRows("a")
	file, key := filepath.Join(t.TempDir(), "snapshot"), filepath.Join(t.TempDir(), "key")
	recipient, err := rig.Output(exec.Command(c.Tool("cairn"), "snapshot", "keygen", key))
	c.Must(err)
	c.Cairn("snapshot", "save", file, "--recipient", strings.TrimSpace(recipient))
	for _, m := range c.machines { // the rig finds the machine of an event by its node ID, which the restore changes
		m.MayFailOver()
	}
	c.Cairn("shard", "upgrade", "pg/0", "--bin-dir", targetBinDir(), "--wait")
	c.healthy().exec("insert into t values ('b')")

	for _, m := range c.machines {
		m.Kill()
	}
	for _, m := range c.machines {
		c.Must(os.RemoveAll(m.Path("cairn")))
	}
	first := c.machines[0]
	restore := []string{"snapshot", "restore", file, "--identity", key, "--store", first.Path("cairn")}
	_, err = rig.Output(exec.Command(c.Tool("cairn"), restore...))
	c.Must(err)
	first.start()
	c.AwaitOutput("node ls", "active")
	for _, m := range c.others(first) {
		m.start()
	}
	c.Await("the rediscovery", func() error {
		_, err := c.Try("shard-group", "rediscover", "pg", "--wait")
		return err
	})

	c.healthy().exec("insert into t values ('c')")
	c.awaitRows("a,b,c")
	wantVersion(targetBinDir(), c.machines...)
}

// A placeholder may be replaced by a backup, so a group whose copies are not rediscovered yet must not become one.
//
//test:ci
func TestRestoredGroupIsNotProvisioned(t *testing.T) {
	t.Parallel()
	c, _ := startOne(t, func(*machine) {})
	c.AwaitOutput("shard-group create pg --storage postgres --rediscover replicas=1", "restored")
	if err := c.provisionOne(provision.Database{}); !strings.Contains(fmt.Sprint(err), "shard-group rediscover pg") {
		t.Errorf("got the error %v, want advice to rediscover the group", err)
	}
	if documents := c.Cairn("config", "ls"); strings.Contains(documents, "placeholder") {
		t.Errorf("the group was marked as a placeholder:\n%s", documents)
	}
}
