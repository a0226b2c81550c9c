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

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

//test:ci
func TestMoveRebuildAndObserver(t *testing.T) {
	c := startCluster(t, 4)
	w := c.startWriter()
	old := c.settle(0)
	var names []string
	for _, m := range c.others(old) {
		names = append(names, m.Name)
	}
	c.Cairn("shard", "move", "valkey/0", "--to", strings.Join(names, ","), "--wait")
	c.Await("the deletion of the moved copy", func() error {
		if disk.Exists(old.Path("valkey/0")) {
			return errors.New("its directory exists")
		}
		return nil
	})

	replica := c.others(old, c.settle(0))[0]
	c.Cairn("shard", "rebuild", "valkey/0", "--node", replica.Name, "--wait")
	if kept, _ := filepath.Glob(replica.Path("valkey/0/data.cairn-kept-*/dump.rdb")); len(kept) != 1 {
		t.Errorf("after a rebuild, got the snapshots %v, want one", kept)
	}

	c.Cairn("policy", "set", "valkey", "observers=1")
	c.Await("an observer", func() error {
		observes := func(m *machine) bool { return m.report(0).State == health.StateObserver }
		if !slices.ContainsFunc(c.machines, observes) {
			return errors.New("there is none")
		}
		return nil
	})
	w.awaitProgress()
	w.wantAll()

	c.Cairn("shard-group", "drop", "valkey", "--yes-delete-all-of", "valkey", "--force")
	c.Await("the deletion of all copies", func() error {
		left, _ := filepath.Glob(filepath.Join(c.Dir, "*/valkey/0/*"))
		if len(left) != 1 || !strings.HasPrefix(left[0], replica.Path("valkey/0/data.cairn-kept-")) {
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
		if out, err := c.Try(args...); err == nil {
			t.Errorf("cairn %s: got %s, want an error", strings.Join(args, " "), out)
		}
	}
}

//test:ci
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
			c.Await("a write to "+name, func() error {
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
	old.Kill()
	for _, name := range []string{"valkey/0", "valkey/1", "valkey/2"} {
		c.Await("the data of "+name, func() error {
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

//test:ci
func TestRolloutAndRollingRestart(t *testing.T) {
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.Flags = []string{"--restart-command", filepath.Join(tools, "cairn-valkey") + " stop " + m.Path("valkey.yaml")}
	}
	c.start()
	c.create()
	w := c.startWriter()
	wantParameter := func(name, want string) {
		t.Helper()
		for _, m := range c.machines {
			if got := strings.Fields(m.agent("cli", "--", "config", "get", name))[1]; got != want {
				t.Fatalf("%s on %s: got %s, want %s", name, m.Name, got, want)
			}
		}
	}
	rollOut := func(document string) error {
		_, err := rig.Output(c.Command(document, "config", "set", "valkey", "--file", "-"))
		c.Must(err)
		_, err = c.Try(append([]string{"config", "rollout", "valkey", "--wait"}, fastGates...)...)
		return err
	}

	// databases needs a restart, and thus a switchover.
	c.Must(rollOut("parameters: {maxmemory: 100mb, databases: 4}"))
	c.settle(0)
	wantParameter("maxmemory", "104857600")
	wantParameter("databases", "4")

	if err := rollOut("parameters: {maxmemory: much, databases: 4}"); !strings.Contains(fmt.Sprint(err), "maxmemory") {
		t.Errorf("a bad value: got %v, want an error that names the parameter", err)
	}
	wantParameter("maxmemory", "104857600")

	c.machines[0].agent("cli", "--", "config", "set", "timeout", "77")
	c.Await("the drift", func() error {
		out, _ := c.Try("config", "status", "valkey") // it fails because of the drift
		return rig.Contains(out, "77")
	})

	servers := c.machines[0].pids("valkey/0/server.pid")
	c.Cairn(append([]string{"restart", "--all", "--wait"}, fastGates...)...)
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

//test:ci
func TestUsersAndTLS(t *testing.T) {
	c := newCluster(t, 3)
	c.Secure = true
	for _, m := range c.machines {
		delete(m.config, "password_file")
	}
	c.start()
	const shopPassword = `it's "s3cret" \ $1`
	for name, value := range map[string]string{"shop": shopPassword, "agents": "another one"} {
		c.Await("the secret", func() error {
			_, err := rig.Output(c.Command(value+"\n", "secret", "set", "valkey/"+name))
			return err
		})
	}
	apply := func(mode string) {
		t.Helper()
		args := append([]string{"apply", "-f", "-"}, fastGates...)
		_, err := rig.Output(c.Command(fmt.Sprintf(shopDeclaration, mode), args...))
		c.Must(err)
	}
	apply("off")
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(c.Cairn("ca", "export", "--group", "valkey")))
	c.roots = &tls.Config{RootCAs: roots}
	c.login = []redis.DialOption{redis.DialUsername("shop"), redis.DialPassword(shopPassword)}
	w := c.startWriter()

	apply("on")
	c.transfer(c.others(c.settle(0))[0])
	primary := c.settle(0)
	w.awaitProgress()
	w.wantAll()
	address := primary.IP + ":6379"
	if _, err := c.dial(address, c.login...); err == nil {
		t.Error("the primary accepts plain text")
	}
	withTLS := []redis.DialOption{redis.DialUseTLS(true), redis.DialTLSConfig(c.roots)}
	sentinel, err := c.dial(primary.IP+":26379", withTLS...)
	c.Must(err)
	defer sentinel.Close()
	got, err := redis.Strings(sentinel.Do("SENTINEL", "get-master-addr-by-name", "valkey"))
	if !slices.Contains(got, primary.IP) {
		t.Errorf("asking for the primary with TLS: got %v, %v, want %s", got, err, primary.IP)
	}

	for user, commands := range map[string][]string{
		"shop": {
			"REPLICAOF NO ONE", "CLIENT UNPAUSE", "CONFIG SET timeout 1", "ACL LIST", "REPLCONF ACK 1", "PSYNC ? -1",
			"CAIRN.DO INFO", "CAIRN.LEAD 99", "FAILOVER", "SHUTDOWN", "SCRIPT DEBUG YES",
		},
		"reports": {"SET a 1"},
	} {
		conn, err := c.dial(address, append(withTLS, redis.DialUsername(user), redis.DialPassword(shopPassword))...)
		c.Must(err)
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
		if text, _ := os.ReadFile(primary.Path(name)); strings.Contains(string(text), "s3cret") {
			t.Errorf("%s contains a password", name)
		}
	}
}
