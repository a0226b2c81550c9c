//go:build servers

package valkey_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// TestSentinelPageLosesNoWrite runs the commands of docs/how-to/sentinel.md, while an application writes through the
// same addresses and with the same password throughout.
//
//test:ci
func TestSentinelPageLosesNoWrite(t *testing.T) {
	c := newCluster(t, 3)
	c.Secure = true
	c.name = "mymaster"
	old := c.machines[0]
	var sentinels []*process.Process
	for _, m := range c.machines {
		settings := fmt.Sprintf("bind %s\nrequirepass %s\nprimaryauth %[2]s\n", m.IP, password)
		if m != old {
			settings += "replicaof " + old.IP + " 6379\nreplica-announce-ip " + m.IP
		}
		m.startByHand("valkey-server", settings)
		sentinels = append(sentinels, m.startByHand("valkey-sentinel", fmt.Sprintf(
			"bind %s\nsentinel monitor mymaster %s 6379 2\nsentinel auth-pass mymaster %s\n", m.IP, old.IP, password)))
		m.Write("agents.password", "another one")
		m.config["listen"] = m.IP + ":6380"
		m.config["sentinel"] = m.IP + ":26380"
		m.config["sentinel_names"] = map[string]string{"0": "mymaster"}
		m.config["password_file"] = "agents.password"
		m.config["upstream_password_file"] = "password"
	}
	w := c.startWriter()
	c.start()
	c.AwaitOutput("node ls", "db3")

	page, err := os.ReadFile("../../docs/how-to/sentinel.md")
	c.Must(err)
	blocks := regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(string(page), -1)
	if len(blocks) != 2 {
		t.Fatalf("the page has %d blocks of commands, and this test runs 2", len(blocks))
	}
	runBlock := func(n int) {
		ctx, cancel := context.WithTimeout(t.Context(), 2*patience)
		defer cancel()
		examples := strings.NewReplacer("old1", old.IP, "/etc/cairn/old.password", old.Path("password"))
		cmd := exec.CommandContext(ctx, "bash", "-ec", examples.Replace(blocks[n][1]))
		cmd.Env = append(os.Environ(), "CAIRN_HOST="+old.Host(), "REDISCLI_AUTH="+password,
			"PATH="+tools+":"+binDir+":"+os.Getenv("PATH"))
		start := time.Now()
		out, err := cmd.CombinedOutput()
		t.Logf("block %d, %.1f s:\n%s", n+1, time.Since(start).Seconds(), out)
		c.Must(err)
	}
	runBlock(0)

	for i, m := range c.machines {
		c.Must(sentinels[i].Stop(t.Context(), patience))
		delete(m.config, "sentinel")
		m.writeConfig()
		m.agent("stop") // the node starts it again
		c.Await("the agent on Sentinel's port", func() error {
			if reply, err := m.askSentinel("get-master-addr-by-name", "mymaster"); reply == nil {
				return errors.Join(errors.New("it names no primary"), err)
			}
			return nil
		})
		w.awaitProgress()
	}
	if out, err := c.Try("shard", "promote", "valkey/0"); err == nil {
		t.Fatalf("a server was promoted while the old primary runs: %s", out)
	}

	runBlock(1)
	c.settle(0)
	w.awaitProgress()
	w.wantAll()
}

func TestForeignPrimaryThatRestartsEmptyWipesNothing(t *testing.T) {
	c := newCluster(t, 3)
	old := c.machines[0]
	settings := fmt.Sprintf("bind %s\nport 6000\nsave \"\"\nrepl-diskless-sync-delay 0", old.IP)
	server := old.startByHand("valkey-server", settings)
	c.Await("the foreign primary", func() error {
		cli := filepath.Join(binDir, "valkey-cli")
		return exec.Command(cli, "-h", old.IP, "-p", "6000", "set", "precious", "1").Run()
	})
	c.start()
	c.create("--follow", old.IP+":6000", "--wait")
	for _, m := range c.machines {
		c.Await("the agent to take over reconnecting", func() error {
			if user := m.agent("cli", "--", "config", "get", "primaryuser"); !strings.Contains(user, "cairn-waits") {
				return fmt.Errorf("got %s", user)
			}
			return nil
		})
	}
	c.MayReportLoss()
	c.Must(server.Stop(t.Context(), 0 /* limit */))
	old.startByHand("valkey-server", settings)
	for _, m := range c.machines {
		c.Await("a snapshot with the key", func() error {
			return exec.Command("sh", "-c", "grep -rqa precious $0/data.cairn-kept-*", m.Path("valkey/0")).Run()
		})
	}
}

// redis8 writes snapshots that Valkey cannot read. tools/install-valkey.sh installs it.
const redis8 = "/opt/redis-8/bin/redis-server"

// followRedis8 starts a group that follows Redis 8 with a stream, and returns a function that counts its forks.
func followRedis8(t *testing.T, parameters map[string]string) (c *cluster, forks func() int) {
	if !disk.Exists(redis8) {
		t.Skip("SKIPPED: needs Redis 8: run tools/install-valkey.sh")
	}
	c = newCluster(t, 3)
	old := c.machines[0]
	old.background(redis8, "--bind", old.IP, "--port", "6000", "--dir", old.Dir, "--save", "",
		"--protected-mode", "no", "--repl-diskless-sync-delay", "0")
	var conn redis.Conn
	c.Await("Redis", func() (err error) {
		conn, err = c.dial(old.IP + ":6000")
		return err
	})
	c.Cleanup(func() { _ = conn.Close() })
	_, err := conn.Do("XADD", "stream", "*", "a", 1)
	c.Must(err)
	for _, m := range c.machines {
		m.config["parameters"] = parameters
	}
	c.start()
	c.create("--follow", old.IP+":6000")
	return c, func() (n int) {
		text, err := redis.String(conn.Do("INFO", "stats"))
		c.Must(err)
		_, rest, _ := strings.Cut(text, "total_forks:")
		_, err = fmt.Sscan(rest, &n)
		c.Must(err)
		return n
	}
}

// awaitWarning waits until the agent of each machine has a warning with a text.
func (c *cluster) awaitWarning(text string) {
	c.Helper()
	for _, m := range c.machines {
		c.Await("a warning on "+m.Name, func() error { return rig.Contains(fmt.Sprint(m.report(0).Warnings), text) })
	}
}

//test:ci
func TestPrimaryWithUnreadableFormatIsNotForked(t *testing.T) {
	c, forks := followRedis8(t, nil /* parameters */)
	defer func() {
		if n := forks(); n > 0 {
			t.Errorf("Redis has forked %d times, want 0", n)
		}
	}()
	c.awaitWarning("cannot read the snapshots of Redis 8")
	w := c.machines[0].AwaitWarning("cannot read the snapshots of Redis 8")
	w.Do("drop the group", func() { c.Cairn("shard-group", "drop", "valkey", "--yes-delete-all-of", "valkey") })
	w.Do("create it without --follow", func() { c.create() })
	c.AwaitNoProblems()
}

// The agent cannot foresee this failure, because the operator has asked Valkey to try the format.
func TestFailedFullSyncsAreSpacedOut(t *testing.T) {
	c, forks := followRedis8(t, map[string]string{"rdb-version-check": "relaxed"})
	start := time.Now()
	defer func() {
		n := forks()
		t.Logf("Redis has forked %d times in %.0f s", n, time.Since(start).Seconds())
		if n > 3*4*3 { // three replicas, and three rounds of up to four attempts
			t.Error("want at most 36 forks")
		}
	}()
	c.awaitWarning("the next attempt starts after 20s")

	// Without the stream, Valkey can read the snapshot.
	old := c.machines[0]
	c.Must(exec.Command(filepath.Join(binDir, "valkey-cli"), "-h", old.IP, "-p", "6000", "flushall").Run())
	for _, m := range c.machines {
		c.Await("the copy on "+m.Name, func() error { return rig.Contains(m.report(0).State, health.StateStandby) })
	}
}

// startByHand starts one of Valkey's programs, which Cairn does not manage.
func (m *machine) startByHand(program, settings string) *process.Process {
	m.Write(program+".conf", fmt.Sprintf("dir %s\nprotected-mode no\n%s\n", m.Dir, settings))
	return m.background(filepath.Join(binDir, program), m.Path(program+".conf"))
}

// background runs a program until the test ends.
func (m *machine) background(program string, args ...string) *process.Process {
	c := m.cluster
	launcher := process.Launcher{LogFile: m.Path(filepath.Base(program) + ".log")}
	p, err := launcher.Start(c.Context(), exec.Command(program, args...))
	c.Must(err)
	c.Cleanup(func() { _ = p.Stop(context.Background(), 0 /* limit */) })
	return p
}
