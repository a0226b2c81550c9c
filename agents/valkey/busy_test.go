//go:build servers

package valkey_test

import (
	"errors"
	"flag"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

const (
	// longWrite writes, so that it cannot be interrupted, and then runs for ARGV[1] seconds. Its clock advances only
	// after busy-reply-threshold.
	longWrite = `#!lua
redis.call('INCR', 'scripts')
local function now() local t = redis.call('TIME') return t[1] + t[2] / 1e6 end
local finish = now() + ARGV[1]
while now() < finish do end
return 1`
	endlessRead = "while true do end"
)

var endlessWrites = flag.Int("endless-writes", 2, "how many primaries get the script; each takes twice as long")

// startBusyCluster returns a cluster whose primary changes only through a failover, and that primary.
func startBusyCluster(t *testing.T) (*cluster, *machine) {
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.config["parameters"] = map[string]string{"enable-debug-command": "local"}
	}
	c.start()
	c.create()
	c.Cairn("policy", "set", "balance=off")
	c.do("SET", "kept", "1")
	return c, c.settle(0)
}

// doSlowly runs a command on the machine's server, and waits for its end.
func (m *machine) doSlowly(command string, args ...any) error {
	conn, err := m.cluster.dial(m.IP+":6379", redis.DialPassword(password), redis.DialReadTimeout(0))
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = redis.DoContext(conn, m.cluster.Context(), command, args...)
	return err
}

// wantUndisturbed runs f, and fails if the primary's epoch has ended, or a server has restarted.
func (c *cluster) wantUndisturbed(primary *machine, f func()) {
	c.Helper()
	describe := func() string {
		text := fmt.Sprint("epoch ", primary.report(0).Epoch)
		for _, m := range c.machines {
			text += fmt.Sprint(" ", m.pids("valkey/0/server.pid"))
		}
		return text
	}
	before := describe()
	f()
	if c.settle(0) != primary || describe() != before {
		c.Errorf("got %s, want %s, with the primary %s", describe(), before, primary.Name)
	}
	c.wantKept()
}

// Together the scripts last longer than Cairn's patience, and the agent gets no answer between them.
func TestRepeatedLongScriptCausesNoFailover(t *testing.T) {
	c, primary := startBusyCluster(t)
	c.wantUndisturbed(primary, func() {
		conn, err := c.dial(primary.IP+":6379", redis.DialPassword(password), redis.DialReadTimeout(patience))
		c.Must(err)
		defer conn.Close()
		for range 5 {
			_, err := conn.Do("EVAL", longWrite, 0, 12)
			c.Must(err)
		}
	})
}

// The server works, but does not even answer BUSY, as during a huge KEYS or DEL. Unlike those, this transaction takes
// about 12 s on any machine.
func TestLongSilentCommandCausesNoFailover(t *testing.T) {
	c, primary := startBusyCluster(t)
	conn, err := redis.Dial("unix", primary.Path("valkey/0/valkey.sock"),
		redis.DialUsername("cairn"), redis.DialPassword(primary.Read("valkey/0/password")))
	c.Must(err)
	defer conn.Close()
	c.wantUndisturbed(primary, func() {
		c.Must(conn.Send("MULTI"))
		for range 120 {
			c.Must(errors.Join(conn.Send("DEBUG", "SLEEP", 0.1), conn.Send("EVAL", "for i = 1, 2e6 do end", 0)))
		}
		began := time.Now()
		_, err := redis.DoWithTimeout(conn, patience, "EXEC")
		c.Must(err)
		if took := time.Since(began); took < 12*time.Second {
			t.Errorf("the transaction has taken only %s", took)
		}
	})
}

func TestEndlessScriptIsKilledWithoutFailover(t *testing.T) {
	const library = "#!lua name=test\nredis.register_function('spin', function() " + endlessRead + " end)"
	for name, run := range map[string]func(primary, replica *machine) error{
		"script": func(primary, _ *machine) error { return primary.doSlowly("EVAL", endlessRead, 0) },
		"function": func(primary, _ *machine) error {
			return errors.Join(primary.doSlowly("FUNCTION", "LOAD", library), primary.doSlowly("FCALL", "spin", 0))
		},
		"replica": func(_, replica *machine) error { return replica.doSlowly("EVAL_RO", endlessRead, 0) },
	} {
		t.Run(name, func(t *testing.T) {
			c, primary := startBusyCluster(t)
			c.wantUndisturbed(primary, func() {
				ended := make(chan error, 1)
				go func() { ended <- run(primary, c.others(primary)[0]) }()
				select {
				case err := <-ended:
					c.Must(rig.Contains(fmt.Sprint(err), "killed by user"))
				case <-time.After(patience):
					c.Fatal("the script still runs")
				}
			})
		})
	}
}

func TestScriptOnReplicaDoesNotHoldUpFailover(t *testing.T) {
	c, primary := startBusyCluster(t)
	replica := c.others(primary)[0]
	go func() { _ = replica.doSlowly("EVAL_RO", endlessRead, 0) }()
	c.Await("the script", func() error {
		return rig.Contains(replica.Read("valkey/0/server.log"), "Slow script detected")
	})
	primary.Kill()
	killed := time.Now()
	c.awaitPrimary(primary)
	if took := time.Since(killed); took > shard.BusyPatience/2 {
		t.Errorf("the failover has taken %s", took)
	}
	c.wantKept()
}

// A server that sleeps does no work, so it counts as hung.
func TestSleepingServersAreNotKilled(t *testing.T) {
	c, primary := startBusyCluster(t)
	c.wantUndisturbed(primary, func() { c.others(primary)[0].agent("cli", "--", "debug", "sleep", "8") })
	pids := primary.pids("valkey/0/server.pid")
	primary.MayFailOver()
	_, _ = primary.tryAgent("cli", "--", "debug", "sleep", "15") // the server is demoted meanwhile
	if c.settle(0) == primary || !slices.Equal(primary.pids("valkey/0/server.pid"), pids) {
		t.Error("the server is still the primary, or was restarted")
	}
	c.wantKept()
}

// The client sends the script to each new primary, so the second one is stuck before the first has recovered.
func TestEndlessWriteEndsInFailoverEvenIfItIsRepeated(t *testing.T) {
	c, primary := startBusyCluster(t)
	for _, m := range c.machines {
		m.MayFailOver()
		m.MayLoseCopy()
	}
	c.MayReportLoss()
	for attempt := range *endlessWrites {
		began, epoch := time.Now(), primary.report(0).Epoch
		go func(m *machine) { _ = m.doSlowly("EVAL", longWrite, 0, 1e9) }(primary)
		c.AwaitWithin(2*patience<<attempt, "the next primary", func() error {
			for _, m := range c.machines {
				if r := m.report(0); r.State == health.StatePrimary && r.Epoch > epoch {
					primary = m
					return nil
				}
			}
			return errors.New("there is none")
		})
		t.Logf("%s is the primary after %s", primary.Name, time.Since(began))
	}
	c.settle(0)
	c.wantKept()
	if got := c.do("GET", "scripts"); got != nil {
		t.Errorf("got %s from a script that has not ended", got)
	}
}
