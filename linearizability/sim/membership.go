package sim

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// This file simulates membership and health. The product's health table, meta/liveness, runs on the leader of the index
// range, which holds the range descriptors and here also stands in for the system range. The node records are not
// replicated: all nodes share one systemTable. Heartbeats are ordinary messages, subject to all faults.

// systemTable holds the node records, operations and policies of the cluster.
type systemTable struct {
	world      *world
	records    []*metapb.NodeRecord // by node id
	ops        []*metapb.Operation
	policy     []*metapb.PolicyRecord
	lastChange time.Duration        // time of the last change that may cause a scheduler to move replicas
	fenced     map[base.NodeID]bool // nodes whose process has learned that it was declared failed or removed
}

// failedAfter is the time after which a suspect node is replaced. It is short, because a run lasts less than a minute.
const failedAfter = 3 * time.Second

func newSystemTable(w *world) *systemTable {
	s := &systemTable{world: w, fenced: make(map[base.NodeID]bool)}
	s.policy = []*metapb.PolicyRecord{{Cluster: &metapb.ClusterPolicy{
		FailedAfterMillis:   uint64(failedAfter / time.Millisecond),
		FailedSharePermille: 500,
		FailedTier:          "none", // a zone of two nodes often fails as a whole, and its replicas must be replaced
	}}}
	if w.randomStream("policy").Int63n(3) == 0 { // exclude the first keyspace from one zone
		s.policy = append(s.policy, &metapb.PolicyRecord{
			KeyspaceId: uint64(base.KeyspaceDefault),
			Placement: &metapb.PlacementPolicy{
				Constraints: []*metapb.Constraint{
					{Kind: metapb.ConstraintKind_CONSTRAINT_KIND_FORBIDDEN, Key: "zone", Value: "c"},
				},
			},
		})
	}
	for i := range w.plan.Nodes - w.plan.Spare {
		s.records = append(s.records, s.newRecord(i))
	}
	return s
}

func (s *systemTable) newRecord(i int) *metapb.NodeRecord {
	zones := []string{"a", "b", "c"}
	return &metapb.NodeRecord{NodeId: uint64(i + 1), State: metapb.NodeState_NODE_STATE_ACTIVE, Generation: 1, Epoch: 1,
		Locality: []*metapb.LocalityTier{{Key: "zone", Value: zones[i%len(zones)]}}}
}

// record returns the record of a node, or nil if the node is not a member.
func (s *systemTable) record(id base.NodeID) *metapb.NodeRecord {
	if id == 0 || int(id) > len(s.records) {
		return nil
	}
	return s.records[id-1]
}

// applyEvent applies an event to the record of a node.
func (s *systemTable) applyEvent(id base.NodeID, e liveness.Event, reason string) error {
	before := s.record(id)
	if before == nil {
		return fmt.Errorf("%s is not a member", id)
	}
	after, err := liveness.Apply(before, e, reason, int64(s.world.now/time.Microsecond))
	if err == nil {
		s.compareAndSet(before, after)
	}
	return err
}

// compareAndSet replaces the record `before` by `after`, unless the stored record has changed meanwhile.
func (s *systemTable) compareAndSet(before, after *metapb.NodeRecord) {
	id := base.NodeID(after.NodeId)
	if s.record(id) != before || before == after {
		return
	}
	w := s.world
	if after.Epoch < before.Epoch || after.Generation != before.Generation+1 {
		w.violate("epochs are monotonic", "%s: record changed from epoch %d, generation %d to epoch %d, generation %d",
			id, before.Epoch, before.Generation, after.Epoch, after.Generation)
	}
	s.records[id-1] = after
	s.lastChange = w.now
	if after.State != before.State {
		w.count("nodes " + liveness.StateName(after.State))
	}
	w.tracef("%s is %s, epoch %d: %s", id, liveness.StateName(after.State), after.Epoch, after.Reason)
}

// replicasOn returns the number of replicas on a node in the committed descriptors.
func (s *systemTable) replicasOn(id base.NodeID) (n int) {
	for _, d := range s.world.rules.tiling.committed {
		for _, r := range d.Replicas {
			if base.NodeID(r.NodeId) == id {
				n++
			}
		}
	}
	return n
}

// membership sends the heartbeats of a process and, on the leader of the index, evaluates those of all nodes.
type membership struct {
	process    *process
	table      *liveness.Table // nil unless this node leads the index
	seq        uint64
	leaderHint base.NodeID // the node that probably leads the index range
	epoch      uint64      // epoch of the node's own record; 0 if unknown
	fenced     bool        // the record has a higher epoch, and the node has not rejoined yet
	removed    bool        // the node was removed for good
	health     []*metapb.NodeHealth
	records    []*metapb.NodeRecord
}

func newMembership(p *process) *membership { return &membership{process: p} }

// tick sends a heartbeat, and schedules the next one.
func (m *membership) tick() {
	m.heartbeat()
	m.process.later(liveness.HeartbeatInterval, m.tick)
}

func (m *membership) heartbeat() {
	p, w := m.process, m.process.node.world
	m.seq++
	h := &metapb.HeartbeatRequest{
		NodeId: uint64(p.node.id), Incarnation: uint64(p.node.incarnation), Epoch: m.epoch, Seq: m.seq, Load: m.load(),
	}
	for _, s := range p.store.Supports() {
		h.Heard = append(h.Heard, peerReport(s))
	}
	p.rpc(m.indexLeader(), base.HeartbeatTimeout, func(q *process) (any, error) {
		return q.membership.onHeartbeat(h)
	}, func(a any, err error) {
		if err != nil {
			w.count("heartbeats lost")
			notLeader, _ := err.(*base.NotLeader)
			m.leaderHint = 0
			if notLeader != nil {
				m.leaderHint = notLeader.HintNode
			}
			return
		}
		m.onHeartbeatResponse(a.(*metapb.HeartbeatResponse))
	})
}

func peerReport(s store.SupportStatus) *metapb.PeerReport {
	return &metapb.PeerReport{NodeId: uint64(s.Node), Supports: s.Promised, Supported: s.Left > 0}
}

// load returns the node's load.
func (m *membership) load() *metapb.NodeLoad {
	l := &metapb.NodeLoad{PutMicros: 2000, PutNormalMicros: 2000, SyncMicros: 1000}
	if m.process.node.slow.slowWrites > 0 {
		l.PutMicros = 200_000
	}
	return l
}

// indexLeader returns the node that probably leads the index range. If no leader is known, each heartbeat tries another
// node.
func (m *membership) indexLeader() base.NodeID {
	w := m.process.node.world
	if m.leaderHint != 0 {
		return m.leaderHint
	}
	if st, ok := m.process.store.State(w.indexRange.id); ok && st.LeaderNode != 0 &&
		m.process.store.View(w.indexRange.id) != nil {
		return st.LeaderNode
	}
	d := m.process.gateway.cache.Find(w.indexRange.keyspace, nil)
	if d == nil {
		return base.NodeID(m.seq%uint64(len(w.nodes)) + 1)
	}
	return base.NodeID(d.Replicas[m.seq%uint64(len(d.Replicas))].NodeId)
}

// onHeartbeat handles a heartbeat at the leader of the index.
func (m *membership) onHeartbeat(h *metapb.HeartbeatRequest) (any, error) {
	p, w := m.process, m.process.node.world
	if m.table == nil {
		if st, ok := p.store.State(w.indexRange.id); ok && st.LeaderNode != 0 && st.LeaderNode != p.node.id {
			return nil, &base.NotLeader{Range: w.indexRange.id, HintNode: st.LeaderNode}
		}
		return nil, &base.NotLeader{Range: w.indexRange.id}
	}
	m.table.Heartbeat(p.store.Now(), h)
	return &metapb.HeartbeatResponse{
		Own:   w.system.record(base.NodeID(h.NodeId)),
		Nodes: m.table.Health(p.store.Now()),
	}, nil
}

// onHeartbeatResponse handles the response to a heartbeat. A node announces itself after its start, and when its record
// has a higher epoch. Until then it does not serve clients.
func (m *membership) onHeartbeatResponse(a *metapb.HeartbeatResponse) {
	p, w := m.process, m.process.node.world
	m.health = a.Nodes
	own := a.Own
	if own == nil {
		return // not a member yet
	}
	if own.State == metapb.NodeState_NODE_STATE_FAILED || liveness.IsFinal(own.State) {
		w.system.fenced[p.node.id] = true // from now on, checkServes forbids the node to serve
	}
	if m.epoch != 0 && own.Epoch <= m.epoch {
		return
	}
	m.fenced = m.epoch != 0 || w.system.fenced[p.node.id]
	if liveness.IsFinal(own.State) {
		m.removed = true
		return
	}
	p.rpc(m.indexLeader(), base.HeartbeatTimeout, func(q *process) (any, error) {
		if q.membership.table == nil {
			return nil, &base.NotLeader{Range: w.indexRange.id}
		}
		return w.system.announce(p.node)
	}, func(a any, err error) {
		if err != nil {
			return // the next heartbeat retries it
		}
		if m.fenced {
			w.count("fenced nodes rejoined")
		}
		m.epoch, m.fenced = a.(*metapb.NodeRecord).Epoch, false
		delete(w.system.fenced, p.node.id)
	})
}

// announce updates the record of a node that has started or was fenced.
func (s *systemTable) announce(n *node) (any, error) {
	before := s.record(n.id)
	announced := &metapb.NodeRecord{Locality: before.Locality, Incarnation: uint64(n.incarnation)}
	after, err := liveness.Announce(before, announced, "announced", int64(s.world.now/time.Microsecond))
	if err != nil {
		return nil, err
	}
	s.compareAndSet(before, after)
	return after, nil
}

// serves reports whether the node may serve clients.
func (m *membership) serves() bool {
	return m.process.node.world.system.record(m.process.node.id) != nil && !m.fenced && !m.removed
}

// checkServes wraps the callback of a client's request. The wrapper records a violation if the request succeeds
// although the node knew, when the request arrived, that it was fenced.
func (s *systemTable) checkServes(n *node, done func(proto.Message, error)) func(proto.Message, error) {
	fenced := s.fenced[n.id]
	return func(m proto.Message, err error) {
		if err == nil && fenced {
			s.world.violate("fenced nodes do not serve",
				"%s has served a request that arrived after it learned that it was fenced", n.id)
		}
		done(m, err)
	}
}

var errFenced = errors.New("node is fenced")

// stepHealth steps the health table on the leader.
func (m *membership) stepHealth() {
	p, w := m.process, m.process.node.world
	st, ok := p.driver.Status(w.indexRange.id)
	if !ok || st.Role != raftgroup.Leader {
		m.table = nil
		return
	}
	if m.table == nil {
		m.table, _ = liveness.New(liveness.Config{}) // an empty configuration is valid
	}
	now := p.store.Now()
	m.table.SetRecords(now, w.system.records)
	for _, t := range m.table.Step(now, int64(w.now/time.Microsecond), liveness.PolicyOf(w.system.policy[0])) {
		if w.leader(w.indexRange) == p.node { // a deposed leader could not commit it
			w.system.compareAndSet(t.Before, t.After)
		}
	}
	m.health, m.records = m.table.Health(now), slices.Clone(w.system.records)
}

// rpc calls handle in the process of a node, which may be this one. It calls done once, unless this process ends first.
func (p *process) rpc(
	to base.NodeID, timeout time.Duration, handle func(*process) (any, error), done func(any, error),
) {
	n, w := p.node, p.node.world
	target := w.node(to)
	ended := false
	end := func(a any, err error) {
		if !ended {
			ended = true
			done(a, err)
		}
	}
	if target == nil {
		p.later(0, func() { end(nil, errRefused) })
		return
	}
	p.later(timeout, func() { end(nil, errDeadline) })
	if target == n {
		p.later(0, func() { end(handle(p)) })
		return
	}
	w.net.send(n.index, target.index, classControl, 128 /* size */, func() {
		q := target.process
		if q == nil {
			return
		}
		q.do(func() {
			q.heardFrom(n.index)
			a, err := handle(q)
			if q.crashed {
				return
			}
			w.net.send(target.index, n.index, classControl, 128 /* size */, func() { p.do(func() { end(a, err) }) })
		})
	})
}
