//go:build servers

package valkey_test

import (
	"context"
	"fmt"
	"maps"
	"os"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// censusInterval is shorter than most transfers and snapshots.
const censusInterval = 500 * time.Millisecond

var (
	// serverTitle matches the title of a server, but not those of its children.
	serverTitle   = regexp.MustCompile(`valkey-server (\d+\.\d+\.\d+\.\d+:[1-9]\d*)`)
	anonymousSize = regexp.MustCompile(`RssAnon:\s+(\d+) kB`)
	copiedSize    = regexp.MustCompile(`Private_Dirty:\s+(\d+) kB`)
)

// census measures the servers of each machine without the help of Cairn. It finds them among the processes of the
// machine's namespace. It is safe for concurrent use.
type census struct {
	site *site

	mu       sync.Mutex
	states   map[int]serverState // by process: the latest answer
	holdings map[*machine]holding
	highest  map[*machine]holding // has only savers, used and resident
}

// serverState has the fields of the command INFO.
type serverState map[string]string

// holding adds up the servers of a machine.
type holding struct {
	servers, primaries int
	replicas           int // that stream
	histories          int // distinct replication IDs
	savers             int // children that write a snapshot to the disk
	keys, dataset      int64
	used               int64 // the sum of used_memory
	resident           int64 // anonymous pages of the servers, and the pages that were copied for their children
}

func startCensus(s *site) *census {
	c := &census{
		site:     s,
		states:   map[int]serverState{},
		holdings: map[*machine]holding{},
		highest:  map[*machine]holding{},
	}
	var done sync.WaitGroup
	s.T.Cleanup(done.Wait)
	ctx := s.Context()
	done.Go(func() {
		for rig.Sleep(ctx, censusInterval) {
			for i := range s.machines {
				c.count(i, func(pid int, address string) { done.Go(func() { c.watch(ctx, pid, address) }) })
			}
		}
	})
	return c
}

func (c *census) holdingOf(m *machine) holding {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.holdings[m]
}

func (c *census) peaks() map[*machine]holding {
	c.mu.Lock()
	defer c.mu.Unlock()
	return maps.Clone(c.highest)
}

func (c *census) describe(machines []*machine) string {
	var lines []string
	for _, m := range machines {
		h := c.holdingOf(m)
		lines = append(lines, fmt.Sprintf("%s: %d servers, %d primaries, %d MiB of data, %d MiB used, %d MiB resident",
			m.Name, h.servers, h.primaries, h.dataset>>20, h.used>>20, h.resident>>20))
	}
	return strings.Join(lines, "\n")
}

// count adds up the servers of a machine, and calls onNew for each server that it has not seen before.
func (c *census) count(machine int, onNew func(pid int, address string)) {
	pids, _ := c.site.network.PIDs(machine) // without them, no placement counts as complete
	var sum holding
	histories := map[string]bool{}
	for _, pid := range pids {
		title := process.ReadState(pid).Title
		match := serverTitle.FindStringSubmatch(title)
		if match == nil {
			if strings.Contains(title, "-rdb-bgsave") {
				sum.savers++
			}
			if strings.Contains(title, "-rdb-") {
				sum.resident += readSize(pid, "smaps_rollup", copiedSize)
			}
			continue
		}
		c.mu.Lock()
		state, isKnown := c.states[pid]
		c.states[pid] = state
		c.mu.Unlock()
		if !isKnown {
			onNew(pid, match[1])
		}
		histories[state["master_replid"]] = true
		sum.add(state.holding())
		sum.resident += readSize(pid, "status", anonymousSize)
	}
	sum.histories = len(histories)
	c.mu.Lock()
	defer c.mu.Unlock()
	m := c.site.machines[machine]
	c.holdings[m] = sum
	c.highest[m] = holding{
		savers:   max(c.highest[m].savers, sum.savers),
		used:     max(c.highest[m].used, sum.used),
		resident: max(c.highest[m].resident, sum.resident),
	}
}

// watch asks a server for its state until it exits. While the server does not answer, its last answer counts.
func (c *census) watch(ctx context.Context, pid int, address string) {
	for process.ReadState(pid).Title != "" && ctx.Err() == nil {
		if conn, err := c.site.dialServer(address); err == nil {
			for c.ask(conn, pid) == nil && rig.Sleep(ctx, censusInterval) {
			}
			_ = conn.Close()
		}
		rig.Sleep(ctx, censusInterval)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.states, pid)
}

func (c *census) ask(conn redis.Conn, pid int) error {
	text, err := redis.String(conn.Do("INFO", "memory", "replication", "keyspace"))
	if err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.states[pid] = parseServerState(text)
	return nil
}

func parseServerState(text string) serverState {
	state := serverState{}
	for line := range strings.Lines(text) {
		key, value, _ := strings.Cut(strings.TrimSpace(line), ":")
		state[key] = value
	}
	return state
}

func (s serverState) holding() holding {
	h := holding{servers: 1}
	h.used, _ = strconv.ParseInt(s["used_memory"], 10, 64) // a server that has never answered counts as empty
	h.dataset, _ = strconv.ParseInt(s["used_memory_dataset"], 10, 64)
	_, _ = fmt.Sscanf(s["db0"], "keys=%d", &h.keys)
	if s["role"] == "master" {
		h.primaries = 1
	} else if s["master_link_status"] == "up" {
		h.replicas = 1
	}
	return h
}

func (h *holding) add(other holding) {
	h.servers += other.servers
	h.primaries += other.primaries
	h.replicas += other.replicas
	h.keys += other.keys
	h.dataset += other.dataset
	h.used += other.used
}

// readSize returns the bytes that a file of a process states, or 0 if the process has exited.
func readSize(pid int, file string, pattern *regexp.Regexp) int64 {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/%s", pid, file))
	match := pattern.FindSubmatch(text)
	if match == nil {
		return 0
	}
	kib, _ := strconv.ParseInt(string(match[1]), 10, 64) // it has only digits
	return kib << 10
}
