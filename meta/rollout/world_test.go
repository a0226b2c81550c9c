package rollout_test

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/rollout"
)

// world runs the real Driver and Node in a model of a cluster, one second at a time. The model has `sys`, a network, a
// scheduler that moves the voters of ranges, and databases whose latency depends on their version. rules_test.go has
// its invariants.
type world struct {
	noReceivers bool // no storage takes a document

	rand     *rand.Rand
	now      base.Instant
	wallStep time.Duration // error of the wall clock
	log      strings.Builder

	sys     *rollout.State
	drivers []*driver // the last one leads `sys`; the others have not noticed that they were deposed
	nodes   []*node   // by id, from 1
	net     []message
	lossy   bool // messages are lost and delayed, and transactions commit late

	ranges    [][]uint64 // voters
	holders   []uint64   // nodes with shards of the documents' groups
	primaries []uint64   // nodes that lead shards; if there are any, only they have clients
	stopping  []uint64   // as the scheduler knows them
	move      *move

	// flaws has the defect of each bad version: slow, errors, shunned (by clients), refused (by the database or
	// launcher), half (partly applied), sick, locked (no request ends), or dragging (it slows down the primaries).
	flaws      map[string]string
	binaries   []string      // installed on all nodes
	load       float64       // factor of the rate of requests, which hardly affects their latency
	slowdown   float64       // factor of all latencies, which no version has caused
	warmUp     time.Duration // after each start, the latency halves in this time until it is normal
	unmeasured bool          // the storages report no traffic
	ownWrites  bool          // the nodes have no storages, and the clients write to Cairn
	check      *metapb.CheckResult

	rules
}

const (
	binary      = "binary" // key in node.has
	firstBinary = "1.2.0"
	active      = metapb.NodeState_NODE_STATE_ACTIVE
)

var documents = []string{"storage", "proxy"}

func versionName(document string, version uint64) string { return fmt.Sprint(document, " v", version) }

// newWorld returns a cluster in three zones that has been running for a while.
func newWorld(seed uint64, nodes int) *world {
	w := &world{
		rand:     rand.New(rand.NewPCG(seed, 1)),
		sys:      &rollout.State{Version: base.Version{Major: 1, Minor: 2}},
		flaws:    map[string]string{},
		binaries: []string{firstBinary},
		load:     1,
		slowdown: 1,
		rules:    newRules(),
	}
	for _, name := range documents {
		w.sys.Documents = append(w.sys.Documents, &metapb.Document{Name: name, Stable: 1})
		w.trusted[versionName(name, 1)] = true
	}
	for i := range uint64(nodes) {
		w.join(firstBinary)
		w.ranges = append(w.ranges, []uint64{i + 1, (i+1)%uint64(nodes) + 1, (i+2)%uint64(nodes) + 1})
	}
	w.ranges = w.ranges[:min(nodes-2, 5)]
	w.failover()
	w.run(5 * time.Second)
	w.log.Reset()
	return w
}

func (w *world) logf(format string, args ...any) {
	fmt.Fprintf(&w.log, "%4ds  %s\n", time.Duration(w.now)/time.Second, fmt.Sprintf(format, args...))
}

func (w *world) micros() int64               { return (time.Duration(w.now) + w.wallStep).Microseconds() }
func (w *world) chance(oneIn int) bool       { return w.rand.IntN(oneIn) == 0 }
func (w *world) in(seconds int) base.Instant { return w.now.Add(time.Duration(seconds) * time.Second) }
func (w *world) node(id uint64) *node        { return w.nodes[id-1] }
func (w *world) leader() *driver             { return w.drivers[len(w.drivers)-1] }

func (w *world) run(d time.Duration) {
	for end := w.now.Add(d); w.now < end && w.violation == ""; {
		w.now = w.in(1)
		for _, n := range w.nodes {
			n.tick()
		}
		w.deliver() // heartbeats
		w.deliver() // their answers
		for _, d := range w.drivers {
			w.drive(d)
		}
		w.drivers = slices.DeleteFunc(w.drivers, func(d *driver) bool { return w.now > d.until })
		w.checkDomains()
	}
}

// finish runs until no rollout is running, and the nodes have learned of that; but for at most the limit.
func (w *world) finish(limit time.Duration) {
	running := func(op *metapb.Operation) bool { return op.State == metapb.OperationState_OPERATION_STATE_RUNNING }
	for end := w.now.Add(limit); w.now < end && w.violation == "" && slices.ContainsFunc(w.sys.Rollouts(), running); {
		w.run(time.Second)
	}
	w.run(3 * time.Second)
}

// write commits a transaction of `sys`. f replaces the records that it changes.
func (w *world) write(f func(*rollout.State)) {
	s := *w.sys
	s.Revision, s.Operations, s.Nodes, s.Documents = s.Revision+
		1, slices.Clone(s.Operations), slices.Clone(s.Nodes), slices.Clone(s.Documents)
	f(&s)
	w.sys = &s
}

// put stores an operation, unless it is nil.
func (w *world) put(op *metapb.Operation) {
	if op == nil {
		return
	}
	w.write(func(s *rollout.State) {
		if int(op.OpId) > len(s.Operations) {
			s.Operations = append(s.Operations, nil)
		}
		s.Operations[op.OpId-1] = op
	})
	w.changed[op.OpId] = w.now
}

func (w *world) start(r *metapb.Rollout) (*metapb.Operation, error) {
	id := uint64(len(w.sys.Operations) + 1)
	op, err := rollout.Start(r, id, w.sys, w.micros())
	if err == nil && op.OpId == id {
		w.put(op)
		w.logf("op %d: %s", id, strings.TrimSuffix(operation.Describe(op)+": "+r.Reason, ": "))
	}
	return op, err
}

// hold reserves a node for an operator, or returns why it cannot.
func (w *world) hold(id uint64) string {
	why := w.sys.Conflict([]uint64{id}, metapb.OperationKind_OPERATION_KIND_ROLLOUT,
		metapb.OperationKind_OPERATION_KIND_HOLD)
	if why == "" {
		w.put(&metapb.Operation{OpId: uint64(len(w.sys.Operations) + 1), Kind: metapb.OperationKind_OPERATION_KIND_HOLD,
			State: metapb.OperationState_OPERATION_STATE_RUNNING, Nodes: []uint64{id}})
	}
	return why
}

func (w *world) cancel(op *metapb.Operation) {
	if op.Rollout != nil {
		w.put(rollout.Cancel(op, w.micros()))
	} else {
		w.put(operation.Changed(op, w.micros(), func(op *metapb.Operation) {
			op.State = metapb.OperationState_OPERATION_STATE_CANCELLED
		}))
	}
}

func (w *world) finalize() error {
	v, err := rollout.Finalize(w.sys)
	if err == nil && v != w.sys.Version {
		w.write(func(s *rollout.State) { s.Version = v })
		w.logf("finalized %s", v)
	}
	return err
}

// driver is a Driver in its shell. It can be paused between reading, deciding and committing.
type driver struct {
	*rollout.Driver
	pausedUntil, until base.Instant
	read               *rollout.State
	survey             *survey         // not used yet
	proposed           *rollout.Change // not committed yet
}

// failover deposes the leader of `sys`, which continues for a moment.
func (w *world) failover() {
	if len(w.drivers) > 0 {
		w.leader().until = max(w.now, w.leader().pausedUntil).Add(2 * time.Second)
	}
	w.drivers = append(w.drivers, &driver{Driver: rollout.NewDriver(w.now), until: base.Never})
}

func (w *world) drive(d *driver) {
	delayed := func() bool { return w.lossy && w.chance(4) }
	if w.now < d.pausedUntil {
		return
	}
	if d.survey == nil && d.proposed == nil && d == w.leader() {
		d.read = w.sys
		d.SetState(w.now, d.read)
		d.survey = w.survey(d.NeedsSurvey(w.now, 0 /* nowMicros */))
		if delayed() {
			return
		}
	}
	if d.survey != nil {
		d.proposed, d.survey = d.Step(w.now, w.micros(), d.survey), nil
		if d.read == w.sys {
			w.checkDecision(d.proposed)
		}
	}
	if c := d.proposed; c != nil && !delayed() {
		d.proposed = nil
		if d.read == w.sys {
			w.commit(c)
		}
	}
	if d.read == w.sys {
		timers := d.Timers(w.now)
		for _, r := range timers.Expired {
			_, err := w.start(r)
			w.require(err == nil, "an expired version cannot be replaced: %v", err)
		}
		if timers.Finalize {
			w.require(w.finalize() == nil, "finalizing is due, but is refused")
		}
	}
}

func (w *world) commit(c *rollout.Change) {
	w.logf("op %d: %s", c.Op.OpId, c.What)
	w.onCommit(w.sys.Operations[c.Op.OpId-1], c.Op)
	w.put(c.Op)
	if c.Document != nil {
		w.write(func(s *rollout.State) { s.Documents[slices.Index(documents, c.Document.Name)] = c.Document })
	}
}

// waiting returns what the leader tells the nodes about the active rollouts.
func (w *world) waiting() []*metapb.RolloutProgress {
	return w.leader().OnHeartbeat(w.now, &metapb.HeartbeatRequest{NodeId: 1}).GetRollouts()
}

// survey implements rollout.Survey. It is empty unless the driver has asked for it.
type survey struct {
	began              base.Instant
	ranges             [][]uint64
	absent             []uint64 // down or behind
	holders, primaries []uint64
}

func (w *world) survey(needed bool) *survey {
	s := &survey{began: w.now}
	if needed {
		s.ranges, s.holders, s.primaries = slices.Clone(w.ranges), w.holders, w.primaries
		for _, n := range w.nodes {
			if !n.well() {
				s.absent = append(s.absent, n.id)
			}
		}
	}
	return s
}

func (s *survey) Began() base.Instant { return s.began }

func (s *survey) Unsafe(nodes []uint64, _ bool) string {
	for i, voters := range s.ranges {
		if others := except(voters, nodes); len(others) < len(voters) && len(except(others, s.absent)) < 2 {
			return fmt.Sprintf("r%d would lose its quorum", i+1)
		}
	}
	return ""
}

func (s *survey) Behind(id uint64) string {
	if slices.Contains(s.absent, id) {
		return "r1"
	}
	return ""
}

func (s *survey) Leaders(id uint64) uint64 {
	if slices.Contains(s.absent, id) {
		return 0
	}
	return 10
}

func (s *survey) LeadersOf(_ string, id uint64) uint64 {
	if s.ranges == nil || len(s.primaries) > 0 && !slices.Contains(s.primaries, id) {
		return 0
	}
	return s.Leaders(id)
}

func (s *survey) Holders(string) []uint64 { return s.holders }

func (s *survey) ShardLeaders() []uint64 { return s.primaries }

func except(ids, others []uint64) []uint64 {
	return slices.DeleteFunc(slices.Clone(ids), func(id uint64) bool { return slices.Contains(others, id) })
}

// message is a heartbeat or, if targets is set, the response to a heartbeat.
type message struct {
	*metapb.HeartbeatRequest
	sent    base.Instant
	targets *metapb.Targets
}

func (w *world) deliver() {
	pending := w.net
	w.net = nil
	for _, m := range pending {
		d := w.drivers[w.rand.IntN(len(w.drivers))]
		if w.now < d.pausedUntil {
			d = w.leader()
		}
		switch n := w.node(m.NodeId); {
		case w.lossy && w.chance(25):
		case w.lossy && (w.chance(6) || w.now > m.sent && !w.chance(8)): // a message that is late is often very late
			w.net = append(w.net, m)
		case m.targets != nil:
			n.onAnswer(m)
		case w.now >= d.pausedUntil && !n.muted:
			m.targets = d.OnHeartbeat(w.now, m.HeartbeatRequest)
			if m.targets != nil {
				w.net = append(w.net, m)
			}
		}
	}
}

// node is a machine with a database.
type node struct {
	world            *world
	id               uint64
	core             *rollout.Node // nil while it is down
	incarnation, seq uint64
	has              map[string]string // versions, by document or binary
	features         []string          // that its database supports
	report           *metapb.NodeReport
	restart          *metapb.RestartTarget // accepted; it is carried out at stopAt
	handOverTime     time.Duration         // of its next hand-over
	handedOverAt     base.Instant          // when the running hand-over ends, or 0
	failure          *metapb.RestartFailure
	muted            bool // its heartbeats are lost
	traffic          *metapb.Traffic
	startedAt        base.Instant

	startAt, stopAt, caughtUpAt, pausedUntil base.Instant

	history

	recoversUntil base.Instant // until then its database reports progress
}

func (n *node) String() string { return base.NodeID(n.id).String() }
func (n *node) zone() string   { return string(rune('a' + (n.id-1)%3)) }
func (n *node) serves() bool {
	return n.core != nil && n.core.Targets() != nil && n.world.now >= n.pausedUntil
}
func (n *node) well() bool { return n.serves() && n.world.now >= n.caughtUpAt }

func (w *world) join(release string) {
	n := &node{world: w, id: uint64(len(w.nodes) + 1), has: map[string]string{binary: release}, history: newHistory()}
	w.nodes = append(w.nodes, n)
	w.write(func(s *rollout.State) {
		s.Nodes = append(s.Nodes, &metapb.NodeRecord{
			NodeId:   n.id,
			State:    active,
			Locality: []*metapb.LocalityTier{{Key: "zone", Value: n.zone()}},
		})
	})
	n.start()
}

func (n *node) leave() {
	n.crash(base.Never)
	n.update(func(r *metapb.NodeRecord) { r.State = metapb.NodeState_NODE_STATE_LEFT })
}

func (n *node) update(f func(*metapb.NodeRecord)) {
	n.world.write(func(s *rollout.State) {
		s.Nodes[n.id-1] = proto.CloneOf(s.Nodes[n.id-1])
		f(s.Nodes[n.id-1])
	})
}

func (n *node) start() {
	n.checkAdmitted()
	n.incarnation++
	n.traffic, n.startedAt = &metapb.Traffic{Series: n.incarnation}, n.world.now
	n.core, n.report, n.has = rollout.NewNode(base.Incarnation(n.incarnation)),
		&metapb.NodeReport{}, map[string]string{binary: n.has[binary]}
	n.caughtUpAt = max(n.caughtUpAt, n.world.in(3))
	n.update(func(r *metapb.NodeRecord) { r.State, r.Incarnation, r.Version = active, n.incarnation, n.has[binary] })
}

func (n *node) crash(until base.Instant) {
	n.core, n.restart, n.startAt, n.pausedUntil = nil, nil, until, 0
	n.handedOverAt = 0
}

// continueRestart does what node/configsync does.
func (n *node) continueRestart() {
	w := n.world
	switch step, target := n.core.NextRestartStep(w.now); step {
	case rollout.HandOver:
		n.handedOverAt, n.handOverTime = w.now.Add(n.handOverTime), 0
	case rollout.Stop:
		n.restart, n.stopAt = target, w.in(2) // it hands over its ranges first
	case rollout.NoStep:
	}
	if n.handedOverAt != 0 && w.now >= n.handedOverAt {
		n.handedOverAt = 0
		n.core.OnHandedOver(w.now)
		n.continueRestart()
	}
}

// stop carries out a restart. The launcher returns to the former binary if the new one does not come up.
func (n *node) stop() {
	t := n.restart
	n.world.logf("%s restarts%s", n, strings.TrimSuffix(" with "+t.Binary, " with "))
	n.checkStop()
	n.crash(n.world.in(4))
	n.failure = nil
	if t.Binary != "" && !n.install(binary, t.Binary) {
		n.failure = &metapb.RestartFailure{OpId: t.OpId, Binary: t.Binary, Reason: "could not start " + t.Binary}
	}
}

func (n *node) install(what, version string) bool {
	n.checkCanary(version)
	if n.world.flaws[version] == "refused" {
		return false
	}
	n.has[what] = version
	return true
}

func (n *node) tick() {
	w := n.world
	switch {
	case w.now < n.pausedUntil:
	case n.core == nil && w.now >= n.startAt:
		n.start()
	case n.core == nil && w.now.Sub(n.wellAt) > 20*time.Second && w.sys.Nodes[n.id-1].State == active:
		n.update(func(r *metapb.NodeRecord) { r.State = metapb.NodeState_NODE_STATE_FAILED })
	case n.restart != nil && w.now >= n.stopAt:
		n.stop()
	case n.handedOverAt != 0:
		n.continueRestart()
	}
	n.observe()
	if n.core != nil && w.now >= n.pausedUntil {
		w.net = append(w.net, message{HeartbeatRequest: n.heartbeat(), sent: w.now})
	}
}

func (n *node) heartbeat() *metapb.HeartbeatRequest {
	n.seq++
	r := &metapb.NodeReport{Revision: n.report.Revision, Documents: n.report.Documents, Checks: n.report.Checks,
		CanRestart: true, Binaries: n.world.binaries, Restarting: n.core.Restarting(), RestartFailure: n.failure}
	r.Recovering = n.world.now < n.recoversUntil || n.core.HandingOver()
	if n.hasFlaw("sick") {
		r.Problem = "out of memory"
	}
	n.serveClients()
	load := &metapb.NodeLoad{Storages: []*metapb.StorageVitals{{Group: "db", Traffic: proto.CloneOf(n.traffic)}}}
	if n.world.unmeasured {
		load.Storages[0].Traffic = nil
	} else if n.world.ownWrites {
		load = &metapb.NodeLoad{Writes: load.Storages[0].Traffic}
	}
	return &metapb.HeartbeatRequest{NodeId: n.id, Incarnation: n.incarnation, Seq: n.seq, Report: r, Load: load}
}

func (n *node) isStandby() bool {
	return len(n.world.primaries) > 0 && !slices.Contains(n.world.primaries, n.id)
}

func (n *node) hasFlaw(flaw string) bool {
	for _, version := range n.has {
		if n.world.flaws[version] == flaw {
			return true
		}
	}
	return false
}

// serveClients counts the requests of one second.
func (n *node) serveClients() {
	w := n.world
	n.traffic.InFlight = 0
	if !n.well() || n.hasFlaw("shunned") || n.isStandby() {
		return
	}
	if n.hasFlaw("locked") {
		n.traffic.InFlight = 8
		return
	}
	requests := 50 * w.load
	micros := w.slowdown * math.Pow(w.load, 0.1) * float64(5000+1000*(n.id%3)) // the zones have different machines
	if n.hasFlaw("slow") ||
		len(w.primaries) > 0 && slices.ContainsFunc(w.nodes, func(o *node) bool { return o.hasFlaw("dragging") }) {
		micros *= 5
	}
	if w.warmUp > 0 {
		micros *= max(1, 256/math.Exp2(float64(w.now.Sub(n.startedAt))/float64(w.warmUp)))
	}
	if n.hasFlaw("errors") {
		n.traffic.Errors += uint64(requests / 5)
	}
	n.traffic.Requests += uint64(requests)
	n.traffic.Micros += uint64(requests * micros)
}

// onAnswer does what node/configsync does.
func (n *node) onAnswer(m message) {
	w := n.world
	if n.core == nil || m.Incarnation != n.incarnation || w.now < n.pausedUntil {
		return
	}
	n.core.Accept(m.targets, m.sent)
	n.continueRestart()
	n.report = &metapb.NodeReport{Revision: n.core.Targets().Revision}
	for _, t := range n.core.Targets().Documents {
		switch {
		case !n.core.Needs(t):
		case n.install(t.Name, versionName(t.Name, t.Version)):
			n.core.OnApplied(t)
		default:
			n.core.OnFailed(t, "unknown setting", true)
		}
		status := n.core.Status(t)
		status.Subscribed, status.Features = !w.noReceivers, n.features
		if w.flaws[n.has[t.Name]] == "half" {
			status.Differences = []string{"cache=1GB"}
		}
		n.report.Documents = append(n.report.Documents, status)
	}
	for _, check := range n.core.Targets().Checks {
		n.report.Checks = append(n.report.Checks, &metapb.CheckResult{
			Check:    check,
			Answered: w.check.GetAnswered(),
			Failure:  w.check.GetFailure(),
		})
	}
}

// move is a decision of the scheduler.
type move struct {
	index   int
	voters  []uint64
	expires base.Instant
}

// schedule moves and repairs ranges. It learns of reservations late, and its decisions take effect later still.
func (w *world) schedule() {
	if time.Duration(w.now)%(3*time.Second) == 0 {
		w.stopping = operation.NodesOnHold(slices.DeleteFunc(slices.Clone(w.sys.Operations),
			func(op *metapb.Operation) bool { return !operation.Stopping(op) }))
	}
	absent := w.survey(true).absent
	if m := w.move; m != nil && (w.now >= m.expires || w.chance(4)) {
		w.move = nil
		if len(except(w.ranges[m.index], absent)) >= 2 && !slices.Contains(absent, m.voters[2]) {
			w.ranges[m.index] = m.voters
			w.logf("r%d moves to %s", m.index+1, operation.FormatNodes(m.voters))
		}
	}
	index, to := w.rand.IntN(len(w.ranges)), uint64(1+w.rand.IntN(len(w.nodes)))
	stay := except(w.ranges[index], absent)
	if len(stay) == 3 {
		stay = except(stay, stay[w.rand.IntN(3):][:1])
	}
	voters := append(stay, to)
	if w.move == nil && len(voters) == 3 &&
		len(except([]uint64{to}, slices.Concat(w.ranges[index], absent, w.stopping))) == 1 &&
		len(except(voters, w.stopping)) >= 2 {
		w.move = &move{index, voters, w.in(6)}
	}
}
