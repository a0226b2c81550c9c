package sim

import (
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/raftgroup"
)

// This file simulates placement. The product's scheduler (meta/scheduler) runs on each node that believes that it leads
// the index range. It sends assignments to the leaders of ranges, which execute them according to meta/change, and
// reservations to the target nodes. The code here stands in for node/placement.

// placement is the scheduler, the assignments and the reservations of a process.
type placement struct {
	process      *process
	scheduler    *scheduler.Scheduler // nil if this node does not lead the index
	schedulers   uint64               // number of schedulers started so far
	assignments  map[base.RangeID]*change.Assignment
	tracked      map[base.RangeID]*trackedAssignment // accepted assignments, recorded for checkStep
	reservations *scheduler.Reservations
}

func newPlacement(p *process) *placement {
	return &placement{
		process:      p,
		assignments:  make(map[base.RangeID]*change.Assignment),
		tracked:      make(map[base.RangeID]*trackedAssignment),
		reservations: scheduler.NewReservations(),
	}
}

// placementInterval is the interval between steps, well below the product's timeouts.
const placementInterval = 250 * time.Millisecond

func (g *placement) tick() {
	g.process.membership.stepHealth()
	g.runScheduler()
	g.process.later(placementInterval, g.tick)
}

// onLeadershipLost drops the assignment of a range that this node no longer leads.
func (g *placement) onLeadershipLost(id base.RangeID) {
	delete(g.assignments, id)
	delete(g.tracked, id)
}

func (g *placement) assignment(id base.RangeID) *change.Assignment {
	f := g.assignments[id]
	if f == nil {
		f = &change.Assignment{}
		g.assignments[id] = f
	}
	return f
}

// runScheduler steps the scheduler if this node leads the index. A deposed leader continues until it notices.
func (g *placement) runScheduler() {
	p, w := g.process, g.process.node.world
	st, ok := p.driver.Status(w.indexRange.id)
	if !ok || st.Role != raftgroup.Leader || st.Descriptor == nil {
		g.scheduler = nil
		return
	}
	if g.scheduler == nil {
		g.schedulers++
		g.scheduler = scheduler.New(scheduler.Config{
			Node:     p.node.id,
			Instance: uint64(p.node.incarnation)<<16 | g.schedulers,
			Seed:     p.node.rand.Uint64(),
			Index:    base.KeyspaceMeta,
		})
		w.count("schedulers started")
	}
	g.updateRanges(st.Descriptor)
	g.scheduler.SetPolicies(w.system.policy)
	g.scheduler.SetOperations(w.system.ops)
	g.scheduler.SetNodes(p.membership.records, p.membership.health)
	g.step()
}

// updateRanges updates the scheduler with the descriptors in the applied index, and with the index's own descriptor.
func (g *placement) updateRanges(own *metapb.RangeDescriptor) {
	p, w := g.process, g.process.node.world
	out := &pb.RangeResponse{}
	if err := p.store.Read(w.indexRange.id, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}, out); err != nil {
		return
	}
	listed := map[base.RangeID]bool{w.indexRange.id: true}
	g.scheduler.Update(own)
	for _, kv := range out.Kvs {
		d := &metapb.RangeDescriptor{}
		if err := proto.Unmarshal(kv.Value, d); err != nil {
			continue // not a descriptor
		}
		if id := base.RangeID(d.RangeId); id != 0 {
			listed[id] = true
			g.scheduler.Update(d)
		}
	}
	for _, id := range g.scheduler.Ranges() {
		if !listed[id] {
			g.scheduler.Forget(id)
		}
	}
}

// step executes the actions of the scheduler.
func (g *placement) step() {
	p, w, sched := g.process, g.process.node.world, g.scheduler
	actions, events := sched.Step(p.store.Now())
	for _, e := range events {
		w.count("decisions " + e.Kind.String())
		if e.Kind == scheduler.Decided {
			w.placements.decisions[decisionID{uint64(p.node.id), e.Seq}] = w.newCause(sched, e.Range, e.Goal)
		}
		w.tracef("%s %s %s at generation %d to %s: %s (%s)",
			p.node.id, e.Kind, e.Range, e.Generation, scheduler.GoalName(e.Goal), e.What, e.Reason)
	}
	for _, a := range actions {
		// Ignore a response if the scheduler has been replaced since the request.
		ifCurrent := func(f func()) {
			if g.scheduler == sched {
				f()
			}
		}
		switch {
		case a.Reserve != nil:
			p.rpc(a.Node, scheduler.DecideRetry, func(q *process) (any, error) {
				return q.placement.reserve(a.Reserve), nil
			}, func(m any, err error) {
				ifCurrent(func() {
					sched.OnReserved(a.Range, a.Node, a.Seq, as[*kvpb.ReserveResponse](m), err, p.store.Now())
				})
			})
		case a.Report != nil:
			p.rpc(a.Node, scheduler.ReportInterval, func(q *process) (any, error) {
				return q.placement.report(), nil
			}, func(m any, err error) {
				ifCurrent(func() { sched.OnReport(a.Node, as[*kvpb.ReportResponse](m), err, p.store.Now()) })
			})
		case a.Assign != nil:
			g.assign(a, a.Node, 2 /* maxRedirects */, func(by base.NodeID, m any, err error) {
				ifCurrent(func() {
					sched.OnAssigned(a.Range, a.Seq, by, as[*kvpb.AssignResponse](m), err, p.store.Now())
				})
			})
		}
	}
}

func as[T any](m any) (t T) {
	t, _ = m.(T)
	return t
}

// assign sends an assignment to the probable leader of a range, and follows up to maxRedirects redirects.
func (g *placement) assign(a scheduler.Action, to base.NodeID, maxRedirects int, done func(base.NodeID, any, error)) {
	if to == 0 {
		to = base.NodeID(a.Descriptor.Replicas[g.process.node.rand.Int63n(int64(len(a.Descriptor.Replicas)))].NodeId)
	}
	g.process.rpc(to, scheduler.DecideRetry, func(q *process) (any, error) {
		return q.placement.onAssign(a.Range, a.Assign)
	}, func(m any, err error) {
		if notLeader, ok := err.(*base.NotLeader); ok && notLeader.HintNode != 0 && maxRedirects > 0 {
			g.assign(a, notLeader.HintNode, maxRedirects-1, done)
			return
		}
		done(to, m, err)
	})
}

// onAssign handles an assignment for a range.
func (g *placement) onAssign(id base.RangeID, m *kvpb.Assignment) (any, error) {
	p := g.process
	st, ok := p.driver.Status(id)
	if !ok || st.Role != raftgroup.Leader || st.Descriptor == nil {
		state, _ := p.store.State(id)
		return nil, &base.NotLeader{Range: id, HintNode: state.LeaderNode}
	}
	f := g.assignment(id)
	now := p.store.Now()
	refused := f.Assign(m, st.Descriptor, now)
	answer := f.Response(m, st.Descriptor, refused, now)
	if answer.Withdrawn {
		p.node.world.count("assignments withdrawn")
	}
	if refused != "" {
		p.node.world.count("assignments refused")
	} else if r := p.node.world.byID[id]; r != nil {
		g.track(id, m)
		p.ranges.reconcile(r)
	}
	return answer, nil
}

// reserve handles a request to reserve room for a replica on this node.
func (g *placement) reserve(m *kvpb.ReserveRequest) *kvpb.ReserveResponse {
	room := scheduler.Capacity{Moves: scheduler.Policies(g.process.node.world.system.policy).MovesPerNode}
	if own := g.process.node.world.system.record(g.process.node.id); own == nil || !g.process.membership.serves() {
		room.RejectReason = "is not serving"
	} else if own.Cordoned {
		room.RejectReason = "is cordoned"
	}
	a := g.reservations.Reserve(m, room, g.process.store.Now())
	if a.Granted {
		g.process.node.world.count("reservations granted")
		n := g.process.node
		n.world.placements.reserved[rangeNode{base.RangeID(m.RangeId), n.id}] = n.world.now
	} else if !m.Release {
		g.process.node.world.count("reservations refused")
	}
	return a
}

// report returns the state of the ranges that this node leads.
func (g *placement) report() *kvpb.ReportResponse {
	p := g.process
	out := &kvpb.ReportResponse{Version: 1, Incarnation: uint64(p.node.incarnation), All: true}
	for _, id := range p.store.Ranges() {
		st, ok := p.driver.Status(id)
		if !ok || st.Role != raftgroup.Leader || st.Descriptor == nil {
			continue
		}
		r := &kvpb.RangeReport{Descriptor_: proto.CloneOf(st.Descriptor), Bytes: 1 << 20, RequestsPerSecond: 1}
		for _, n := range change.LaggingNodes(st.Descriptor, p.ranges.observe(&st)) {
			r.Behind = append(r.Behind, uint64(n))
		}
		if a, ok := p.node.world.mergeGoals[id]; ok && p.node.world.now < a.until {
			r.Busy = "a merge is moving its replicas"
		}
		out.Ranges = append(out.Ranges, r)
	}
	return out
}

// mergeGoal is the placement that a merge requires for a range until a deadline.
type mergeGoal struct {
	nodes []base.NodeID
	until time.Duration
}

// mergeGoalDuration is the lifetime of a mergeGoal.
const mergeGoalDuration = 20 * time.Second

// collocate moves the replicas of two ranges to the same nodes.
func (w *world) collocate(left, right *rangeInfo, nodes []base.NodeID) {
	if !w.plan.Allocator {
		left.goal, right.goal = change.VotersOn(nodes...), change.VotersOn(nodes...)
		return
	}
	for _, r := range []*rangeInfo{left, right} {
		w.mergeGoals[r.id] = mergeGoal{nodes, w.now + mergeGoalDuration}
	}
	w.system.lastChange = w.now
}

// nextAssignedStep returns the next step of a range that this node leads. A merge takes precedence over assignments of
// the scheduler.
func (m *rangeController) nextAssignedStep(st *raftgroup.Status) (change.Step, bool) {
	now, f := m.process.gateway.now(), m.process.placement.assignment(st.Range)
	if a, ok := m.process.node.world.mergeGoals[st.Range]; ok &&
		m.process.node.world.now < a.until && !f.Active(st.Descriptor, now) {
		d := &kvpb.Assignment{
			Scheduler:          uint64(m.process.node.id),
			Seq:                1 << 62,
			ExpectedGeneration: st.Descriptor.Generation,
			TimeoutMicros:      uint64((a.until - m.process.node.world.now) / time.Microsecond),
			Reason:             "a merge",
		}
		for _, n := range a.nodes {
			d.Voters = append(d.Voters, uint64(n))
		}
		if f.Assign(d, st.Descriptor, now) == "" {
			m.process.placement.track(st.Range, d)
		}
	}
	step, done := f.Next(st.Descriptor, m.observe(st), now)
	m.process.placement.checkStep(st.Descriptor, step)
	return step, done
}

// relocate moves a range to the given nodes. In runs with schedulers, it does so by creating a relocate operation.
func (w *world) relocate(r *rangeInfo, nodes ...base.NodeID) {
	if !w.plan.Allocator {
		r.goal = change.VotersOn(nodes...)
		return
	}
	s := w.system
	op := &metapb.Operation{
		OpId:    uint64(len(s.ops) + 1),
		Kind:    metapb.OperationKind_OPERATION_KIND_RELOCATE,
		State:   metapb.OperationState_OPERATION_STATE_RUNNING,
		RangeId: uint64(r.id),
	}
	policy := scheduler.Policies(s.policy)
	for _, n := range change.VotersOn(nodes...).Voters {
		if record := s.record(n); record == nil || record.State != metapb.NodeState_NODE_STATE_ACTIVE ||
			forbidden(&policy, r.keyspace, record) {
			return // node/operations would refuse the operation
		}
		op.Voters = append(op.Voters, uint64(n))
	}
	for _, before := range s.ops {
		if before.RangeId == uint64(r.id) && before.State == metapb.OperationState_OPERATION_STATE_RUNNING {
			before.State = metapb.OperationState_OPERATION_STATE_CANCELLED
		}
	}
	s.ops = append(s.ops, op)
	s.lastChange = w.now
	w.count("operations")
}

// stepOperations stands in for node/operations: it completes operations, and removes decommissioned nodes without
// replicas.
func (s *systemTable) stepOperations() {
	w := s.world
	for _, op := range s.ops {
		if op.State != metapb.OperationState_OPERATION_STATE_RUNNING {
			continue
		}
		r := w.byID[base.RangeID(op.RangeId)]
		d := w.rules.tiling.committed[base.RangeID(op.RangeId)]
		switch {
		case r == nil || d == nil || w.merged[r.id]:
			op.State = metapb.OperationState_OPERATION_STATE_FAILED
		case !desc.Joint(d) && len(d.Replicas) == len(op.Voters) && slices.Equal(voterNumbers(d), op.Voters):
			op.State = metapb.OperationState_OPERATION_STATE_DONE
			w.count("operations done")
		case slices.ContainsFunc(op.Voters, func(n uint64) bool {
			return s.record(base.NodeID(n)).State != metapb.NodeState_NODE_STATE_ACTIVE
		}):
			op.State = metapb.OperationState_OPERATION_STATE_FAILED // it can no longer succeed
		default:
			continue
		}
		s.lastChange = w.now
	}
	s.removeEmptyNodes()
	w.queue.put(w.now+placementInterval, s.stepOperations)
}

func voterNumbers(d *metapb.RangeDescriptor) (out []uint64) {
	for _, n := range change.Voters(d) {
		out = append(out, uint64(n))
	}
	return out
}

// runningOperations returns the active operations.
func (s *systemTable) runningOperations() (out []*metapb.Operation) {
	for _, op := range s.ops {
		if op.State == metapb.OperationState_OPERATION_STATE_RUNNING {
			out = append(out, op)
		}
	}
	return out
}
