package sim

import (
	"bytes"
	"context"
	"fmt"
	"time"

	"github.com/cespare/xxhash/v2"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// node is a machine: a disk and a clock, which persist, and a process, which can be paused, killed and restarted. The
// process steps the product's store.
type node struct {
	w     *world
	i     int // index in world.nodes, and endpoint of the network
	id    base.NodeID
	disk  disk
	clock clock // monotonic clock, used by the store
	wall  clock
	rand  *base.Rand // for the disk and the process

	incarnation base.Incarnation
	process     *process   // nil if down
	staleCopy   *staleCopy // a process on a stale store copy; only while process is nil
	pauses      int        // number of active faults that pause the process
	frozen      []func()   // events received while paused, in order
	slow        slowness
	died        time.Duration // end of the last process

	storage
}

// slowness is the effect of active faults on a node's disk and appliers.
type slowness struct {
	syncStalls, applyStalls int           // number of faults that block syncs, applies
	slowWrites              int           // number of faults that make the node report slow writes
	factors                 []int64       // factors by which faults slow down syncs; the largest applies
	stalledSince            time.Duration // time of the first active sync stall
	lastStall, resumedAt    time.Duration // length and end of the previous stall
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
	if s.syncStalls--; s.syncStalls == 0 {
		s.lastStall, s.resumedAt = now-s.stalledSince, now
	}
}

// process is one run of a node.
type process struct {
	n        *node
	eng      *faultyEngine
	store    *store.Store
	driver   *store.Stepped
	identity *peerIdentity
	gateway  *gateway
	ranges   *rangeController

	leaseServer *leaseServer
	shards      []*shardServer
	agent       *agentLink // only in runs with agents

	membership *membership // only in runs with schedulers, like the next field
	placement  *placement

	loaded                  bool // the first pass has loaded the replicas
	stepQueued, applyQueued bool // an event for the pass, the apply is queued
	// This pass applies everything pending, because it installs a snapshot or destroys a replica.
	appliesAll     bool
	timer          uint64
	supportTimer   uint64
	supportQueued  bool          // a support step is queued
	syncs          []*store.Sync // pending syncs, in order
	syncBusy       bool
	callbacks      []func() // actions of store callbacks, run after the store has returned
	peers          peers
	crashPoint     string // crash point; empty if none is armed
	crashCountdown int64
	crashLoss      int64
	stopping       bool // the store has stopped; the process is about to end
	crashed        bool // crashed at a crash point: further actions have no effect
	diskFailed     bool // a fault broke the disk: the process must stop
}

// passDelay is the time from an event to the pass that handles it. That pass also handles later events of this
// interval.
const passDelay = 30 * time.Microsecond

// packDelay is the mean delay until a snapshot is packed.
const packDelay = 20 * time.Millisecond

// start starts a process on the disk.
func (n *node) start() {
	w := n.w
	eng, err := n.disk.open()
	if err != nil {
		w.violate("crash image is valid", "%s: open the store after a crash: %v", n.id, err)
		return
	}
	if n.staleCopy != nil {
		n.staleCopy.end()
	}
	n.incarnation++
	if w.sys != nil {
		delete(w.sys.fenced, n.id) // the new process does not know that the node was fenced
	}
	p := &process{n: n, peers: newPeers(n)}
	if p.identity, err = w.newPeerIdentity(n.id, eng); err != nil {
		w.violate("crash image is valid", "%s: record the start: %v", n.id, err)
		return
	}
	_, lazy := n.disk.(*pebbleDisk)
	p.eng = &faultyEngine{Engine: eng, deferSync: lazy, point: p.reachPoint, count: w.count,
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
		ClusterVersion: n.clusterVersion(),
		OnFatal:        p.fatal,
	})
	if err == nil {
		p.store.SetFailoverAfter(map[base.KeyspaceID]time.Duration{0: w.plan.FailoverAfter})
		p.leaseServer = newLeaseServer(p)
		p.addShards()
		p.gateway, p.ranges, p.membership, p.placement = newGateway(p),
			newRangeController(p), newMembership(p), newPlacement(p)
		p.store.Observe(store.Observers{
			Replicas: []store.ReplicaObserver{p},
			Applies:  []store.ApplyObserver{p.leaseServer.lessor, p},
		})
		p.driver, err = p.store.StartStepped(processTransport{p})
	}
	if err != nil {
		w.violate("crash image is valid", "%s: start the store after a crash: %v", n.id, err)
		return
	}
	n.process = p
	w.count("process starts")
	w.note(noteStart, uint64(n.id), uint64(n.incarnation))
	w.tracef("%s starts, incarnation %d", n.id, n.incarnation)
	p.startShards()
	p.sendKeepalives()
	p.support()
	p.ranges.tick()
	if w.sys != nil {
		p.membership.tick()
		p.placement.tick()
	}
	p.expire()
	p.probeReads()
	p.afterEvent()
}

// do runs f as an event of the process. It drops f if the process has ended, and delays f while the process is paused.
func (p *process) do(f func()) {
	if p.n.process != p {
		return
	}
	if p.n.pauses > 0 {
		p.n.frozen = append(p.n.frozen, func() { p.do(f) })
		return
	}
	f()
	p.afterEvent()
}

// later calls do after a delay in true time, like a runtime timer.
func (p *process) later(d time.Duration, f func()) {
	p.n.w.queue.put(p.n.w.now+d, func() { p.do(f) })
}

// afterEvent runs the callbacks of the last event, and schedules the work that it has created.
func (p *process) afterEvent() {
	n := p.n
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
		p.stepQueued = true
		p.later(passDelay, p.pass)
	}
	if !p.supportQueued && p.driver.SupportDue() {
		p.supportQueued = true
		p.later(passDelay, p.support)
	}
	p.syncs = append(p.syncs, p.driver.Syncs()...)
	p.sync()
	if !p.applyQueued && n.slow.applyStalls == 0 && p.driver.Applies() {
		p.applyQueued = true
		p.later(exponential(n.rand, n.w.plan.Disk.Apply)+time.Microsecond, func() {
			p.applyQueued = false
			if n.slow.applyStalls == 0 {
				p.driver.Apply()
				n.w.rules.checkReplicas(p)
			}
		})
	}
	p.leaseServer.schedule()
	p.gateway.scheduleRecovery()
	p.agent.lendIfDue()
	n.w.rules.checkLeases(p)
	for _, m := range p.driver.Sends() {
		// A snapshot has the state at the time of packing.
		p.later(exponential(n.rand, packDelay), func() { p.sendSnapshot(m) })
	}
}

// pass runs a pass of the store's loop.
func (p *process) pass() {
	p.stepQueued = false
	n := p.n
	p.store.SetClusterVersion(n.clusterVersion())
	wake, err := p.driver.Pass(p.inspectEffects)
	if err != nil {
		return // the store has called OnFatal
	}
	n.w.note(notePass, uint64(n.id), uint64(wake))
	n.w.rules.checkLogEnds(p)
	if p.appliesAll {
		p.appliesAll = false
		n.w.rules.checkReplicas(p)
	}
	if !p.loaded {
		p.loaded = true
		n.w.rules.checkRestart(p)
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

// support steps the store-level support between nodes.
func (p *process) support() {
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
			p.support()
		}
	})
}

// inspectEffects checks and counts the effects of a pass before the store executes them.
func (p *process) inspectEffects(eff *raftgroup.Effects) {
	n, w := p.n, p.n.w
	if p.crashed {
		return
	}
	for i := range eff.Appends {
		a := &eff.Appends[i]
		w.note(noteAppend, uint64(n.id), uint64(a.Range), uint64(len(a.Entries)), a.OldLast,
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
	n := p.n
	for len(p.syncs) > 0 && !p.syncBusy && p.syncs[0].Quick() {
		p.synced()
	}
	if p.syncBusy || len(p.syncs) == 0 || n.slow.syncStalls > 0 {
		return
	}
	p.syncBusy = true
	d := (n.w.plan.Disk.Sync + exponential(n.rand, n.w.plan.Disk.Jitter)) * n.slow.factor()
	n.w.queue.put(n.w.now+d, func() { // the disk continues while the process is paused
		p.do(func() {
			p.syncBusy = false
			if n.slow.syncStalls == 0 {
				p.synced()
			}
		})
	})
}

// synced completes the first sync, and those after it that need no time.
func (p *process) synced() {
	n := p.n
	p.reachPoint("before sync")
	for first := true; len(p.syncs) > 0 && (first || p.syncs[0].Quick()); first = false {
		y := p.syncs[0]
		p.syncs = p.syncs[1:]
		if p.eng.err != nil && !y.Quick() {
			p.store.Fatal(p.eng.err)
			return
		}
		if err := p.driver.Synced(y); err != nil {
			return
		}
	}
	n.w.note(noteSync, uint64(n.id))
	p.reachPoint("after sync")
}

// reachPoint crashes the process if a fault has armed this crash point.
func (p *process) reachPoint(name string) {
	if p.crashed || p.crashPoint != name {
		return
	}
	if p.crashCountdown--; p.crashCountdown > 0 {
		return
	}
	n := p.n
	image := n.disk.image(n.rand, p.crashLoss)
	if image == nil {
		p.crashPoint = ""
		return
	}
	n.disk = &mapDisk{eng: image}
	p.crashed = true
	n.w.count("crashes at crash points")
	n.w.tracef("%s crashes at point %q", n.id, name)
}

// die ends the process. The disk must be in the state after the crash.
func (n *node) die(why string) {
	w, p := n.w, n.process
	n.process, n.frozen, n.died = nil, nil, w.now
	w.note(noteEnd, uint64(n.id))
	w.tracef("%s ends: %s", n.id, why)
	if !w.plan.Agents {
		n.killDatabase()
	}
	p.driver.Stop()
	w.rules.checkCrashImage(n)
	p.leaseServer.lessor.Stop()
	p.gateway.resetClients()
	w.resetConnections(n.i, n.incarnation)
}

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
		n.w.violate("crash image is valid", "%s: crash the disk: %v", n.id, err)
	}
	n.die(fmt.Sprintf("killed, up to %d%% of the unsynced data lost", lose))
}

// fatal handles a fatal error of the store: the process ends, as in the product.
func (p *process) fatal(err error) {
	if p.crashed {
		return
	}
	w := p.n.w
	w.tracef("%s stops: %v", p.n.id, err)
	if !p.diskFailed {
		w.violate("no fatal error", "%s stopped without a disk fault: %v", p.n.id, err)
	}
	w.count("processes stopped by a disk error")
	p.stopping = true
	w.queue.put(w.now, func() {
		if p.n.process == p {
			p.n.crash(0)
		}
	})
}

// OnReplicaChanged implements store.ReplicaObserver.
func (p *process) OnReplicaChanged(c raftgroup.StateChange) {
	if p.crashed {
		return
	}
	w := p.n.w
	if c.Woken {
		w.count("replicas woken")
	}
	w.note(noteRole, uint64(p.n.id), uint64(c.Range), uint64(c.Role), c.Term, uint64(c.Leader))
	w.tracef("%s %s is %s at term %d, leader %d: %s", p.n.id, c.Range, roleName(c), c.Term, c.Leader, c.Reason)
	if c.Role != raftgroup.Leader {
		p.placement.onLeadershipLost(c.Range)
	}
	w.rules.onStateChange(p, &c)
	p.leaseServer.lessor.OnReplicaChanged(c)
	p.callbacks = append(p.callbacks, func() { p.gateway.onStateChange(&c) })
	if s := p.shardOf(c.Range); s != nil {
		p.callbacks = append(p.callbacks, func() { s.onReplicaChanged(&c) })
	}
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

// expire ends requests at their deadline, like the store's own goroutine.
func (p *process) expire() {
	p.later(store.ExpireInterval, func() {
		p.driver.Expire()
		p.driver.Compact()
		p.expire()
	})
}

// probeReads regularly reads every local range, and checks that the reads are linearizable.
func (p *process) probeReads() {
	p.later(probeInterval, func() {
		if p.n.w.clientsStopped {
			return // ranges must become quiescent
		}
		for _, id := range p.store.Ranges() {
			check := p.n.w.rules.checkFreshRead(p, id)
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

// processTransport implements transport.Transport for a process.
type processTransport struct{ p *process }

// Send implements transport.Transport.
func (t processTransport) Send(to base.NodeID, c transport.Class, frame []byte) error {
	p := t.p
	n, w := p.n, p.n.w
	p.reachPoint("before send")
	if p.crashed {
		return nil
	}
	target := w.node(to)
	if target == nil {
		return transport.ErrUnreachable
	}
	sum := xxhash.Sum64(frame)
	w.note(noteSend, uint64(n.id), uint64(to), sum)
	frame = bytes.Clone(frame)
	link, handle := linkClass(c)
	w.net.send(n.i, target.i, link, len(frame), func() {
		if q := target.process; q != nil {
			q.do(func() {
				w.note(noteArrive, uint64(to), sum)
				q.heardFrom(n.i)
				if !q.identity.admit(p.identity) {
					if n.process == p { // otherwise the frame is from an earlier process
						w.violate("stale store copies are excluded",
							"%s rejects a frame of %s, which runs on its newest store", to, n.id)
					}
					return
				}
				if err := handle(q.store, n.id, bytes.Clone(frame)); err != nil && link == classRaft {
					w.violate("no fatal error", "%s cannot handle a frame of %s: %v", to, n.id, err)
				}
			})
		} else if target.staleCopy != nil {
			target.staleCopy.receive(p.identity, handle, frame)
		}
	})
	return nil
}

// linkClass returns the link class for a transport class, and the handler for its frames.
func linkClass(c transport.Class) (class, handler) {
	if c == transport.Support {
		return classSupport, (*store.Store).HandleSupport
	}
	return classRaft, (*store.Store).HandleRaft
}

// OpenStream implements transport.Transport. sendSnapshot replaces snapshot streams.
func (t processTransport) OpenStream(context.Context, base.NodeID, transport.StreamKind) (transport.Stream, error) {
	return nil, transport.ErrUnreachable
}

// Peers implements transport.Transport.
func (t processTransport) Peers() []transport.PeerStatus { return nil }

// Close implements transport.Transport.
func (t processTransport) Close() {}

var _ engine.Engine = (*faultyEngine)(nil)
