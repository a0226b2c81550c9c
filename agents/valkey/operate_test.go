//go:build servers

package valkey_test

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/shard/supervisor"
)

func TestMoveRebuildAndObserver(t *testing.T) {
	c := startCluster(t, 4)
	w := c.startWriter()
	old := c.settle(0)
	var names []string
	for _, m := range c.others(old) {
		names = append(names, m.name)
	}
	c.cairn("shard", "move", "valkey/0", "--to", strings.Join(names, ","), "--wait")
	c.await("the deletion of the moved copy", func() error {
		if supervisor.Exists(old.path("valkey/0")) {
			return errors.New("its directory exists")
		}
		return nil
	})

	replica := c.others(old, c.settle(0))[0]
	c.cairn("shard", "rebuild", "valkey/0", "--node", replica.name, "--wait")
	if kept, _ := filepath.Glob(replica.path("valkey/0/data.cairn-kept-*/dump.rdb")); len(kept) != 1 {
		t.Errorf("after a rebuild, got the snapshots %v, want one", kept)
	}

	c.cairn("policy", "set", "valkey", "observers=1")
	c.await("an observer", func() error {
		observes := func(m *machine) bool { return m.report(0).State == supervisor.StateObserver }
		if !slices.ContainsFunc(c.machines, observes) {
			return errors.New("there is none")
		}
		return nil
	})
	w.awaitProgress()
	w.wantAll()

	c.cairn("shard-group", "drop", "valkey", "--yes-delete-all-of", "valkey", "--force")
	c.await("the deletion of all copies", func() error {
		left, _ := filepath.Glob(filepath.Join(c.dir, "*/valkey/0/*"))
		if len(left) != 1 || !strings.HasPrefix(left[0], replica.path("valkey/0/data.cairn-kept-")) {
			return fmt.Errorf("got %v, want only what the rebuild has kept", left)
		}
		return nil
	})
}

func TestGroupWithGuaranteesThatValkeyCannotKeepIsRefused(t *testing.T) {
	c := startCluster(t, 3)
	for _, args := range [][]string{
		{"policy", "set", "valkey", "replicas=2", "witnesses=1"},
		{"shard-group", "create", "other", "--storage", "valkey", "--replication", "majority"},
	} {
		if out, err := c.try(args...); err == nil {
			t.Errorf("cairn %s: got %s, want an error", strings.Join(args, " "), out)
		}
	}
}

func TestSeveralShards(t *testing.T) {
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.config["sentinel_names"] = map[string]string{"0": "mymaster"}
	}
	c.start()
	c.create("--shards", "3")
	for shard, names := range [][]string{{"valkey/0", "valkey", "mymaster"}, {"valkey/1"}, {"valkey/2"}} {
		c.settle(shard)
		for _, name := range names {
			c.await("a write to "+name, func() error {
				conn, err := c.dialPrimary(name)
				if err != nil {
					return err
				}
				defer conn.Close()
				owner, err := redis.Int(conn.Do("SET", "shard", shard, "GET"))
				if err == nil && owner != shard {
					t.Fatalf("%s: got the data of shard %d", name, owner)
				}
				return err
			})
		}
	}
	old := c.settle(1)
	old.crash()
	for _, name := range []string{"valkey/0", "valkey/1", "valkey/2"} {
		c.await("the data of "+name, func() error {
			conn, err := c.dialPrimary(name)
			if err != nil {
				return err
			}
			defer conn.Close()
			_, err = redis.Int(conn.Do("GET", "shard"))
			return err
		})
	}
}

func TestRolloutAndRollingRestart(t *testing.T) {
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.flags = []string{"--restart-command", filepath.Join(tools, "cairn-valkey") + " stop " + m.path("valkey.yaml")}
	}
	c.start()
	c.create()
	w := c.startWriter()
	wantParameter := func(name, want string) {
		t.Helper()
		for _, m := range c.machines {
			if got := strings.Fields(m.agent("cli", "--", "config", "get", name))[1]; got != want {
				t.Fatalf("%s on %s: got %s, want %s", name, m.name, got, want)
			}
		}
	}
	rollOut := func(document string) error {
		_, err := run(c.command(document, "config", "set", "valkey", "--file", "-"))
		c.must(err)
		_, err = c.try(append([]string{"config", "rollout", "valkey", "--wait"}, fastGates...)...)
		return err
	}

	// databases needs a restart, and thus a switchover.
	c.must(rollOut("parameters: {maxmemory: 100mb, databases: 4}"))
	c.settle(0)
	wantParameter("maxmemory", "104857600")
	wantParameter("databases", "4")

	if err := rollOut("parameters: {maxmemory: much, databases: 4}"); !strings.Contains(fmt.Sprint(err), "maxmemory") {
		t.Errorf("a bad value: got %v, want an error that names the parameter", err)
	}
	wantParameter("maxmemory", "104857600")

	c.machines[0].agent("cli", "--", "config", "set", "timeout", "77")
	c.awaitOutput("77", "config", "status", "valkey")

	servers := c.machines[0].pids("valkey/0/server.pid")
	c.cairn(append([]string{"restart", "--all", "--wait"}, fastGates...)...)
	c.settle(0)
	if slices.Equal(servers, c.machines[0].pids("valkey/0/server.pid")) {
		t.Error("the rolling restart has not restarted the server")
	}
	wantParameter("timeout", "0")
	w.awaitProgress()
	w.wantAll()
}

const shopDeclaration = `version: 1
groups:
  valkey:
    storage: valkey
    settings:
      tls: %s
      agent_password: ${secret:agents}
      users:
        shop: {password: "${secret:shop}"}
        reports: {password: "${secret:shop}", rules: "~* +@read"}
`

func TestUsersAndTLS(t *testing.T) {
	c := newCluster(t, 3)
	c.secure()
	for _, m := range c.machines {
		delete(m.config, "password_file")
	}
	c.start()
	const shopPassword = `it's "s3cret" \ $1`
	for name, value := range map[string]string{"shop": shopPassword, "agents": "another one"} {
		c.await("the secret", func() error {
			_, err := run(c.command(value+"\n", "secret", "set", "valkey/"+name))
			return err
		})
	}
	apply := func(mode string) {
		t.Helper()
		args := append([]string{"apply", "-f", "-"}, fastGates...)
		_, err := run(c.command(fmt.Sprintf(shopDeclaration, mode), args...))
		c.must(err)
	}
	apply("off")
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(c.cairn("ca", "export", "--group", "valkey")))
	c.roots = &tls.Config{RootCAs: roots}
	c.login = []redis.DialOption{redis.DialUsername("shop"), redis.DialPassword(shopPassword)}
	w := c.startWriter()

	apply("on")
	c.transfer(c.others(c.settle(0))[0])
	primary := c.settle(0)
	w.awaitProgress()
	w.wantAll()
	address := primary.ip + ":6379"
	if _, err := c.dial(address, c.login...); err == nil {
		t.Error("the primary accepts plain text")
	}
	withTLS := []redis.DialOption{redis.DialUseTLS(true), redis.DialTLSConfig(c.roots)}
	sentinel, err := c.dial(primary.ip+":26379", withTLS...)
	c.must(err)
	defer sentinel.Close()
	got, err := redis.Strings(sentinel.Do("SENTINEL", "get-master-addr-by-name", "valkey"))
	if !slices.Contains(got, primary.ip) {
		t.Errorf("asking for the primary with TLS: got %v, %v, want %s", got, err, primary.ip)
	}

	for user, commands := range map[string][]string{
		"shop": {
			"REPLICAOF NO ONE", "CLIENT UNPAUSE", "CONFIG GET primaryauth", "ACL LIST", "REPLCONF ACK 1", "PSYNC ? -1",
			"CAIRN.DO INFO", "CAIRN.LEAD 99", "FAILOVER", "SHUTDOWN",
		},
		"reports": {"SET a 1"},
	} {
		conn, err := c.dial(address, append(withTLS, redis.DialUsername(user), redis.DialPassword(shopPassword))...)
		c.must(err)
		defer conn.Close()
		for _, command := range commands {
			words := strings.Fields(command)
			_, err := conn.Do(words[0], redis.Args{}.AddFlat(words[1:])...)
			if !strings.HasPrefix(fmt.Sprint(err), "NOPERM") {
				t.Errorf("%s as %s: got %v, want NOPERM", command, user, err)
			}
		}
	}
	if _, err := c.dial(address, append(withTLS, redis.DialPassword("another one"))...); err == nil {
		t.Error("the user default is on")
	}
	for _, name := range []string{"cairn.log", "valkey/agent.log", "valkey/0/server.log", "valkey/0/valkey.conf"} {
		if text, _ := os.ReadFile(primary.path(name)); strings.Contains(string(text), "s3cret") {
			t.Errorf("%s contains a password", name)
		}
	}
}
