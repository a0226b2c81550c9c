package rig

import (
	"cmp"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/node/events"
)

// history is what a test has done, and what the nodes have recorded. It is safe for concurrent use.
type history struct {
	mu          sync.Mutex
	rows        map[string]bool // acknowledged, and not destroyed on purpose
	causes      []cause
	established time.Time // when the test first saw a primary
	events      map[eventID]event
}

// A cause is an action of the test that explains later events.
type cause struct {
	at      time.Time
	machine string // empty for all machines
	effects effect
}

// effect is a set of the things that a cause explains.
type effect int

const (
	failover effect = 1 << iota // the machine's copy stops leading without a switchover
	lostCopy                    // the machine's copy disappears, or turns out older than it was
	lostRows                    // the shard continues without some writes, or with other data
)

// event is an event with the machine that has recorded it.
type event struct {
	*clusterpb.Event
	machine string
}

type eventID struct {
	node, seq  uint64
	unixMicros int64 // a node on a restored store repeats its numbers
}

// commandEffects lists what the commands of cairn announce. A command matches if it has all the words.
var commandEffects = []struct {
	words   string
	effects effect
}{
	{"shard transfer --force", failover},
	{"shard rebuild", lostCopy},
	{"shard recover", failover | lostCopy | lostRows},
	{"shard restore", failover | lostCopy | lostRows},
	{"shard upgrade", failover | lostCopy | lostRows},
	{"shard promote", failover | lostRows},
	{"recover plan", failover | lostCopy | lostRows},
	{"shard-group drop", failover | lostCopy | lostRows},
}

// Acknowledged records rows whose writes the database has acknowledged. A row is any text by which Config.Database
// finds the write. It may be called from any goroutine.
func (c *Cluster) Acknowledged(rows ...string) {
	c.history.update(func(h *history) {
		for _, row := range rows {
			h.rows[row] = true
		}
	})
}

// MayLose declares that the test destroys some acknowledged rows.
func (c *Cluster) MayLose(rows ...string) {
	c.history.update(func(h *history) {
		for _, row := range rows {
			delete(h.rows, row)
		}
	})
}

// MayLoseAll declares that the test destroys the rows that were acknowledged so far. A command with the flag
// --yes-delete-all-of declares that too.
func (c *Cluster) MayLoseAll() { c.history.update(func(h *history) { clear(h.rows) }) }

// MayReportLoss declares that the test recovers the shard, or replaces its data, other than through Command.
func (c *Cluster) MayReportLoss() { c.history.addCause("" /* machine */, failover|lostCopy|lostRows) }

// Established records that the test has seen a primary. Earlier failovers need no cause, because the first election is
// repeated if a busy host delays the first copies. Only the first call counts.
func (c *Cluster) Established() {
	c.history.update(func(h *history) { h.established = cmp.Or(h.established, time.Now()) })
}

// MayFailOver declares that the test disturbs the machine, so that its copy may be unable to lead.
func (m *Machine) MayFailOver() {
	effects := failover
	if m.cluster.cfg.Volatile {
		effects |= lostCopy
	}
	m.cluster.history.addCause(m.Name, effects)
}

// MayLoseCopy declares that the test takes away, damages or rolls back the machine's data.
func (m *Machine) MayLoseCopy() { m.cluster.history.addCause(m.Name, failover|lostCopy) }

func (h *history) update(change func(*history)) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.rows == nil {
		h.rows, h.events = map[string]bool{}, map[eventID]event{}
	}
	change(h)
}

func (h *history) addCause(machine string, effects effect) {
	h.update(func(h *history) { h.causes = append(h.causes, cause{time.Now(), machine, effects}) })
}

func (h *history) onCommand(args []string) {
	has := func(words string) bool {
		return !slices.ContainsFunc(strings.Fields(words), func(w string) bool { return !slices.Contains(args, w) })
	}
	if has("--dry-run") {
		return
	}
	if has("shard-group drop --yes-delete-all-of") {
		h.update(func(h *history) { clear(h.rows) })
	}
	for _, command := range commandEffects {
		if has(command.words) {
			h.addCause("" /* machine */, command.effects)
		}
	}
}

func (h *history) sortedEvents() (all []event) {
	h.update(func(h *history) { all = slices.Collect(maps.Values(h.events)) })
	slices.SortFunc(all, func(a, b event) int {
		return cmp.Or(cmp.Compare(a.UnixMicros, b.UnixMicros), cmp.Compare(a.Seq, b.Seq))
	})
	return all
}

func (c *Cluster) collectEvents() {
	for _, m := range c.Machines {
		m.collectEvents()
	}
}

// collectEvents reads the files in the node's store, which also works if the node is down, suspended or cut off.
func (m *Machine) collectEvents() {
	log := events.Open(events.Config{Path: m.Path("cairn/events"), Logger: slog.New(slog.DiscardHandler)})
	recorded, _ := log.Read(nil /* filter */, 0 /* after */)
	m.cluster.history.update(func(h *history) {
		for _, e := range recorded {
			h.events[eventID{e.NodeId, e.Seq, e.UnixMicros}] = event{e, m.Name}
		}
	})
}

func (e event) time() time.Time { return time.UnixMicro(e.UnixMicros) }

func (e event) String() string {
	return fmt.Sprintf("%s %s (n%d) %s epoch=%d peer=n%d: %s",
		e.time().Format("15:04:05.000"), e.machine, e.NodeId, e.Kind, e.Epoch, e.PeerNodeId, e.Message)
}
