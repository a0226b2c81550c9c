package sim

import (
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/ranges"
	"github.com/cairndb/cairn/raftgroup"
)

// rangeController replaces node/ranges: for each range led here it publishes the descriptor, and takes the next step
// towards the goal of the range. The product's meta/change decides the steps.
type rangeController struct {
	p          *process
	published  map[base.RangeID]uint64 // generation acknowledged by the index
	busy       map[base.RangeID]bool   // a step is in progress
	leaderless map[base.RangeID]base.Instant
	frozen     map[base.RangeID]frozenAt
}

const controllerInterval = 300 * time.Millisecond

func newRangeController(p *process) *rangeController {
	return &rangeController{
		p:          p,
		published:  make(map[base.RangeID]uint64),
		busy:       make(map[base.RangeID]bool),
		leaderless: make(map[base.RangeID]base.Instant),
		frozen:     make(map[base.RangeID]frozenAt),
	}
}

// tick reconciles all ranges.
func (m *rangeController) tick() {
	for _, r := range slices.Clone(m.p.n.w.ranges) {
		m.reconcile(r)
		m.checkOrphan(r)
	}
	for _, r := range m.p.n.w.subsumed {
		m.reconcile(r) // a leader may not know yet that its range was subsumed
		m.checkOrphan(r)
	}
	m.p.later(controllerInterval, m.tick)
}

// checkOrphan looks up the index entry of a replica that has had no leader for a long time, and removes the replica if
// it is obsolete.
func (m *rangeController) checkOrphan(r *rangeInfo) {
	now := m.p.gateway.now()
	st, ok := m.p.store.State(r.id)
	since, waits := m.leaderless[r.id]
	switch {
	case !ok || st.Leader != 0:
		delete(m.leaderless, r.id)
		return
	case !waits:
		m.leaderless[r.id] = now
		return
	case now.Sub(since) < ranges.OrphanAfter:
		return
	}
	delete(m.leaderless, r.id)
	view := m.p.store.View(r.id)
	if view == nil {
		return
	}
	indexed := m.p.n.w.indexEntry(view.Descriptor)
	if change.IsSubsumed(view.Descriptor, m.p.store.LeftNeighbor(view.Descriptor), indexed) {
		m.p.n.w.count("subsumed replicas removed")
		m.p.store.RemoveReplica(r.id)
	}
	if below, ok := change.Orphaned(view.Descriptor, st.Replica, m.p.n.id, indexed); ok {
		m.p.n.w.count("orphaned replicas removed")
		m.p.store.Removed(r.id, st.Replica, below)
	}
}

func (m *rangeController) reconcile(r *rangeInfo) {
	if m.p.driver == nil || m.busy[r.id] {
		return
	}
	st, ok := m.p.driver.Status(r.id)
	if !ok || st.Role != raftgroup.Leader || st.Descriptor == nil {
		return
	}
	m.publish(st.Descriptor)
	m.continueMerge(&st)
	m.step(r, &st)
}

// publish proposes the descriptor to the index unless the index has acknowledged this generation.
func (m *rangeController) publish(d *metapb.RangeDescriptor) {
	id := base.RangeID(d.RangeId)
	index, ok := route.IndexKeyspace(base.KeyspaceID(d.KeyspaceId))
	if !ok || index != base.KeyspaceMeta || m.published[id] >= d.Generation {
		return
	}
	data, err := proto.Marshal(&kvpb.Command{
		NowMicros: m.p.gateway.micros(),
		Body: &kvpb.Command_PublishDescriptor{
			PublishDescriptor: &kvpb.PublishDescriptor{Key: route.DescriptorKey(d), Descriptor_: d},
		},
	})
	if err != nil {
		panic(err)
	}
	c := &call{
		ks:       index,
		key:      route.DescriptorKey(d),
		write:    true,
		data:     data,
		deadline: m.p.gateway.now().Add(base.RequestTimeout),
	}
	c.done = func(_ proto.Message, err error) {
		if err == nil {
			m.clearSubsumedEntries(d)
			m.onPublished(c, d)
		}
	}
	m.p.gateway.begin(c)
}

// step takes the next step of a replica change, if any.
func (m *rangeController) step(r *rangeInfo, st *raftgroup.Status) {
	if len(r.goal.Voters) == 0 && m.p.n.w.sys == nil {
		return
	}
	var step change.Step
	var done bool
	if m.p.n.w.sys != nil {
		step, done = m.nextAssignedStep(st)
	} else {
		step, done = change.Next(st.Descriptor, m.observe(st), r.goal)
	}
	switch {
	case done:
	case step.Transfer != 0 && r.shard != nil:
		m.p.shardOf(r.id).handOver(step.Transfer)
	case step.Transfer != 0:
		m.p.n.w.count("leadership transfers")
		m.p.store.Transfer(st.Range, step.Transfer)
	case step.Propose != nil:
		m.propose(r, st, step)
	}
}

func (m *rangeController) propose(r *rangeInfo, st *raftgroup.Status, step change.Step) {
	w := m.p.n.w
	cmd, cc, err := apply.Change(st.Descriptor, step.Propose)
	if err != nil {
		w.violate("valid replica changes", "%s: %s: %v", st.Range, step.Reason, err)
		return
	}
	data, err := proto.Marshal(cmd)
	if err != nil {
		panic(err)
	}
	m.busy[r.id] = true
	w.tracef("%s %s: %s", m.p.n.id, r.id, step.Reason)
	propose := func(done func(error)) {
		deadline := m.p.gateway.now().Add(base.RequestTimeout)
		m.p.store.Enqueue(raftgroup.Proposal{Range: r.id, Data: data, Change: cc},
			deadline, func(_ proto.Message, err error) {
				m.p.callbacks = append(m.p.callbacks, func() { done(err) })
			})
	}
	propose(func(err error) {
		m.busy[r.id] = false
		var stale *base.StaleGeneration
		switch {
		case err == nil:
			w.count("replica changes")
			m.repeatStep(r, propose)
			m.reconcile(r)
		case errors.As(err, &stale):
			w.count("stale replica changes")
		}
	})
}

func (m *rangeController) observe(st *raftgroup.Status) change.Observed {
	seen := change.Observe(st, m.downNodes())
	if s := m.p.shardOf(st.Range); s != nil {
		seen = s.observe(st, seen)
	}
	return seen
}

func (m *rangeController) downNodes() (down []base.NodeID) {
	for _, n := range m.p.n.w.nodes {
		if m.p.peers.down[n.i] {
			down = append(down, n.id)
		}
	}
	slices.Sort(down)
	return down
}
