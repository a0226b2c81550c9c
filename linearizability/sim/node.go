package sim

import (
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// node is a machine: a disk and a clock, which persist, and a process, which can be paused, killed and restarted. The
// process steps the product's store.
type node struct {
	world *world
	index int // index in world.nodes, and endpoint of the network
	id    base.NodeID
	disk  disk
	clock clock // monotonic clock, used by the store
	wall  clock
	rand  *base.Rand // for the disk and the process

	incarnation    base.Incarnation
	process        *process   // nil if down
	staleCopy      *staleCopy // a process on a stale store copy; only while process is nil
	pauses         int        // number of active faults that pause the process
	deferredEvents []func()   // events received while paused, in order
	slow           slowness
	diedAt         time.Duration // when the last process ended
}

// slowness is the effect of active faults on a node's disk and appliers.
type slowness struct {
	syncStalls, applyStalls int           // numbers of active faults that block syncs and applies
	factors                 []int64       // factors by which faults slow down syncs; the largest applies
	stalledSince            time.Duration // time of the first active sync stall
	slowSync, slowSyncAt    time.Duration // length and end of the slowest recent sync
}

func (s *slowness) factor() time.Duration {
	factor := int64(1)
	for _, f := range s.factors {
		factor = max(factor, f)
	}
	return time.Duration(factor)
}

func (s *slowness) stall(now time.Duration) {
	if s.syncStalls == 0 {
		s.stalledSince = now
	}
	s.syncStalls++
}

func (s *slowness) resume(now time.Duration) {
	s.syncStalls--
	if s.syncStalls == 0 {
		s.recordSync(s.stalledSince, now)
	}
}

// recordSync notes how long a sync took as the process sees it, which includes the wait for earlier syncs.
func (s *slowness) recordSync(began, now time.Duration) {
	if now-began >= s.slowSync || now-s.slowSyncAt >= slowSyncMemory {
		s.slowSync, s.slowSyncAt = min(now-began, maxSlowSync), now
	}
}

// pendingSync is a sync that a process has requested.
type pendingSync struct {
	*store.Sync
	began time.Duration
}

// process is one run of a node.
type process struct {
	node     *node
	eng      *faultyEngine
	store    *store.Store
	driver   *store.Stepped
	identity *peerIdentity
	gateway  *gateway
	ranges   *rangeController

	loaded                  bool // the first pass has loaded the replicas
	stepQueued, applyQueued bool // a pass of the loop, or an apply, is already queued
	pausedSincePass         bool // the loop's clock, which only a pass advances, still shows a time before a pause
	// appliesAll is set if the current pass applies all pending entries, because it installs a snapshot or destroys a
	// replica.
	appliesAll     bool
	timer          uint64        // number of the loop's current timer; earlier timers do nothing
	supportTimer   uint64        // like timer, for store-level support
	supportQueued  bool          // a support step is queued
	syncs          []pendingSync // in order
	syncBusy       bool
	callbacks      []func() // actions of store callbacks, run after the store has returned
	peers          peers
	crashPoint     string // name of the armed crash point, or empty
	crashCountdown int64  // the process crashes when it has reached crashPoint this often
	crashLoss      int64  // maximum percentage of unsynced data that the crash loses
	stopping       bool   // the store has stopped; the process is about to end
	crashed        bool   // crashed at a crash point: further actions have no effect
	diskFailed     bool   // a fault broke the disk: the process must stop
}

// passDelay is the time from an event until the pass of the store's loop that handles it. Events that arrive in the
// meantime are handled by the same pass.
const passDelay = 30 * time.Microsecond

// packDelay is the mean delay until a snapshot is packed.
const packDelay = 20 * time.Millisecond

// start starts a process on the disk.
func (n *node) start() {
	w := n.world
	eng, err := n.disk.open()
	if err != nil {
		w.violate("crash image is valid", "%s: open the store after a crash: %v", n.id, err)
		return
	}
	if n.staleCopy != nil {
		n.staleCopy.end()
	}
	n.incarnation++
	p := &process{node: n, peers: newPeers(n)}
	p.identity, err = w.newPeerIdentity(n.id, eng)
	if err != nil {
		w.violate("crash image is valid", "%s: record the start: %v", n.id, err)
		return
	}
	_, lazy := n.disk.(*pebbleDisk)
	p.eng = &faultyEngine{Engine: eng, deferSync: lazy, reachPoint: p.reachPoint, count: w.count,
		onReplicaCreated: func(id base.RangeID, replica uint64) { w.rules.checkSplitReplica(p, id, replica) },
		onHardState:      func(id base.RangeID, hard []byte) { w.rules.checkSplitHardState(p, id, hard) }}
	p.store, err = store.New(store.Config{
		Engine:         p.eng,
		Node:           n.id,
		Incarnation:    n.incarnation,
		Loops:          1,
		Seed:           n.rand.Uint64(),
		Clock:          func() base.Instant { return n.clock.read(w.now) },
		LogKeepEntries: uint64(w.plan.LogKeep),
		HibernateAfter: w.plan.HibernateAfter,
		DeleteBytes:    deleteBytes,
		SegmentBytes:   w.plan.segmentBytes(),
		OnFatal:        p.fatal,
	})
	if err == nil {
		p.store.SetFailoverAfter(map[base.KeyspaceID]time.Duration{0: w.plan.FailoverAfter})
		p.gateway = newGateway(p)
		p.ranges = newRangeController(p)
		p.store.Observe(store.Observers{Replicas: []store.ReplicaObserver{p}})
		p.driver, err = p.store.StartStepped(processTransport{p})
	}
	if err != nil {
		w.violate("crash image is valid", "%s: start the store after a crash: %v", n.id, err)
		return
	}
	n.process = p
	w.count("process starts")
	w.hashEvent(noteStart, uint64(n.id), uint64(n.incarnation))
	w.tracef("%s starts, incarnation %d", n.id, n.incarnation)
	p.sendKeepalives()
	p.stepSupport()
	p.ranges.tick()
	p.expireRequests()
	p.probeReads()
	p.afterEvent()
}

// do runs f as an event of the process. It drops f if the process has ended, and delays f while the process is paused.
func (p *process) do(f func()) {
	if p.node.process != p {
		return
	}
	if p.node.pauses > 0 {
		p.pausedSincePass = true
		p.node.deferredEvents = append(p.node.deferredEvents, func() { p.do(f) })
		return
	}
	f()
	p.afterEvent()
}

// wake runs an empty event, so that the process schedules the work that a fault has held up.
func (p *process) wake() { p.do(func() {}) }

// later runs f as an event of the process after a delay in true time, like a runtime timer.
func (p *process) later(d time.Duration, f func()) {
	p.node.world.queue.put(p.node.world.now+d, func() { p.do(f) })
}

// afterEvent runs the callbacks of the last event, and schedules the work that it has created.
func (p *process) afterEvent() {
	n := p.node
	if n.process != p {
		return
	}
	for len(p.callbacks) > 0 && !p.crashed {
		f := p.callbacks[0]
		p.callbacks = p.callbacks[1:]
		f()
	}
	if p.crashed {
		n.die("at crash point " + p.crashPoint)
		return
	}
	if !p.stepQueued && p.driver.Due(p.store.Now()) {
		p.queuePass()
	}
	if !p.supportQueued && p.driver.SupportDue() {
		p.supportQueued = true
		p.later(passDelay, p.stepSupport)
	}
	for _, y := range p.driver.TakeSyncs() {
		p.syncs = append(p.syncs, pendingSync{y, p.node.world.now})
	}
	p.sync()
	if !p.applyQueued && n.slow.applyStalls == 0 && p.driver.HasApplyWork() {
		p.applyQueued = true
		p.later(exponential(n.rand, n.world.plan.Disk.Apply)+time.Microsecond, func() {
			p.applyQueued = false
			if n.slow.applyStalls == 0 {
				p.driver.Apply()
				n.world.rules.checkReplicas(p)
			}
		})
	}
	n.world.rules.checkLeases(p)
	for _, m := range p.driver.TakeSnapshotSends() {
		// Delay the packing, so that a snapshot may contain later state than Raft asked for.
		p.later(exponential(n.rand, packDelay), func() { p.sendSnapshot(m) })
	}
}

// queuePass schedules a pass of the store's loop, unless one is already queued.
func (p *process) queuePass() {
	if !p.stepQueued {
		p.stepQueued = true
		p.later(passDelay, p.runPass)
	}
}

// runPass runs a pass of the store's loop.
func (p *process) runPass() {
	p.stepQueued, p.pausedSincePass = false, false
	n := p.node
	wake, err := p.driver.Pass(p.inspectEffects)
	if err != nil {
		return // the store has called OnFatal
	}
	n.world.hashEvent(notePass, uint64(n.id), uint64(wake))
	n.world.rules.checkLogEnds(p)
	if p.appliesAll {
		p.appliesAll = false
		n.world.rules.checkReplicas(p)
	}
	if !p.loaded {
		p.loaded = true
		n.world.rules.checkRestart(p)
	}
	p.timer++
	if wake == base.Never {
		return
	}
	timer := p.timer
	// A timer runs in true time. startTimer checks the node's clock, which may be slower, and waits again if necessary.
	wait := max(wake.Sub(p.store.Now()), 500*time.Microsecond)
	p.startTimer(timer, wait, wake)
}

// startTimer wakes the process when its clock reaches wake. The event itself does nothing: afterEvent then queues the
// pass that is due.
func (p *process) startTimer(timer uint64, wait time.Duration, wake base.Instant) {
	p.later(min(wait, time.Hour), func() {
		if p.timer != timer || p.stepQueued {
			return
		}
		if left := wake.Sub(p.store.Now()); left > 0 {
			p.startTimer(timer, max(left, 500*time.Microsecond), wake)
		}
	})
}

// stepSupport steps the store-level support between nodes.
func (p *process) stepSupport() {
	p.supportQueued = false
	next := p.driver.Support()
	p.supportTimer++
	if next == base.Never {
		return
	}
	p.supportAt(p.supportTimer, next)
}

func (p *process) supportAt(timer uint64, at base.Instant) {
	// The clock may be slower than the timer.
	p.later(max(at.Sub(p.store.Now()), 500*time.Microsecond), func() {
		switch {
		case p.supportTimer != timer || p.supportQueued:
		case p.store.Now() < at:
			p.supportAt(timer, at)
		default:
			p.stepSupport()
		}
	})
}

// inspectEffects checks and counts the effects of a pass before the store executes them.
func (p *process) inspectEffects(eff *raftgroup.Effects) {
	n, w := p.node, p.node.world
	if p.crashed {
		return
	}
	for i := range eff.Appends {
		a := &eff.Appends[i]
		w.hashEvent(noteAppend, uint64(n.id), uint64(a.Range), uint64(len(a.Entries)), a.OldLast,
			a.HardState.GetTerm(), a.HardState.GetVote(), a.HardState.GetCommit())
		if w.tracing() {
			w.tracef("%s %s", n.id, describeAppend(a))
		}
		if a.Snapshot != nil {
			w.count("snapshots installed")
		}
		if a.Truncate != nil {
			w.count("truncations")
		}
		if a.Destroy != 0 {
			w.count("replicas destroyed")
		}
		p.appliesAll = p.appliesAll || a.Snapshot != nil || a.Destroy != 0
	}
	w.result.Seen["replicas hibernated"] += len(eff.Hibernated)
	w.rules.checkEffects(p, eff)
}

func describeAppend(a *raftgroup.Append) string {
	s := fmt.Sprintf("%s appends", a.Range)
	if a.ReplicaID != 0 {
		s += fmt.Sprintf(" replica=%d", a.ReplicaID)
	}
	if h := a.HardState; h != nil {
		s += fmt.Sprintf(" term=%d vote=%d commit=%d", h.GetTerm(), h.GetVote(), h.GetCommit())
	}
	if n := len(a.Entries); n > 0 {
		s += fmt.Sprintf(" entries=%d/%d..%d/%d old=%d", a.Entries[0].GetTerm(), a.Entries[0].GetIndex(),
			a.Entries[n-1].GetTerm(), a.Entries[n-1].GetIndex(), a.OldLast)
	}
	if a.Truncate != nil {
		s += fmt.Sprintf(" truncate=%d/%d", a.Truncate.Term, a.Truncate.Index)
	}
	if a.Snapshot != nil {
		s += fmt.Sprintf(" install=%d/%d", a.Snapshot.GetTerm(), a.Snapshot.GetIndex())
	}
	if a.Destroy != 0 {
		s += fmt.Sprintf(" destroy=%d", a.Destroy)
	}
	return s
}

// sync starts the next sync of the disk.
func (p *process) sync() {
	n := p.node
	for len(p.syncs) > 0 && !p.syncBusy && p.syncs[0].NeedsNoSync() {
		p.completeSync()
	}
	if p.syncBusy || len(p.syncs) == 0 || n.slow.syncStalls > 0 {
		return
	}
	p.syncBusy = true
	d := (n.world.plan.Disk.Sync + exponential(n.rand, n.world.plan.Disk.Jitter)) * n.slow.factor()
	n.world.queue.put(n.world.now+d, func() { // the disk continues while the process is paused
		p.do(func() {
			p.syncBusy = false
			if n.slow.syncStalls == 0 {
				p.completeSync()
			}
		})
	})
}

// completeSync completes the oldest pending sync, and the following syncs that need not wait for the disk.
func (p *process) completeSync() {
	n := p.node
	p.reachPoint("before sync")
	for first := true; len(p.syncs) > 0 && (first || p.syncs[0].NeedsNoSync()); first = false {
		y := p.syncs[0]
		p.syncs = p.syncs[1:]
		if p.eng.err != nil && !y.NeedsNoSync() {
			p.store.Fatal(p.eng.err)
			return
		}
		n.slow.recordSync(y.began, n.world.now)
		if err := p.driver.CompleteSync(y.Sync); err != nil {
			return
		}
	}
	n.world.hashEvent(noteSync, uint64(n.id))
	p.reachPoint("after sync")
}

// reachPoint crashes the process if a fault has armed this crash point.
func (p *process) reachPoint(name string) {
	if p.crashed || p.crashPoint != name {
		return
	}
	p.crashCountdown--
	if p.crashCountdown > 0 {
		return
	}
	n := p.node
	image := n.disk.image(n.rand, p.crashLoss)
	if image == nil {
		p.crashPoint = ""
		return
	}
	n.disk = &mapDisk{eng: image}
	p.crashed = true
	n.world.count("crashes at crash points")
	n.world.tracef("%s crashes at point %q", n.id, name)
}

// die ends the process. The disk must be in the state after the crash.
func (n *node) die(why string) {
	w, p := n.world, n.process
	n.process, n.deferredEvents, n.diedAt = nil, nil, w.now
	w.hashEvent(noteEnd, uint64(n.id))
	w.tracef("%s ends: %s", n.id, why)
	p.driver.Stop()
	w.rules.checkCrashImage(n)
	p.gateway.resetClients()
	w.resetConnections(n.index, n.incarnation)
}

// kill ends the process like SIGKILL: the disk keeps its unsynced data.
func (n *node) kill() { n.crash(0 /* lose */) }

// crash kills the process, and drops up to lose percent of the unsynced data.
func (n *node) crash(lose int64) {
	p := n.process
	if p == nil {
		return
	}
	if p.crashed {
		n.die("killed after a crash point")
		return
	}
	if err := n.disk.crash(n.rand, lose); err != nil {
		n.world.violate("crash image is valid", "%s: crash the disk: %v", n.id, err)
	}
	n.die(fmt.Sprintf("killed, up to %d%% of the unsynced data lost", lose))
}

// fatal handles a fatal error of the store: the process ends, as in the product.
func (p *process) fatal(err error) {
	if p.crashed {
		return
	}
	w := p.node.world
	w.tracef("%s stops: %v", p.node.id, err)
	if !p.diskFailed {
		w.violate("no fatal error", "%s stopped without a disk fault: %v", p.node.id, err)
	}
	w.count("processes stopped by a disk error")
	p.stopping = true
	w.queue.put(w.now, func() {
		if p.node.process == p {
			p.node.kill()
		}
	})
}

// OnReplicaChanged implements store.ReplicaObserver.
func (p *process) OnReplicaChanged(c raftgroup.StateChange) {
	if p.crashed {
		return
	}
	w := p.node.world
	if c.Woken {
		w.count("replicas woken")
	}
	w.hashEvent(noteRole, uint64(p.node.id), uint64(c.Range), uint64(c.Role), c.Term, uint64(c.Leader))
	w.tracef("%s %s is %s at term %d, leader %d: %s", p.node.id, c.Range, roleName(c), c.Term, c.Leader, c.Reason)
	w.rules.onStateChange(p, &c)
	p.callbacks = append(p.callbacks, func() { p.gateway.onStateChange(&c) })
}

func roleName(c raftgroup.StateChange) string {
	switch {
	case c.Destroyed:
		return "destroyed"
	case c.Role == raftgroup.Leader:
		return "leader"
	case c.Role == raftgroup.Candidate:
		return "candidate"
	default:
		return "follower"
	}
}

// expireRequests ends requests at their deadline, like the store's own goroutine.
func (p *process) expireRequests() {
	p.later(store.ExpireInterval, func() {
		p.driver.Expire()
		p.driver.Compact()
		p.expireRequests()
	})
}

// probeReads regularly reads every local range, and checks that the reads are linearizable.
func (p *process) probeReads() {
	p.later(probeInterval, func() {
		if p.node.world.clientsStopped {
			return // further reads would keep the ranges from quiescing
		}
		for _, id := range p.store.Ranges() {
			check := p.node.world.rules.beginReadCheck(p, id)
			p.store.ReadIndex(id, p.store.Now().Add(probeInterval), func(_ proto.Message, err error) {
				if err == nil {
					p.callbacks = append(p.callbacks, check)
				}
			})
		}
		p.probeReads()
	})
}

const probeInterval = 500 * time.Millisecond
