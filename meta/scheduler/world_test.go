package scheduler_test

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/load"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/raftgroup"
)

// world simulates a cluster for the schedulers: nodes that grant reservations, range leaders that follow assignments
// (with the product's rules in meta/change and Reservations, and enough of Raft), and messages that are lost,
// duplicated and delayed.
type world struct {
	now        base.Instant
	rand       *base.Rand
	nodes      map[base.NodeID]*host
	ranges     map[base.RangeID]*modelRange
	schedulers []*scheduler.Scheduler // by position; nil: failed
	policy     []*metapb.PolicyRecord
	ops        []*metapb.Operation
	life       uint64
	queue      []message
	loss       int64 // percentage of lost messages, and of duplicated ones
	log        strings.Builder
	watch      watch
	deaf       bool // messages to the leaders of ranges are lost
	old        bool // the leaders of ranges do not know withdrawals
	stale      int  // delay of all information for the second scheduler, in half seconds
	past       []map[base.RangeID]*metapb.RangeDescriptor
	catchUp    time.Duration // time until a new learner has caught up

	failedAfter time.Duration // time until a suspect node is failed
}

// watch is notified of actions and their effects.
type watch struct {
	action func(by int, a scheduler.Action)
	event  func(by int, e scheduler.Event)
	answer func(by int, a scheduler.Action, m *kvpb.ReserveResponse)
	step   func(r *modelRange, before *metapb.RangeDescriptor)
}

type host struct {
	record       *metapb.NodeRecord
	health       *metapb.NodeHealth
	down         bool
	suspected    base.Instant // 0: not suspect
	promises     *scheduler.Reservations
	rejectReason string
	obstacle     string // why its copies cannot take over
	copies       map[base.RangeID][]*metapb.Condition
}

type modelRange struct {
	desc     *metapb.RangeDescriptor
	leader   base.NodeID // 0: none
	orphan   base.Instant
	follow   *change.Assignment
	joined   map[uint64]base.Instant // time at which each replica was created
	bytes    uint64
	load     float64      // requests per second
	reporter base.NodeID  // leader at the last report
	since    base.Instant // since when
}

type message struct {
	dueAt   base.Instant
	deliver func()
}

const tick = 100 * time.Millisecond

func newWorld(seed uint64, nodes int) *world {
	w := &world{
		now:     base.Instant(time.Hour),
		rand:    base.NewRand(seed),
		nodes:   make(map[base.NodeID]*host),
		ranges:  make(map[base.RangeID]*modelRange),
		catchUp: 2 * time.Second,

		failedAfter: 10 * time.Second,
	}
	for i := range nodes {
		w.addNode(base.NodeID(i + 1))
	}
	w.policy = []*metapb.PolicyRecord{
		{
			Cluster: &metapb.ClusterPolicy{
				FailedAfterMillis:   10_000,
				FailedSharePermille: 500,
			},
		},
	}
	return w
}

func (w *world) addNode(id base.NodeID) {
	w.nodes[id] = &host{
		record:   &metapb.NodeRecord{NodeId: uint64(id), State: metapb.NodeState_NODE_STATE_ACTIVE},
		health:   &metapb.NodeHealth{NodeId: uint64(id)},
		promises: scheduler.NewReservations(),
	}
}

func (w *world) addRange(d *metapb.RangeDescriptor) {
	r := &modelRange{
		desc:   d,
		follow: &change.Assignment{},
		joined: make(map[uint64]base.Instant),
		bytes:  64 << 20,
		load:   10,
		leader: change.Voters(d)[0],
	}
	r.reporter = r.leader
	w.ranges[base.RangeID(d.RangeId)] = r
}

// scheduler starts a scheduler at a position.
func (w *world) scheduler(at int) {
	for len(w.schedulers) <= at {
		w.schedulers = append(w.schedulers, nil)
	}
	w.life++
	w.schedulers[at] = scheduler.New(scheduler.Config{
		Node:     base.NodeID(100 + at),
		Instance: w.life,
		Seed:     w.rand.Uint64(),
		Index:    base.KeyspaceMeta,
	})
}

// run advances the time.
func (w *world) run(d time.Duration) {
	for end := w.now.Add(d); w.now < end; w.now = w.now.Add(tick) {
		for len(w.queue) > 0 && w.queue[0].dueAt <= w.now {
			f := w.queue[0].deliver
			w.queue = w.queue[1:]
			f()
		}
		w.judge()
		for _, id := range slices.Sorted(maps.Keys(w.ranges)) {
			w.lead(w.ranges[id])
		}
		if w.now%base.Instant(500*time.Millisecond) == 0 {
			w.inform()
		}
		for i, d := range w.schedulers {
			if d != nil && w.now >= d.Wake() {
				w.step(i, d)
			}
		}
	}
}

// judge sets node states like meta/liveness: a node that is down becomes suspect, then failed. When it returns, it is
// active.
func (w *world) judge() {
	for _, h := range w.nodes {
		s := h.record.State
		switch {
		case h.down && h.suspected == 0:
			h.suspected = w.now
		case h.down && s == metapb.NodeState_NODE_STATE_ACTIVE && w.now.Sub(h.suspected) > 3*time.Second:
			h.record = proto.CloneOf(h.record)
			h.record.State = metapb.NodeState_NODE_STATE_SUSPECT
		case h.down && s == metapb.NodeState_NODE_STATE_SUSPECT && w.now.Sub(h.suspected) > 3*time.Second+w.failedAfter:
			h.record = proto.CloneOf(h.record)
			h.record.State = metapb.NodeState_NODE_STATE_FAILED
			h.record.Reason = fmt.Sprint("suspect for ", w.failedAfter)
		case !h.down && h.suspected != 0:
			h.suspected = 0
			if s == metapb.NodeState_NODE_STATE_SUSPECT || s == metapb.NodeState_NODE_STATE_FAILED {
				h.record = proto.CloneOf(h.record)
				h.record.State = metapb.NodeState_NODE_STATE_ACTIVE
			}
		}
		h.health.SuspectedMicros = 0
		if h.record.State == metapb.NodeState_NODE_STATE_SUSPECT {
			h.health.SuspectedMicros = max(1, w.now.Sub(h.suspected).Microseconds()-3_000_000)
		}
	}
}

// inform updates the schedulers with the index, the records and the reports of nodes.
func (w *world) inform() {
	now := make(map[base.RangeID]*metapb.RangeDescriptor)
	for id, r := range w.ranges {
		now[id] = r.desc
	}
	w.past = append(w.past, now)
	var records []*metapb.NodeRecord
	var health []*metapb.NodeHealth
	for _, id := range slices.Sorted(maps.Keys(w.nodes)) {
		records, health = append(records, w.nodes[id].record), append(health, proto.CloneOf(w.nodes[id].health))
	}
	for i, d := range w.schedulers {
		if d == nil {
			continue
		}
		known := w.past[max(0, len(w.past)-1-i*w.stale)]
		for _, id := range slices.Sorted(maps.Keys(known)) {
			d.Update(known[id])
		}
		d.SetPolicies(w.policy)
		d.SetOperations(w.ops)
		d.SetNodes(records, health)
	}
}

func (w *world) step(by int, d *scheduler.Scheduler) {
	actions, events := d.Step(w.now)
	for _, e := range events {
		if w.watch.event != nil {
			w.watch.event(by, e)
		}
		fmt.Fprintf(&w.log, "%s %s: %s\n", w.clock(by), e.Kind, told(e))
	}
	for _, a := range actions {
		if w.watch.action != nil {
			w.watch.action(by, a)
		}
		w.carry(by, d, a)
	}
}

func (w *world) clock(by int) string {
	return fmt.Sprintf("%5.1fs d%d", time.Duration(w.now-base.Instant(time.Hour)).Seconds(), by+1)
}

func told(e scheduler.Event) string {
	s := scheduler.GoalName(e.Goal) + ": " + e.What
	if e.Range != 0 {
		s = fmt.Sprintf("%s at %d, %s", e.Range, e.Generation, s)
	}
	return s
}

// carry delivers an action and its response.
func (w *world) carry(by int, d *scheduler.Scheduler, a scheduler.Action) {
	still := func() bool { return by < len(w.schedulers) && w.schedulers[by] == d }
	var ask func() (func(), bool)
	switch {
	case a.Reserve != nil:
		ask = func() (func(), bool) {
			h := w.nodes[a.Node]
			if h == nil || h.down {
				return nil, false
			}
			m := h.promises.Reserve(a.Reserve,
				scheduler.Capacity{RejectReason: h.rejectReason, Moves: 2}, w.now)
			return func() {
				if w.watch.answer != nil {
					w.watch.answer(by, a, m)
				}
				d.OnReserved(a.Range, a.Node, a.Seq, m, nil, w.now)
			}, true
		}
	case a.Rebuild != nil:
		ask = func() (func(), bool) {
			refused := w.nodes[a.Node].rejectReason
			if refused == "" {
				fmt.Fprintf(&w.log, "%s sets %s aside\n", a.Node, a.Range)
			}
			return func() { d.OnRebuilt(a.Range, a.Seq, refused == "", refused, w.now) }, true
		}
	case a.Assign != nil:
		ask = func() (func(), bool) {
			r := w.ranges[a.Range]
			if r == nil || r.leader == 0 || w.nodes[r.leader].down {
				return func() { d.OnAssigned(a.Range, a.Seq, 0, nil, errors.New("no leader"), w.now) }, true
			}
			if w.deaf {
				return nil, false
			}
			leader := r.leader
			if w.old {
				a.Assign = clone(a.Assign)
				a.Assign.Withdraw = false
			}
			m := r.follow.Response(a.Assign, r.desc, r.follow.Assign(a.Assign, r.desc, w.now), w.now)
			return func() { d.OnAssigned(a.Range, a.Seq, leader, m, nil, w.now) }, true
		}
	default:
		ask = func() (func(), bool) {
			h := w.nodes[a.Node]
			if h == nil || h.down {
				return func() { d.OnReport(a.Node, nil, errors.New("no response"), w.now) }, true
			}
			m := w.report(a.Node)
			return func() { d.OnReport(a.Node, m, nil, w.now) }, true
		}
	}
	w.send(func() {
		if answer, ok := ask(); ok {
			w.send(func() {
				if still() {
					answer()
				}
			})
		}
	})
}

// send delivers a message after a delay: once, never, or twice.
func (w *world) send(f func()) {
	draw := w.rand.Int63n(100)
	for times := 1; draw >= w.loss && times > 0; times-- {
		if draw >= 100-w.loss {
			times, draw = times+1, 99-w.loss
		}
		at := w.now.Add(tick)
		if w.loss > 0 {
			at = at.Add(time.Duration(w.rand.Int63n(int64(time.Second))))
		}
		i, _ := slices.BinarySearchFunc(w.queue, at, func(l message, at base.Instant) int {
			if l.dueAt <= at {
				return -1
			}
			return 1
		})
		w.queue = slices.Insert(w.queue, i, message{at, f})
	}
}

func (w *world) report(id base.NodeID) *kvpb.ReportResponse {
	m := &kvpb.ReportResponse{Version: 1, Incarnation: 1, All: true, Copies: w.reportCopies(id)}
	for _, rid := range slices.Sorted(maps.Keys(w.ranges)) {
		r := w.ranges[rid]
		if r.leader != id {
			continue
		}
		out := &kvpb.RangeReport{Descriptor_: r.desc, Bytes: r.bytes, RequestsPerSecond: w.measured(r)}
		for _, n := range change.LaggingNodes(r.desc, w.observe(r)) {
			out.Behind = append(out.Behind, uint64(n))
		}
		for _, n := range change.DeclinedNodes(r.desc, w.observe(r)) {
			out.Declined = append(out.Declined, uint64(n))
		}
		m.Ranges = append(m.Ranges, out)
	}
	return m
}

// measured returns the request rate of a range as its leader has measured it since its election.
func (w *world) measured(r *modelRange) float64 {
	if r.reporter != r.leader {
		r.reporter, r.since = r.leader, w.now
	}
	return r.load * (1 - math.Exp2(-w.now.Sub(r.since).Seconds()/load.LoadHalfLife.Seconds()))
}

func (w *world) observe(r *modelRange) change.Observed {
	st := &raftgroup.Status{
		Role:    raftgroup.Leader,
		Last:    100_000,
		Replica: base.ReplicaID(desc.ReplicaOn(r.desc, r.leader).ReplicaId),
	}
	var down []base.NodeID
	for _, rep := range r.desc.Replicas {
		h := w.nodes[base.NodeID(rep.NodeId)]
		p := raftgroup.Progress{
			Replica: base.ReplicaID(rep.ReplicaId),
			State:   "replicate",
			Match:   100_000,
			Recent:  h != nil && !h.down,
		}
		if !p.Recent {
			p.State = "probe"
			down = append(down, base.NodeID(rep.NodeId))
		} else if came, ok := r.joined[rep.ReplicaId]; ok && w.now.Sub(came) < w.catchUp {
			p.State, p.Match = "snapshot", 0
		}
		st.Progress = append(st.Progress, p)
	}
	seen := change.Observe(st, down)
	seen.Obstacles = make(map[base.ReplicaID]string)
	for _, rep := range r.desc.Replicas {
		if h := w.nodes[base.NodeID(rep.NodeId)]; h != nil && h.obstacle != "" {
			seen.Obstacles[base.ReplicaID(rep.ReplicaId)] = h.obstacle
		} else if h != nil && h.effectOn(base.RangeID(r.desc.RangeId)) == metapb.Effect_EFFECT_UNFIT {
			seen.Obstacles[base.ReplicaID(rep.ReplicaId)] = "it is unfit"
		} else if h != nil && h.effectOn(base.RangeID(r.desc.RangeId)) == metapb.Effect_EFFECT_DOWN {
			seen.Lagging = append(seen.Lagging, base.ReplicaID(rep.ReplicaId))
		}
	}
	return seen
}

// lead simulates a range: with a quorum, it has a leader, which takes a step.
func (w *world) lead(r *modelRange) {
	if rep := desc.ReplicaOn(r.desc, r.leader); rep == nil || w.nodes[r.leader].down {
		if r.leader != 0 {
			r.leader, r.orphan = 0, w.now
		}
		if w.now.Sub(r.orphan) < time.Second || !w.quorum(r.desc) {
			return
		}
		for _, n := range change.Voters(r.desc) {
			if !w.nodes[n].down {
				r.leader, r.follow = n, &change.Assignment{}
				break
			}
		}
	}
	if r.leader == 0 || !w.quorum(r.desc) {
		return
	}
	step, _ := r.follow.Next(r.desc, w.observe(r), w.now)
	before := r.desc
	switch {
	case step.Transfer != 0:
		r.leader, r.follow = base.NodeID(desc.Replica(r.desc, step.Transfer).NodeId), &change.Assignment{}
	case step.Propose != nil:
		r.desc = step.Propose
		for _, rep := range r.desc.Replicas {
			if desc.Replica(before, base.ReplicaID(rep.ReplicaId)) == nil {
				r.joined[rep.ReplicaId] = w.now
			}
		}
	}
	if w.watch.step != nil && before != r.desc {
		w.watch.step(r, before)
	}
}

// quorum reports whether the live replicas are a quorum in both halves of a configuration.
func (w *world) quorum(d *metapb.RangeDescriptor) bool {
	var n, up [2]int
	for _, rep := range d.Replicas {
		inNew, inOld := desc.Votes(rep.Role)
		for half, in := range []bool{inNew, inOld} {
			if in {
				n[half]++
				if h := w.nodes[base.NodeID(rep.NodeId)]; h != nil && !h.down {
					up[half]++
				}
			}
		}
	}
	return 2*up[0] > n[0] && 2*up[1] > n[1]
}

// placed returns a reason why the cluster has not converged, or an empty string.
func (w *world) placed() string {
	for _, id := range slices.Sorted(maps.Keys(w.ranges)) {
		r := w.ranges[id]
		voters := change.Voters(r.desc)
		if len(voters) != len(r.desc.Replicas) || len(voters) != 3 {
			return desc.Format(r.desc)
		}
		for _, n := range voters {
			if h := w.nodes[n]; h == nil || h.record.State != metapb.NodeState_NODE_STATE_ACTIVE {
				return fmt.Sprintf("invalid replica on %s: %s", n, desc.Format(r.desc))
			}
		}
	}
	for i, d := range w.schedulers {
		if d == nil {
			continue
		}
		if under := d.Pending(); len(under) > 0 {
			return fmt.Sprintf("d%d: %s: %s", i+1, under[0].Range, under[0].Waiting)
		}
		if d.IdleSince() == 0 || w.now.Sub(d.IdleSince()) < 3*scheduler.DecideInterval {
			return fmt.Sprintf("d%d still has decisions", i+1)
		}
	}
	return ""
}
