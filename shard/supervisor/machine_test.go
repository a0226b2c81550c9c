package supervisor

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// This file runs a real Storage on each simulated machine. Only the processes of the servers are simulated.

// testShard is the shard that package shardtest uses too.
const testShard shard.ID = 3

// kind is a kind of database, with the mode of its group.
type kind struct {
	name string
	shard.Guarantees
	async bool
}

var (
	durableWatchdog  = kind{"durable-watchdog", shard.Guarantees{Fencing: shard.FencingWatchdog}, false}
	durableModule    = kind{"durable-module", shard.Guarantees{Fencing: shard.FencingModule}, false}
	asyncWatchdog    = kind{"async-watchdog", shard.Guarantees{Fencing: shard.FencingWatchdog}, true}
	volatileWatchdog = kind{"volatile-watchdog", shard.Guarantees{Fencing: shard.FencingWatchdog, Volatile: true}, true}
	volatileModule   = kind{"volatile-module", shard.Guarantees{Fencing: shard.FencingModule, Volatile: true}, true}

	allKinds = []kind{durableWatchdog, durableModule, asyncWatchdog, volatileWatchdog, volatileModule}
)

// world has the machines of one test.
type world struct {
	t *testing.T
	kind
	// hidesMembers makes the drivers implement no more than Driver.
	hidesMembers bool
	// probes makes them implement Prober too.
	probes bool

	mu        sync.Mutex
	machines  map[string]*machine // by the address of the server
	promoted  map[[2]uint64]bool  // by group and epoch
	committed map[string]bool     // the keys that a majority has received
	destroyed map[string]bool     // the keys whose last copy a crash or a fault has destroyed
}

// machine has the files of an agent, and its server.
type machine struct {
	world *world
	shard.Member
	dir      string
	agent    atomic.Pointer[agentRun] // the latest
	notified atomic.Int64             // counts the calls of Copy.Notify

	// world.mu guards the fields below.
	server        *server // the latest
	starts, kills int     // by an agent
	toldOrderly   bool    // the argument of the latest Command
	ledgerFails   bool    // set it with failLedger
	observations  int     // by a probingDriver
	requests      uint64  // that a probingDriver reports
	findings      shard.Conditions
	conditions
}

// conditions are the lasting faults of a machine.
type conditions struct {
	loadTime, cloneTime time.Duration
	lags                bool // the server stays connected, but receives nothing
	isCut               bool // the server reaches no other
	saveFails           bool
	startFails          bool
	isMissing           bool // the program cannot be run
	reportsLoading      bool // the driver returns a LoadingError
	promotionFails      bool // after it has taken effect
	losesPosition       bool // the next server reports Observation.PositionLost
	refuses             bool // to follow
	cannotStream        bool // although the leader answers
	savesSlowly         bool // the server does not exit yet
	loadGrowsMemory     bool
	fault               string
	hiddenFault         string // it shows only after a failed promotion
}

// agentRun is one run of the agent's program. It implements launcher.
type agentRun struct {
	*Storage
	machine     *machine
	ctx         context.Context // ends with the agent
	exit        context.CancelFunc
	openDrivers int
	ledgerLink  string // leads to the machine's directory, unless failLedger has broken it
}

// handle is a server as an agent sees it. It implements serverProcess.
type handle struct {
	agent   *agentRun
	server  *server
	adopted bool
}

func newWorld(t *testing.T, k kind) *world {
	return &world{
		t:         t,
		kind:      k,
		machines:  map[string]*machine{},
		promoted:  map[[2]uint64]bool{},
		committed: map[string]bool{},
		destroyed: map[string]bool{},
	}
}

// addMachines starts three machines, whose agents are killed at the end of the test.
func (w *world) addMachines() (all []*machine) {
	for id := uint64(1); id <= 3; id++ {
		member := shard.Member{Replica: id, Node: id, Endpoint: fmt.Sprintf("db%d:7000", id), Voter: true}
		m := w.addMachine(member, memoryDir(w.t))
		m.must(m.startAgent())
		w.t.Cleanup(m.killAgent)
		all = append(all, m)
	}
	return all
}

func (w *world) addMachine(member shard.Member, dir string) *machine {
	m := &machine{world: w, Member: member, dir: dir}
	w.do(func() { w.machines[addressOf(member, testShard)] = m })
	return m
}

// memoryDir is like t.TempDir, but prefers a file system in memory, because each virtual second costs several syncs.
func memoryDir(t *testing.T) string {
	dir, err := os.MkdirTemp("/dev/shm", "cairn-kit")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

func (w *world) lock() (unlock func()) {
	w.mu.Lock()
	return w.mu.Unlock
}

func (w *world) do(f func()) {
	defer w.lock()()
	f()
}

// noteDestroyed marks the keys of a log that no running server and no data directory has any more.
func (w *world) noteDestroyed(log []entry) {
	left := map[string]bool{}
	for _, m := range w.machines {
		for _, e := range m.entries() {
			left[e.key] = true
		}
	}
	for _, e := range log {
		w.destroyed[e.key] = w.destroyed[e.key] || !left[e.key]
	}
}

// entries returns the log of the running server, or else that on the disk.
func (m *machine) entries() []entry {
	if m.server.runs() {
		return m.server.log
	}
	log, _ := readEntries(m.dataDir()) // a missing directory has none
	return log
}

func (m *machine) startAgent() error {
	w := m.world
	a := &agentRun{machine: m}
	a.ctx, a.exit = context.WithCancel(context.Background())
	cfg := Config{Directory: m.dir, Listen: m.Endpoint}
	cfg.SetDefaults(profile.Profile{Name: "test"})
	opts := Options{
		Acks:         []shard.Acks{shard.AcksAsync},
		Guarantees:   w.Guarantees,
		Capabilities: []shard.Capability{shard.Recovery},
		NewDriver:    a.newDriver,
		Connection:   func(c shard.Copy) string { return "test://" + c.Leader.Endpoint },
	}
	if !w.Volatile {
		opts.Acks = append(opts.Acks, shard.AcksMajority)
	}
	var err error
	newLauncher := func(*process.Launcher) launcher { return a }
	a.Storage, err = openStorage(cfg, opts, slog.New(slog.DiscardHandler), newLauncher)
	if err == nil {
		err = a.linkLedger()
	}
	m.agent.Store(a)
	return err
}

// linkLedger makes the copy reach its state.json through ledgerLink.
func (a *agentRun) linkLedger() error {
	c, err := a.copyOf(testShard)
	if err != nil {
		return err
	}
	a.ledgerLink = filepath.Join(memoryDir(a.machine.world.t), "link")
	if err := os.Symlink(a.machine.dir, a.ledgerLink); err != nil {
		return err
	}
	c.store, err = disk.OpenStore[ledger](filepath.Join(a.ledgerLink, fmt.Sprint(testShard)), new(sync.Mutex))
	return err
}

// killAgent ends the agent's goroutines. From its first moment, they cannot reach the server.
func (m *machine) killAgent() {
	a := m.agent.Load()
	a.exit()
	c, err := a.copyOf(testShard)
	m.must(err)
	c.disks.Stop()
	c.stopWatching()
	m.must(c.calls.RunExclusive(context.Background(), func() error {
		c.calls.StopTask()
		return nil
	}))
}

// stopAgent ends the agent as SIGTERM does, but waits only for the given time.
func (m *machine) stopAgent(limit time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	defer m.killAgent()
	return m.agent.Load().Close(ctx)
}

func (m *machine) crashServer() { m.set(func() { m.server.exit(errors.New("signal: killed")) }) }

// replaceData crashes the server, and leaves it another log.
func (m *machine) replaceData(log []entry) {
	m.set(func() {
		before := m.entries()
		m.server.exit(errors.New("signal: killed"))
		m.must(writeEntries(m.dataDir(), os.O_TRUNC, log))
		m.world.noteDestroyed(before)
	})
}

// failLedger makes each change of state.json fail, until the returned function is called.
func (m *machine) failLedger() (repair func()) {
	a := m.agent.Load()
	c, err := a.copyOf(testShard)
	m.must(err)
	set := func(target string, fails bool) {
		m.set(func() { m.ledgerFails = fails })
		m.must(c.store.Update(func(*ledger) { // excludes the writes of the copy
			m.must(errors.Join(os.Remove(a.ledgerLink), os.Symlink(target, a.ledgerLink)))
		}))
	}
	set(os.DevNull, true)
	return func() { set(m.dir, false) }
}

// set changes or reads the state of the machine.
func (m *machine) set(f func()) { m.world.do(f) }

func (m *machine) copyDir() string { return filepath.Join(m.dir, fmt.Sprint(testShard)) }

func (m *machine) dataDir() string { return filepath.Join(m.copyDir(), "data") }

// stored returns the ledger that is on the disk.
func (m *machine) stored() *ledger {
	store, err := disk.OpenStore[ledger](m.copyDir(), new(sync.Mutex))
	if err != nil {
		m.must(err)
		return &ledger{}
	}
	return store.Load()
}

func (m *machine) status() shard.Status {
	all, err := m.agent.Load().Status(context.Background(), testShard)
	m.must(err)
	if len(all) == 0 {
		return shard.Status{Held: shard.Held{Missing: true}}
	}
	return all[0]
}

// keptKeys returns the keys in all data that was set aside.
func (m *machine) keptKeys() (keys []string) {
	all, err := m.agent.Load().ListKept(context.Background())
	m.must(err)
	for _, kept := range all {
		log, err := readEntries(kept.Location)
		m.must(err)
		for _, e := range log {
			keys = append(keys, e.key)
		}
	}
	return keys
}

// call runs a call of Cairn with its time limit. The call ends with the agent.
func (m *machine) call(ctx context.Context, limit time.Duration, f func(context.Context, *Storage) error) error {
	a := m.agent.Load()
	call, cancel := context.WithTimeout(a.ctx, limit)
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()
	return f(call, a.Storage)
}

// fence calls Fence once, and checks the answer against the disk and the server.
func (m *machine) fence(ctx context.Context, e shard.Epoch) (held shard.Held, _ error) {
	err := m.call(ctx, 2*time.Second, func(ctx context.Context, s *Storage) (err error) {
		held, err = s.Fence(ctx, testShard, e)
		return err
	})
	defer m.world.lock()()
	if s := m.server; err == nil {
		m.require(m.stored().Epoch >= e, "Fence has answered before epoch %d was stored", e)
		if s.runs() && s.source != nil {
			m.require(s.source.copy.Epoch >= e, "the server replicates after Fence")
		} else if s.runs() && s.primary {
			m.require(s.stream.copy.Epoch >= e, "the server is a primary after Fence")
		} else if s.runs() && !s.positionLost && !held.Async.RolledBack && m.stored().Epoch == e && held.Whole {
			m.require(held.Position == s.position(), "Fence: got %v, want %v", held.Position, s.position())
		}
	}
	return held, err
}

// require may be called by any goroutine.
func (m *machine) require(ok bool, format string, args ...any) {
	if !ok {
		m.world.t.Helper()
		m.world.t.Errorf("%s at %s: %s", m.Endpoint, time.Now().Format(time.TimeOnly), fmt.Sprintf(format, args...))
	}
}

func (m *machine) must(err error) {
	m.world.t.Helper()
	m.require(err == nil, "%v", err)
}

func (a *agentRun) isDead() bool { return a.ctx.Err() != nil }

func (a *agentRun) newDriver(s Server) (Driver, error) {
	m := a.machine
	defer m.world.lock()()
	a.openDrivers++
	m.require(a.openDrivers <= 2, "the drivers of former servers are not closed")
	if m.world.probes {
		return &probingDriver{driver: &driver{agent: a, server: s}}, nil
	}
	if d := (&driver{agent: a, server: s}); !m.world.hidesMembers {
		return d, nil
	}
	return struct{ Driver }{&driver{agent: a, server: s}}, nil
}

func (a *agentRun) Delay() time.Duration { return 0 }

func (a *agentRun) Find() (serverProcess, error) {
	defer a.machine.world.lock()()
	if s := a.machine.server; s.runs() {
		return handle{agent: a, server: s, adopted: true}, nil
	}
	return nil, nil
}

func (a *agentRun) Start(context.Context, *exec.Cmd) (serverProcess, error) {
	m := a.machine
	defer m.world.lock()()
	if a.isDead() {
		return nil, a.ctx.Err()
	}
	stored := m.stored()
	m.require(!m.server.runs(), "a second server was started")
	m.require(stored.Exists && !stored.Orderly, "a start precedes its record: got %+v", stored)
	if m.isMissing {
		return nil, errors.New("no such program")
	}
	log, err := readEntries(m.dataDir())
	m.starts++
	m.server = &server{
		machine:      m,
		readyAt:      time.Now().Add(m.loadTime),
		exited:       make(chan struct{}),
		log:          log,
		positionLost: m.losesPosition,
	}
	if m.startFails {
		m.server.exit(errors.New("exit status 1"))
	}
	return handle{agent: a, server: m.server}, err
}

func (h handle) PID() int { return 42 }

func (h handle) Exited() <-chan struct{} { return h.server.exited }

func (h handle) Running() bool { return h.server.runs() }

func (h handle) Succeeded() bool { return !h.Running() && !h.adopted && h.server.status == nil }

func (h handle) Err() error {
	if h.Running() {
		return nil
	}
	return errors.Join(h.server.status, errors.New("see server.log"))
}

func (h handle) State() process.State {
	defer h.agent.machine.world.lock()()
	s := h.server
	if s.suspended {
		return process.State{State: "T", Work: s.work}
	} else if s.busy {
		s.work++
	} else if s.machine.loadGrowsMemory {
		return process.State{State: "S", Work: s.work, Pages: int64(s.work)}
	}
	return process.State{State: "S", Work: s.work}
}

func (h handle) Signal(sig syscall.Signal) {
	if sig == syscall.SIGCONT && !h.agent.isDead() {
		h.agent.machine.set(func() { h.server.suspended = false })
	}
}

func (h handle) Kill() {
	m := h.agent.machine
	defer m.world.lock()()
	if !h.agent.isDead() && h.server.runs() {
		m.kills++
		h.server.exit(errors.New("signal: killed"))
	}
}

func (h handle) Stop(ctx context.Context, limit time.Duration) error {
	if limit == 0 {
		h.Kill()
	} else if !h.agent.isDead() {
		h.agent.machine.set(h.server.terminate)
	}
	if !h.Running() {
		return nil
	}
	defer time.AfterFunc(limit, h.Kill).Stop()
	select {
	case <-h.server.exited:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func membersOf(machines []*machine) (all []shard.Member) {
	for _, m := range machines {
		all = append(all, m.Member)
	}
	return all
}

func hasKey(log []entry, key string) bool {
	return slices.ContainsFunc(log, func(e entry) bool { return e.key == key })
}
