//go:build servers

package valkey_test

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

// These tests slow down work that grows with the data. In version 0.4, an election has waited 30 s for a load, and Lead
// has had 5 minutes. Valkey's repl-timeout is one minute.
var slowWork = flag.Duration("slow-work", 100*time.Second, "how long a slowed load, snapshot or rewrite takes")

// keysForSlowWork returns the number of keys that take -slow-work at slowKeyMicros each.
func keysForSlowWork() int { return int(slowWork.Microseconds() / slowKeyMicros) }

// slowKeyMicros lets a child report its progress, which it does every 1024 keys, about every 4 s.
const slowKeyMicros = 4000

var slowLoad = map[string]any{"key-load-delay": slowKeyMicros, "loading-process-events-interval-bytes": 1024}

func (c *cluster) addSlowKeys() {
	c.do("EVAL", "for i = 1, ARGV[1] do redis.call('set', 'key' .. i, 'value') end", 0, keysForSlowWork())
	for _, m := range c.machines[:3] {
		c.Await("the keys", func() error { return rig.Contains(m.agent("cli", "--", "dbsize"), c.sizeOfPrimary()) })
	}
}

func (c *cluster) sizeOfPrimary() string {
	size, err := redis.Int(c.do("DBSIZE"), nil)
	c.Must(err)
	return fmt.Sprint(size)
}

// awaitSlowPrimary waits for a primary, and fails if that has not had to do the slow work.
func (c *cluster) awaitSlowPrimary() {
	began := time.Now()
	c.AwaitWithin(2**slowWork+patience, "a primary", func() error {
		if !slices.ContainsFunc(c.machines, func(m *machine) bool { return m.report(0).State == health.StatePrimary }) {
			return errors.New("there is none")
		}
		return nil
	})
	c.Logf("there is a primary after %s", time.Since(began))
	if time.Since(began) < *slowWork/2 {
		c.Error("a server has become the primary before the work had ended")
	}
	if got := c.sizeOfPrimary(); got != fmt.Sprint(keysForSlowWork()) {
		c.Errorf("got %s keys, want %d", got, keysForSlowWork())
	}
}

func TestElectionWaitsForSlowLoadOfOnlyCopy(t *testing.T) {
	c := startCluster(t, 3)
	c.addSlowKeys()
	last := c.others(c.settle(0))[0]
	last.shutDown()
	for _, m := range c.others(last) {
		m.Kill()
		c.Must(os.RemoveAll(m.Path("valkey/0/data")))
	}
	last.config["parameters"] = slowLoad
	c.start()
	c.awaitSlowPrimary()
}

func TestPromotionWaitsForSlowRewrite(t *testing.T) {
	c := startCluster(t, 3)
	c.addSlowKeys()
	for _, m := range c.machines {
		m.shutDown()
		m.config["parameters"] = map[string]any{"appendonly": "yes", "rdb-key-save-delay": slowKeyMicros}
	}
	c.start()
	newestEpoch := func() (e uint64) { // an election does not need every agent, so one may still have an older epoch
		for _, m := range c.machines {
			e = max(e, m.report(0).Epoch)
		}
		return e
	}
	var epoch uint64
	c.Await("the rewrite", func() error {
		out, _ := c.Try("shard", "show", "valkey/0", "-o", "json")
		epoch = newestEpoch()
		if strings.Count(out, "until its append-only file is rewritten") == 0 {
			return errors.New("no copy reports it")
		}
		return nil
	})
	c.awaitSlowPrimary()
	if got := newestEpoch(); got > epoch+1 {
		t.Errorf("got epoch %d, want that of the first election, %d", got, epoch)
	}
}

// The replica first waits while its primary saves a snapshot, and then loads that.
func TestSlowFullSyncIsNotGivenUp(t *testing.T) {
	c, primary, spare := startWithSpare(t, map[string]any{"repl-diskless-sync": "no", "save": ""})
	c.addSlowKeys()
	replica, before, syncs := c.others(primary)[0], c.Copies(), primary.info("sync_full")
	primary.agent("cli", "--", "config", "set", "rdb-key-save-delay", fmt.Sprint(slowKeyMicros))
	replica.Kill()
	c.Must(os.RemoveAll(replica.Path("valkey/0/data")))
	replica.config["parameters"] = slowLoad
	replica.start()
	c.Await("the full sync", func() error { return rig.Contains(replica.report(0).State, health.StateCloning) })
	c.ShortenReplaceAfter()
	began := time.Now()
	c.AwaitWithin(4**slowWork, "the end of the full sync", func() error {
		if now := c.Copies(); !slices.Equal(now, before) || spare.report(0).State != "" {
			t.Fatalf("after %s: got copies on the nodes %v, want %v", time.Since(began), now, before)
		}
		return rig.Contains(replica.report(0).State, health.StateStandby)
	})
	t.Logf("the full sync has taken %s", time.Since(began))
	(&fullSync{cluster: c, primary: primary, replica: replica}).wantComplete(keysForSlowWork()+1, syncs)
}
