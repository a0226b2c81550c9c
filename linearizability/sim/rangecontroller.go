package sim

import (
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/ranges"
	"github.com/cairndb/cairn/raftgroup"
)

// rangeController stands in for node/ranges. For each range that this node leads, it publishes the descriptor to the
// index range, and takes the next step towards the wanted set of replicas. The product's meta/change decides the steps.
type rangeController struct {
	process         *process
	published       map[base.RangeID]uint64 // generation acknowledged by the index
	busy            map[base.RangeID]bool   // a step is in progress
	leaderlessSince map[base.RangeID]base.Instant
	frozen          map[base.RangeID]frozenAt
}

const controllerInterval = 300 * time.Millisecond

func newRangeController(p *process) *rangeController {
	return &rangeController{
		process:         p,
		published:       make(map[base.RangeID]uint64),
		busy:            make(map[base.RangeID]bool),
		leaderlessSince: make(map[base.RangeID]base.Instant),
		frozen:          make(map[base.RangeID]frozenAt),
	}
}

// tick reconciles all ranges.
func (m *rangeController) tick() {
	for _, r := range slices.Clone(m.process.node.world.ranges) {
		m.reconcile(r)
		m.checkOrphan(r)
	}
	for _, r := range m.process.node.world.subsumed {
		m.reconcile(r) // a leader may not know yet that its range was subsumed
		m.checkOrphan(r)
	}
	m.process.later(controllerInterval, m.tick)
}

// checkOrphan looks up the index entry of a replica that has had no leader for a long time, and removes the replica if
// it is obsolete.
func (m *rangeController) checkOrphan(r *rangeInfo) {
	now := m.process.gateway.now()
	st, ok := m.process.store.State(r.id)
	since, wasLeaderless := m.leaderlessSince[r.id]
	switch {
	case !ok || st.Leader != 0:
		delete(m.leaderlessSince, r.id)
		return
	case !wasLeaderless:
		m.leaderlessSince[r.id] = now
		return
	case now.Sub(since) < ranges.OrphanAfter:
		return
	}
	delete(m.leaderlessSince, r.id)
	view := m.process.store.View(r.id)
	if view == nil {
		return
	}
	indexed := m.process.node.world.indexEntry(view.Descriptor)
	if change.IsSubsumed(view.Descriptor, m.process.store.LeftNeighbor(view.Descriptor), indexed) {
		m.process.node.world.count("subsumed replicas removed")
		m.process.store.RemoveReplica(r.id)
	}
	if below, ok := change.Orphaned(view.Descriptor, st.Replica, m.process.node.id, indexed); ok {
		m.process.node.world.count("orphaned replicas removed")
		m.process.store.Removed(r.id, st.Replica, below)
	}
}

func (m *rangeController) reconcile(r *rangeInfo) {
	if m.process.driver == nil || m.busy[r.id] {
		return
	}
	if m.process.pausedSincePass { // Store.Status answers after a pass, so it never reports the time before a pause
		m.process.queuePass()
		m.process.later(2*passDelay, func() { m.reconcile(r) })
		return
	}
	st, ok := m.process.driver.Status(r.id)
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
		NowMicros: m.process.gateway.micros(),
		Body: &kvpb.Command_PublishDescriptor{
			PublishDescriptor: &kvpb.PublishDescriptor{Key: route.DescriptorKey(d), Descriptor_: d},
		},
	})
	if err != nil {
		panic(err)
	}
	c := &call{
		keyspace: index,
		key:      route.DescriptorKey(d),
		write:    true,
		data:     data,
		deadline: m.process.gateway.now().Add(base.RequestTimeout),
	}
	c.done = func(_ proto.Message, err error) {
		if err == nil {
			m.clearSubsumedEntries(d)
			m.onPublished(c, d)
		}
	}
	m.process.gateway.begin(c)
}

// step takes the next step of a replica change, if any.
func (m *rangeController) step(r *rangeInfo, st *raftgroup.Status) {
	if len(r.goal.Voters) == 0 {
		return
	}
	step, done := change.Next(st.Descriptor, change.Observe(st, m.downNodes()), r.goal)
	switch {
	case done:
	case step.Transfer != 0:
		m.process.node.world.count("leadership transfers")
		m.process.store.Transfer(st.Range, step.Transfer)
	case step.Propose != nil:
		m.propose(r, st, step)
	}
}

func (m *rangeController) propose(r *rangeInfo, st *raftgroup.Status, step change.Step) {
	w := m.process.node.world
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
	w.tracef("%s %s: %s", m.process.node.id, r.id, step.Reason)
	propose := func(done func(error)) {
		deadline := m.process.gateway.now().Add(base.RequestTimeout)
		m.process.store.Enqueue(raftgroup.Proposal{Range: r.id, Data: data, Change: cc},
			deadline, func(_ proto.Message, err error) {
				m.process.callbacks = append(m.process.callbacks, func() { done(err) })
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

func (m *rangeController) downNodes() (down []base.NodeID) {
	for _, n := range m.process.node.world.nodes {
		if m.process.peers.down[n.index] {
			down = append(down, n.id)
		}
	}
	slices.Sort(down)
	return down
}
