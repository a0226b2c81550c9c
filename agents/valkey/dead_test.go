//go:build servers

package valkey_test

import (
	"errors"
	"fmt"
	"slices"
	"syscall"
	"testing"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

// startWithSpare returns a shard on three machines, and a fourth machine. Each has its programs and its data volume.
func startWithSpare(t *testing.T, parameters map[string]any) (c *cluster, primary, spare *machine) {
	c = newCluster(t, 3)
	start := func(m *machine) {
		m.config["bin_dir"], m.config["parameters"] = m.LinkPrograms(binDir), parameters
		m.Mount("valkey", 1024)
		m.start()
	}
	for _, m := range c.machines {
		start(m)
	}
	c.create()
	c.Cairn("policy", "set", "balance=off", "replace_after=1h")
	c.do("SET", "kept", "1")
	spare = c.add()
	start(spare)
	c.AwaitNodes()
	return c, c.settle(0), spare
}

func (c *cluster) wantKept() {
	c.Helper()
	if got, _ := redis.String(c.do("GET", "kept"), nil); got != "1" {
		c.Errorf("got %q, want the value that was written first", got)
	}
}

//test:ci
func TestDeadDatabaseOnLiveNodeIsReplaced(t *testing.T) {
	c, primary, spare := startWithSpare(t, map[string]any{})
	dead, before := c.others(primary)[0], c.Copies()
	dead.BreakProgram("valkey-server")
	dead.Signal(rig.Server, syscall.SIGKILL)
	c.AwaitDeadCopy()

	c.ShortenReplaceAfter()
	c.AwaitReplacement(before)
	c.settle(0)
	c.transfer(spare)
	c.wantKept()
}

// The primary still runs the former version, so Cairn has a source from which it could copy.
func TestVersionThatKillsEveryServerCopiesAndDeletesNothing(t *testing.T) {
	c, primary, spare := startWithSpare(t, map[string]any{})
	before, syncs := c.Copies(), primary.info("sync_full")
	var repairs []func()
	for _, m := range c.machines {
		repairs = append(repairs, m.BreakProgram("valkey-server"))
	}
	for _, m := range c.others(primary, spare) {
		m.Write("valkey/0/data/marker", "the original directory")
		m.Signal(rig.Server, syscall.SIGKILL)
	}
	c.AwaitDeadCopy()
	c.ShortenReplaceAfter()
	c.WantAlways("no copying and no deletion", func() error {
		for _, m := range c.others(primary, spare) {
			if m.Read("valkey/0/data/marker") == "" {
				return fmt.Errorf("%s has lost its data", m.Name)
			}
		}
		now := c.Copies() // it may include a trial, whose server does not start
		if slices.ContainsFunc(before, func(n uint64) bool { return !slices.Contains(now, n) }) {
			return fmt.Errorf("got copies on the nodes %v, want %v among them", now, before)
		} else if got := primary.info("sync_full"); got != syncs {
			return fmt.Errorf("the primary has sent %s full copies, want %s", got, syncs)
		}
		return nil
	})
	for _, repair := range repairs {
		repair()
	}
	c.settle(0)
	c.wantKept()
}

// The load of the keys takes about four times replace_after.
func TestReplicaThatLoadsSlowlyIsNotReplaced(t *testing.T) {
	c, primary, spare := startWithSpare(t, map[string]any{
		"key-load-delay":                        10_000,
		"loading-process-events-interval-bytes": 1024,
	})
	slow, before := c.others(primary)[0], c.Copies()
	c.do("EVAL", "for i = 1, 2000 do redis.call('set', 'key' .. i, string.rep(i, 5)) end", 0)
	c.Await("the keys", func() error { return rig.Contains(slow.info("db0"), "keys=2001") })
	c.ShortenReplaceAfter()
	slow.Signal(rig.Server, syscall.SIGTERM)
	c.AwaitOutput("shard show valkey/0 -o json", "the server loads its data")
	c.Await("the end of the load", func() error {
		if now := c.Copies(); !slices.Equal(now, before) || spare.report(0).State != "" {
			t.Fatalf("got copies on the nodes %v, want %v", now, before)
		} else if slow.report(0).State != health.StateStandby {
			return errors.New("the server does not stream")
		}
		return nil
	})
}
