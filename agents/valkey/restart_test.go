//go:build servers

package valkey_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

// slowKeys is the number of keys that make a snapshot, or a rewrite of the append-only file, last two seconds.
const slowKeys = 10

// startDurableCluster returns a cluster that syncs each write, and whose servers are as slow to save as large ones.
func startDurableCluster(t *testing.T) *cluster {
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.config["parameters"] = map[string]string{
			"appendonly":               "yes",
			"appendfsync":              "always",
			"aof-use-rdb-preamble":     "no", // otherwise Valkey 9.1 needs no rewrite after a full copy
			"save":                     "",
			"rdb-key-save-delay":       "200000",
			"repl-ping-replica-period": "50", // so that the offsets do not move while the machines stop
		}
	}
	c.start()
	c.create()
	for i := range slowKeys {
		c.do("SET", fmt.Sprint("slow", i), "yes")
	}
	c.awaitEqualOffsets()
	return c
}

func (c *cluster) awaitEqualOffsets() {
	c.Helper()
	c.Await("the replicas to have all writes", func() error {
		offsets := map[string]bool{}
		for _, m := range c.machines {
			out, err := m.tryAgent("cli", "--", "info", "replication")
			if err != nil {
				return err
			}
			_, rest, _ := strings.Cut(out, "\nmaster_repl_offset:")
			offsets[strings.Fields(rest)[0]] = true
		}
		if len(offsets) > 1 {
			return fmt.Errorf("got the offsets %v", offsets)
		}
		return nil
	})
}

// restartInOrder stops the machines one after the other, and starts them. The primary moves in between, so the
// snapshots have different replication IDs.
func (c *cluster) restartInOrder() {
	first := c.settle(0)
	for _, m := range append([]*machine{first}, c.others(first)...) {
		m.shutDown()
	}
	c.start()
}

//test:ci
func TestCrashRightAfterOrderlyRestartLosesNothing(t *testing.T) {
	c := startDurableCluster(t)
	c.restartInOrder()
	var acked []int
	for n := range 20 {
		c.do("SADD", writerKey, n)
		acked = append(acked, n)
	}
	primary := c.awaitPrimary()
	for _, m := range append([]*machine{primary}, c.others(primary)...) {
		m.Kill()
	}
	c.start()
	c.wantNumbers(acked)
}

//test:ci
func TestOrderlyRestartCopiesNothing(t *testing.T) {
	c := startDurableCluster(t)
	c.restartInOrder()
	c.do("SET", "after", "yes")
	if got := c.settle(0).info("sync_full"); got != "0" {
		t.Errorf("the primary has sent %s full copies, want none", got)
	}
	c.awaitEqualOffsets()
	for _, m := range c.machines {
		m.wantKeys(slowKeys + 1)
	}
}

// After a full copy, the replica's append-only file still has the former data, until a rewrite has ended.
func TestCrashAfterFullCopyKeepsCopiedData(t *testing.T) {
	c := startDurableCluster(t)
	primary := c.settle(0)
	replica := c.others(primary)[0]
	replica.Kill()
	c.do("SET", "missed", "yes")
	replica.start()
	c.Await("the rewrite after the full copy", func() error {
		if replica.report(0).State != health.StateStandby || replica.info("aof_rewrite_in_progress") != "1" {
			return errors.New("it does not run")
		}
		return nil
	})
	primary.Signal(rig.Server, syscall.SIGSTOP) // so that the replica has only its own files
	other := c.others(primary, replica)[0]
	other.Signal(rig.Server, syscall.SIGSTOP)
	crashed := replica.info("run_id")
	replica.Signal(rig.Server, syscall.SIGKILL)
	c.Await("the next server", func() error {
		out, err := replica.tryAgent("cli", "--", "info", "server", "persistence")
		if strings.Contains(out, crashed) || !strings.Contains(out, "\nloading:0") {
			return errors.Join(err, errors.New("it has not loaded its data"))
		}
		return nil
	})
	replica.wantKeys(slowKeys + 1)
}

// All machines crash, and the primary's does not return. One replica has every write, but the other one has stored a
// later position.
//
//test:ci
func TestElectionAfterCrashPrefersFileWithMostWrites(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct{ isNew, losesEnd bool }{
		"writes after the stored position": {},
		"first second of a copy":           {isNew: true},
		"power failure":                    {losesEnd: true},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, 3)
			for _, m := range c.machines {
				m.config["parameters"] = map[string]string{"appendonly": "yes", "appendfsync": "always"}
			}
			c.start()
			c.create()
			primary := c.settle(0)
			better, worse := c.others(primary)[0], c.others(primary)[1]
			conn := c.connectAs(primary, "default", password)
			var confirmed []int
			write := func(replicas int) {
				for range 20 {
					_, err := conn.Do("SADD", writerKey, len(confirmed))
					c.Must(err)
					c.Acknowledged(rowsOf("SADD", writerKey, len(confirmed))...)
					confirmed = append(confirmed, len(confirmed))
				}
				if got, err := redis.Int(conn.Do("WAIT", replicas, 4000)); got < replicas {
					t.Fatalf("WAIT: got %d, %v, want %d", got, err, replicas)
				}
			}
			write(2)
			better.awaitStoredPosition(primary)
			better.Suspend(rig.Agent) // its server continues to replicate
			write(2)
			worse.awaitStoredPosition(primary)
			if !test.losesEnd {
				worse.Suspend(rig.Server)
				write(1)
			}
			for _, m := range []*machine{worse, better, primary} {
				m.Kill()
			}
			if test.isNew {
				better.forgetStoredPosition()
			} else if test.losesEnd {
				worse.cutAppendOnlyFile(200)
			}
			better.start()
			worse.start()
			c.wantNumbers(confirmed)
		})
	}
}

// awaitStoredPosition waits until the machine's agent has stored the present offset of a primary.
func (m *machine) awaitStoredPosition(primary *machine) {
	m.cluster.Helper()
	var want uint64
	_, err := fmt.Sscan(primary.info("master_repl_offset"), &want)
	m.cluster.Must(err)
	m.cluster.Await("the stored position", func() error {
		var state struct{ Reached struct{ Offset uint64 } }
		err := json.Unmarshal([]byte(m.Read("valkey/0/state.json")), &state)
		if got := state.Reached.Offset; got < want {
			return errors.Join(err, fmt.Errorf("got the offset %d, want %d", got, want))
		}
		return nil
	})
}

// forgetStoredPosition makes the files of a stopped agent look as they do before it first stores a position.
func (m *machine) forgetStoredPosition() {
	var state map[string]json.RawMessage
	m.cluster.Must(json.Unmarshal([]byte(m.Read("valkey/0/state.json")), &state))
	for _, key := range []string{"reached", "heard", "bookmark"} {
		delete(state, key)
	}
	text, err := json.Marshal(state)
	m.cluster.Must(err)
	m.Write("valkey/0/state.json", string(text))
	m.Write("valkey/0/data/.cairn-position", "0 0\n")
}

// cutAppendOnlyFile removes the last bytes of the file, as a power failure does if they were not synced.
func (m *machine) cutAppendOnlyFile(bytes int64) {
	m.MayLoseCopy()
	names, _ := filepath.Glob(m.Path("valkey/0/data/appendonlydir/*.incr.aof")) // the pattern is valid
	file, err := os.Stat(names[len(names)-1])
	m.cluster.Must(err)
	m.cluster.Must(os.Truncate(names[len(names)-1], file.Size()-bytes))
}

func (m *machine) wantKeys(count int) {
	m.cluster.Helper()
	if got, want := m.info("db0"), fmt.Sprintf("keys=%d,", count); !strings.HasPrefix(got, want) {
		m.cluster.Errorf("%s: got %q, want %q", m.Name, got, want)
	}
}
