package scheduler

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/calendar"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/operation"
)

// This file receives the inputs of a Scheduler, and converts them for the planner.

// rangeInfo is what is known of a range.
type rangeInfo struct {
	desc *metapb.RangeDescriptor
	// The last report of its leader. leader is 0 if unknown.
	leader    base.NodeID
	bytes     int64
	isSized   bool // the last report had a size; a storage that has not measured its copy yet reports 0
	needs     []allocator.Need
	load      float64
	behind    []base.NodeID
	stuck     []base.NodeID
	declined  []base.NodeID
	busy      string
	backingUp bool
	copyTime  time.Duration

	service serviceState

	reportedLoad     float64      // requests per second in the last report
	reporter         base.NodeID  // the node that reported it
	provisionalUntil base.Instant // until then the report may be too low, because the leader is new
	unmeasured       bool         // see allocator.Range.Unmeasured

	debts     map[base.NodeID]*debt // of single copies
	wasPaused bool                  // when the planner was last updated
}

// pendingLoad records when the load reported by a range's new leader can be trusted.
type pendingLoad struct {
	id    base.RangeID
	dueAt base.Instant
}

// node is what is known of a node.
type node struct {
	record *metapb.NodeRecord
	health *metapb.NodeHealth
	view   allocator.Node // as the planner knows it
	// faults has the node's copies that have one, including those of ranges that this scheduler does not know yet.
	faults map[base.RangeID]allocator.Fault

	measured       *metapb.NodeLoad // has the last known pools of the store and of each storage
	pools          []allocator.Pool // those of measured
	poolsCurrentAt base.Instant     // when pools will include the moves that have ended; 0 if it does

	slowSince       base.Instant // when it became slow; Never if it is not slow
	distancesSince  base.Instant // when view.Distances last changed; 0 before the first step
	overloadedSince base.Instant // when its load became too high; 0 if it is not
	nextReport      base.Instant // when to ask it for a report again
	reportVersion   uint64       // the version of its last report; 0 requests a full report
	incarnation     uint64
	missedReports   int // unanswered requests in a row
	leads           map[base.RangeID]struct{}

	storageDebts     map[string]*debt // by group
	reportsOnStorage bool             // see Scheduler.reportsOnStorage
	absences         debt
	earlierAbsences  time.Duration // the amount of absences when the present absence began
}

// pause is a time for which a range is left alone.
type pause struct {
	until base.Instant
	why   string
}

// refusals are the nodes whose storage has refused a copy of a shard.
type refusals struct {
	until   base.Instant // when the nodes may be chosen again
	reasons map[base.NodeID]string
}

// maxMissedReports is the number of unanswered requests after which a node's last report no longer counts.
const maxMissedReports = 3

// Update adds or updates a descriptor, from the index or from the range itself. It ignores older generations.
func (s *Scheduler) Update(m *metapb.RangeDescriptor) {
	id := base.RangeID(m.GetRangeId())
	r := s.ranges[id]
	switch {
	case id == 0 || r != nil && m.Generation <= r.desc.Generation:
		return
	case r == nil:
		r = &rangeInfo{service: serviceState{hasWorked: s.started && isCutFromAnother(m)}}
		s.ranges[id] = r
		s.onShardListed(m)
		// Ask for full reports: the leader may have reported the range before the index listed it.
		for _, rep := range m.Replicas {
			if n := s.nodes[base.NodeID(rep.NodeId)]; n != nil {
				n.reportVersion = 0
			}
		}
	}
	s.setDescriptor(r, m)
	if desc.ReplicaOn(m, r.leader) == nil {
		s.setLeader(id, r, unknownLeader)
	}
	s.updatePlanner(id)
	s.due = true
}

// setDescriptor stores a newer descriptor. After a split, the left range keeps the load of the whole shard until both
// parts are measured. The sum of their node so remains right.
func (s *Scheduler) setDescriptor(r *rangeInfo, d *metapb.RangeDescriptor) {
	if desc.Partitioned(d) && !desc.SameSpan(d, r.desc) {
		s.policyOutdated = s.policyOutdated || slices.ContainsFunc(s.policyRecords, func(p *metapb.PolicyRecord) bool {
			return p.GetKeyspaceId() == d.KeyspaceId && len(p.Shards) > 0
		})
	}
	if d.Shard.GetOrigin() != nil && d.Shard.Id != r.desc.GetShard().GetId() {
		r.unmeasured, r.provisionalUntil = true, s.now.Add(cutWarmup)
		s.holdShardLoad(d, 0 /* delta */)
	}
	r.desc = proto.CloneOf(d)
}

// Forget removes a range that this index range no longer lists. Its assignment expires by itself.
func (s *Scheduler) Forget(id base.RangeID) {
	if e := s.ledger[id]; e != nil {
		kind := Abandoned
		if e.abandoned != nil {
			kind = Withdrawn
		}
		s.end(e, kind, "the range was merged, dropped, or moved to another index range")
		s.due = true
	}
	if r := s.ranges[id]; r != nil {
		s.setLeader(id, r, unknownLeader)
	}
	delete(s.ranges, id)
	delete(s.pauses, id)
	delete(s.refusals, id)
	s.snap.Delete(id)
}

// Ranges returns the known ranges in order.
func (s *Scheduler) Ranges() []base.RangeID { return slices.Sorted(maps.Keys(s.ranges)) }

// updatePlanner passes a range to the planner.
func (s *Scheduler) updatePlanner(id base.RangeID) {
	r := s.ranges[id]
	if r == nil {
		return
	}
	out := PlannerRange(r.desc)
	out.Needs = r.needs
	out.Leader, out.Bytes, out.Load, out.CopyTime = r.leader, r.bytes, r.load, r.copyTime
	out.Small = r.isSized && r.bytes < ReserveSmallBytes
	out.Behind, out.Declined, out.Faults = r.behind, r.declined, s.copyFaults(r)
	out.Busy, out.Refused = s.whyBusy(id, r), s.refusals[id].reasons
	out.BackingUp, out.Unmeasured = r.backingUp, r.unmeasured || r.desc.Shard.GetUnsettled()
	if op := s.relocations[id]; op != nil {
		out.Wanted, out.WantedLeader = sortedNodeIDs(op.Voters), base.NodeID(op.Leader)
	}
	out.Service = s.updateService(r, &out)
	s.addCopyDebts(r, &out)
	s.snap.Put(out)
}

// whyBusy returns the reason why a range must not change now, or "".
func (s *Scheduler) whyBusy(id base.RangeID, r *rangeInfo) string {
	switch p, paused := s.pauses[id]; {
	case desc.IsFrozen(r.desc) || r.desc.Absorbing != 0:
		return "a merge is in progress"
	case r.desc.Shard.GetPaused():
		return desc.ShardPaused
	case paused:
		return p.why
	}
	return r.busy
}

func plannerRole(r metapb.ReplicaRole) allocator.Role {
	switch r {
	case metapb.ReplicaRole_REPLICA_ROLE_LEARNER:
		return allocator.Learner
	case metapb.ReplicaRole_REPLICA_ROLE_INCOMING:
		return allocator.Incoming
	case metapb.ReplicaRole_REPLICA_ROLE_OUTGOING:
		return allocator.Outgoing
	}
	return allocator.Voter
}

func sortedNodeIDs(in []uint64) (out []base.NodeID) {
	for _, n := range in {
		out = append(out, base.NodeID(n))
	}
	slices.Sort(out)
	return out
}

func nodeIDsToProto(in []base.NodeID) (out []uint64) {
	for _, n := range in {
		out = append(out, uint64(n))
	}
	return out
}

// SetNodes replaces all node records and their health (node/membership). Nodes that are not among them are removed.
func (s *Scheduler) SetNodes(records []*metapb.NodeRecord, health []*metapb.NodeHealth) {
	s.haveNodes = true
	seen := make(map[base.NodeID]bool, len(records))
	for _, rec := range records {
		id := base.NodeID(rec.GetNodeId())
		seen[id] = true
		if s.nodes[id] == nil {
			s.nodes[id] = &node{slowSince: base.Never, leads: make(map[base.RangeID]struct{})}
		}
		s.nodes[id].record, s.nodes[id].health = rec, nil
	}
	for _, h := range health {
		if n := s.nodes[base.NodeID(h.GetNodeId())]; n != nil {
			n.health = h
		}
	}
	var members []*node
	for _, rec := range records {
		n := s.nodes[base.NodeID(rec.GetNodeId())]
		n.updatePools()
		members = append(members, n)
	}
	s.medianCapacity = medianCapacityOf(members)
	for _, id := range slices.Sorted(maps.Keys(s.nodes)) {
		if !seen[id] {
			s.clearLeadersOn(id)
			delete(s.nodes, id)
			s.snap.RemoveNode(id)
			continue
		}
		s.updateNode(id)
		s.trustReportIfDue(id)
	}
}

// updateNode passes a node to the planner, if it changed. A node that an operation may stop counts as overloaded, and
// also as cordoned, because urgent repairs would otherwise still choose it.
func (s *Scheduler) updateNode(id base.NodeID) {
	n := s.nodes[id]
	load := n.health.GetLoad()
	switch {
	case n.health.GetSlow() == "":
		n.slowSince = base.Never
	case s.now > 0: // now is not set before the first step
		n.slowSince = min(n.slowSince, s.now)
	}
	v := allocator.Node{
		ID:         id,
		Attributes: Attributes(n.record),
		State:      plannerState(n.record.State),
		Cordoned:   n.record.Cordoned,
		Draining:   n.record.Draining,
		Suspected:  time.Duration(max(n.health.GetSuspectedMicros(), 0)) * time.Microsecond,
		Slow:       n.health.GetSlow(),
		Overloaded: s.busyThreshold.overloadReason(load),
		Weight:     s.medianCapacity.weightOf(n),
		LeadWeight: weight(uint64(n.record.Cpus), s.medianCapacity.cpus),
		Pools:      n.pools,
		Unsteady:   liveness.IsUnsteady(n.health),
		Faults:     StorageFaults(load),
		Distances:  distances(n.view.Distances, n.health),
	}
	v.LeadWeight = min(v.LeadWeight, 2*v.Weight) // a node can lead only what it holds
	if n.distancesSince == 0 || !maps.Equal(n.view.Distances, v.Distances) {
		n.distancesSince = s.now
	}
	hasChanged := n.view.DistancesChanging || !maps.Equal(n.view.Distances, v.Distances)
	v.DistancesChanging = hasChanged && s.now.Sub(n.distancesSince) < distanceSettleTime
	switch {
	case v.Overloaded == "":
		n.overloadedSince = 0
	case n.overloadedSince == 0:
		n.overloadedSince = s.now
	default:
		v.PersistentlyOverloaded = s.now.Sub(n.overloadedSince) >= maxOverloadWait
	}
	if v.State == allocator.Suspect || v.State == allocator.Failed {
		v.StateSince = time.Duration(n.record.SinceUnixMicros) * time.Microsecond
	}
	if op := s.stopping[id]; op != 0 {
		v.Cordoned = true // for urgent repairs, which accept an overloaded node
		v.Overloaded = fmt.Sprintf("operation %d may stop it", op)
		// The stop is planned, so the node's replicas must not be replaced while it is down.
		if v.State == allocator.Failed || v.State == allocator.Suspect {
			v.State, v.Suspected = allocator.Suspect, 0
		}
	}
	s.addNodeDebts(n, &v)
	if n.slowSince != base.Never {
		v.SlowFor = s.now.Sub(n.slowSince)
	}
	v.Locality = Locality(n.record)
	if n.view.ID == id && sameForPlanner(n.view, v) {
		return
	}
	switch b := n.view; {
	case b.Draining != v.Draining:
		s.planSoon()
	case b.ID != id || b.State != v.State || b.Cordoned != v.Cordoned:
		s.planWithin(maxDecideSoon) // a node that has just joined would still refuse a reservation
	}
	n.view = v
	s.snap.SetNode(v)
	if v.State == allocator.Failed || v.State == allocator.Left {
		s.clearLeadersOn(id)
	}
}

// sameForPlanner reports whether the planner would treat two nodes alike.
func sameForPlanner(a, b allocator.Node) bool {
	return slices.Equal(a.Locality, b.Locality) && slices.Equal(a.Attributes, b.Attributes) &&
		a.State == b.State && a.StateSince == b.StateSince && a.Cordoned == b.Cordoned &&
		a.Draining == b.Draining && a.Suspected == b.Suspected && a.Slow == b.Slow && a.SlowFor == b.SlowFor &&
		a.Overloaded == b.Overloaded && a.Weight == b.Weight && a.LeadWeight == b.LeadWeight &&
		a.PersistentlyOverloaded == b.PersistentlyOverloaded && poolsAlike(a.Pools, b.Pools) &&
		maps.Equal(a.Faults, b.Faults) && maps.Equal(a.Debts, b.Debts) &&
		a.Unsteady == b.Unsteady && a.DistancesChanging == b.DistancesChanging && maps.Equal(a.Distances, b.Distances)
}

// distances returns the round-trip times from a node to its peers, omitting negligible times such as those within a
// site. It keeps a known value unless the new value differs by more than noise, because each change makes the planner
// examine all ranges of the node.
func distances(known map[base.NodeID]time.Duration, h *metapb.NodeHealth) (out map[base.NodeID]time.Duration) {
	if len(h.GetHears()) == 0 { // a new leader of `sys` has not heard from the node yet
		return known
	}
	for _, peer := range h.Hears {
		id := base.NodeID(peer.NodeId)
		d := (time.Duration(peer.DistanceMicros) * time.Microsecond).Round(time.Millisecond)
		if (d - known[id]).Abs() <= known[id]/10+distanceNoise {
			d = known[id]
		}
		if d == 0 {
			continue
		}
		if out == nil {
			out = make(map[base.NodeID]time.Duration)
		}
		out[id] = d
	}
	return out
}

func plannerState(s metapb.NodeState) allocator.NodeState {
	switch s {
	case metapb.NodeState_NODE_STATE_ACTIVE:
		return allocator.Active
	case metapb.NodeState_NODE_STATE_SUSPECT:
		return allocator.Suspect
	case metapb.NodeState_NODE_STATE_FAILED:
		return allocator.Failed
	case metapb.NodeState_NODE_STATE_LEAVING:
		return allocator.Leaving
	case metapb.NodeState_NODE_STATE_LEFT, metapb.NodeState_NODE_STATE_REPLACED:
		return allocator.Left
	}
	return allocator.Joining
}

// SetPolicies replaces all stored policies.
func (s *Scheduler) SetPolicies(records []*metapb.PolicyRecord) {
	var shards []*metapb.RangeDescriptor
	for _, r := range s.ranges {
		if desc.Partitioned(r.desc) {
			shards = append(shards, r.desc)
		}
	}
	s.policy, s.busyThreshold = Policies(records, shards...), busyThresholdOf(records)
	s.policyRecords, s.policyOutdated = records, false
	s.window = calendar.WindowOf(records)
	s.policy.WindowClosed = s.window.Obstacle(s.wallMicros)
	s.snap.SetPolicy(s.policy)
	s.nextDebtChange = 0 // replace_after may have changed
	for _, id := range slices.Sorted(maps.Keys(s.nodes)) {
		s.updateNode(id)
	}
}

// SetWallClock sets the Unix time, which decides whether the maintenance window is open. Call it before each Step.
// Decisions in flight continue when the window closes.
func (s *Scheduler) SetWallClock(unixMicros int64) {
	s.wallMicros = unixMicros
	if s.window.Obstacle(unixMicros) != s.policy.WindowClosed {
		s.SetPolicies(s.policyRecords)
	}
}

// SetOperations replaces all stored operations.
func (s *Scheduler) SetOperations(ops []*metapb.Operation) {
	relocations, stopping := make(map[base.RangeID]*metapb.Operation), make(map[base.NodeID]uint64)
	for _, op := range ops {
		switch {
		case operation.Stopping(op):
			for _, n := range op.Nodes {
				stopping[base.NodeID(n)] = op.OpId
			}
		case op.State == metapb.OperationState_OPERATION_STATE_RUNNING &&
			op.Kind == metapb.OperationKind_OPERATION_KIND_RELOCATE:
			// The newest request counts.
			if old := relocations[base.RangeID(op.RangeId)]; old == nil || old.OpId < op.OpId {
				relocations[base.RangeID(op.RangeId)] = op
			}
		}
	}
	old := s.relocations
	s.relocations, s.stopping = relocations, stopping
	for _, ops := range []map[base.RangeID]*metapb.Operation{old, relocations} {
		for _, id := range slices.Sorted(maps.Keys(ops)) {
			s.updatePlanner(id)
		}
	}
	for _, id := range slices.Sorted(maps.Keys(s.nodes)) {
		s.updateNode(id)
	}
}

// OnReport handles a node's report about the ranges that it leads. err is set if it did not answer.
func (s *Scheduler) OnReport(id base.NodeID, m *kvpb.ReportResponse, err error, now base.Instant) {
	s.setDue(now)
	n := s.nodes[id]
	switch {
	case n == nil:
		return
	case err != nil || m == nil:
		n.missedReports++
		if n.missedReports == maxMissedReports {
			n.reportVersion = 0
			s.clearLeadersOn(id)
		}
		return
	}
	n.missedReports = 0
	if m.All {
		s.clearLeadersOn(id)
	} else if m.Incarnation != n.incarnation || n.reportVersion == 0 || m.Version < n.reportVersion {
		return // the answer to an older request
	}
	n.reportVersion, n.incarnation = m.Version, m.Incarnation
	s.updateFaults(n, m)
	for _, ended := range m.Ended {
		if r := s.ranges[base.RangeID(ended)]; r != nil && r.leader == id {
			s.setLeader(r.id(), r, unknownLeader)
			s.updatePlanner(r.id())
		}
	}
	for _, rep := range m.Ranges {
		s.updateRange(id, rep)
	}
	for _, at := range slices.Sorted(maps.Keys(s.ledger)) {
		if e := s.ledger[at]; e.decision.Leader == id {
			s.pollNewLeader(e)
		}
	}
}

func (s *Scheduler) updateRange(reporter base.NodeID, m *kvpb.RangeReport) {
	id := base.RangeID(m.GetDescriptor_().GetRangeId())
	r := s.ranges[id]
	if r == nil || m.Descriptor_.Generation < r.desc.Generation && r.leader != 0 {
		return // not listed here, or a former leader
	}
	if r.desc.Shard != nil && m.RequestsPerSecond != r.reportedLoad {
		s.holdShardLoad(r.desc, m.RequestsPerSecond-r.reportedLoad)
	}
	if desc.Partitioned(r.desc) && !r.unmeasured && m.RequestsPerSecond > max(2*r.load, r.reportedLoad, minLoadJump) {
		r.unmeasured, r.provisionalUntil = true, s.now.Add(cutWarmup) // the shard may be about to split
	}
	if m.Bytes > 0 || !m.Descriptor_.Shard.GetUnsettled() { // the size of a new shard is unknown until it leads
		r.bytes = int64(m.Bytes)
	}
	r.isSized = m.Bytes > 0
	r.reportedLoad, r.behind, r.busy = m.RequestsPerSecond, sortedNodeIDs(m.Behind), m.Busy
	r.stuck, r.declined = sortedNodeIDs(m.Stuck), sortedNodeIDs(m.Declined)
	r.copyTime = time.Duration(m.CopyMicros) * time.Microsecond
	r.backingUp, r.service.notServing = m.BackingUp, m.NotServing
	if len(m.Needs) > 0 || m.Bytes < needResolution { // a new leader reports the size before the needs
		r.needs = NeedsOf(m.Needs)
	}
	// The descriptor in a report usually has only a generation, and no replicas.
	if m.Descriptor_.Generation > r.desc.Generation && len(m.Descriptor_.Replicas) > 0 {
		s.setDescriptor(r, m.Descriptor_)
	}
	if desc.ReplicaOn(r.desc, reporter) == nil {
		reporter = 0
	}
	if reporter != 0 && reporter != r.reporter {
		if desc.Partitioned(r.desc) {
			r.provisionalUntil = max(r.provisionalUntil, s.now.Add(partitionedWarmup))
		} else if r.reporter != 0 {
			r.provisionalUntil = s.now.Add(loadWarmup)
			s.pendingLoads = append(s.pendingLoads, pendingLoad{id, r.provisionalUntil})
		}
		r.reporter = reporter
	}
	if r.desc.Shard == nil {
		r.updateLoad(s.now)
	} else if r.bytes < SizeResolution(r.desc) {
		r.bytes = 0 // reports omit changes this small, so the sizes are not comparable
	}
	if r.bytes < negligibleBytes {
		r.bytes = 0
	}
	s.setLeader(id, r, reporter)
	s.updatePlanner(id)
}

// updateLoad adopts the reported load, unless it is lower than before and the leader is new. A new leader has counted
// requests only for a moment. Its node would seem idle, receive more than its share of leaders, and have to give them
// back later.
func (r *rangeInfo) updateLoad(now base.Instant) {
	if now >= r.provisionalUntil || r.reportedLoad > r.load && !r.unmeasured {
		r.load, r.unmeasured = r.reportedLoad, false
	}
}

// SizeResolution returns the smallest change in the size of a range that its leader reports. Smaller changes are
// irrelevant for balance.
func SizeResolution(d *metapb.RangeDescriptor) int64 {
	if desc.Partitioned(d) {
		return partitionedResolution
	}
	return ReserveSmallBytes
}

// applyPendingLoads adopts the loads that new leaders have reported, once loadWarmup has passed.
func (s *Scheduler) applyPendingLoads() {
	n := 0
	for ; n < len(s.pendingLoads) && s.pendingLoads[n].dueAt <= s.now; n++ {
		if r := s.ranges[s.pendingLoads[n].id]; r != nil && r.desc.Shard == nil && r.load != r.reportedLoad {
			r.updateLoad(s.now)
			s.updatePlanner(s.pendingLoads[n].id)
		}
	}
	s.pendingLoads = slices.Delete(s.pendingLoads, 0, n)
}

func (r *rangeInfo) id() base.RangeID { return base.RangeID(r.desc.RangeId) }

const unknownLeader base.NodeID = 0

// setLeader records which node leads a range.
func (s *Scheduler) setLeader(id base.RangeID, r *rangeInfo, leader base.NodeID) {
	if n := s.nodes[r.leader]; n != nil {
		delete(n.leads, id)
	}
	if n := s.nodes[leader]; n != nil {
		n.leads[id] = struct{}{}
	} else {
		leader = 0
	}
	r.leader = leader
}

// clearLeadersOn records that the leaders of the node's ranges are unknown.
func (s *Scheduler) clearLeadersOn(n base.NodeID) {
	for _, id := range slices.Sorted(maps.Keys(s.nodes[n].leads)) {
		s.setLeader(id, s.ranges[id], unknownLeader)
		s.updatePlanner(id)
	}
}
