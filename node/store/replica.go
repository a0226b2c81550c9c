package store

import (
	"errors"
	"fmt"
	"iter"
	"runtime/debug"
	"slices"
	"sync/atomic"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/kv/versioncache"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// replica holds the state machine of a local replica and the state that readers see. A hibernated replica has neither;
// its state is read from the engine on demand.
type replica struct {
	machine  *apply.Replica             // owned by the applier
	versions versioncache.Scope         // the state machine's part of the version cache, kept during hibernation
	view     atomic.Pointer[apply.View] // state at some applied index, all of it visible in the engine
	// lease is set while the replica is a leader that may serve reads without contacting its followers.
	lease atomic.Pointer[raftgroup.LeaseView]
	// committed is the commit index while the replica is a leader with a lease. No follower can have applied more.
	committed atomic.Uint64
	load      atomic.Pointer[loadStats] // nil while the range is idle
	// These parts of view are kept during hibernation, so that a pass over all replicas need not read their state.
	revision, compactionMark atomic.Int64
	bounds                   atomic.Pointer[bounds]
	// replacing is set before a snapshot is ingested: from then on, view may not match the engine. The channel is
	// closed when the next replica is published, or the installation has failed.
	replacing atomic.Pointer[chan struct{}]
}

// bounds holds the keyspace and the span of a range, in less memory than its descriptor.
type bounds struct {
	keyspace   uint64
	start, end []byte
}

func (b *bounds) overlaps(d *metapb.RangeDescriptor) bool {
	return desc.Overlap(&metapb.RangeDescriptor{KeyspaceId: b.keyspace, Start: b.start, End: b.end}, d)
}

// publish shows the state machine's state to readers. It reports whether the compactor may have work, because the
// compaction mark has moved or a bulk deletion has finished.
func (r *replica) publish() (compactable bool) {
	v := r.machine.View()
	assert.Debug(r.view.Load() == nil || int64(v.Counters.Revision) >= r.revision.Load(),
		"readers see the revision go back")
	r.revision.Store(int64(v.Counters.Revision))
	r.compactionMark.Store(int64(v.Counters.Compacted))
	if old, d := r.view.Load(), v.Descriptor; old == nil || old.Descriptor != d {
		r.bounds.Store(&bounds{d.GetKeyspaceId(), d.GetStart(), d.GetEnd()})
	}
	old := r.view.Swap(&v)
	assert.Debug(old == nil || old.AppliedIndex <= v.AppliedIndex, "readers see the applied index go back")
	return old != nil && (old.Counters.Compacted != v.Counters.Compacted || old.Bulk.Len() > v.Bulk.Len())
}

// localRanges returns the ranges with a replica in the store, in order.
func localRanges(r engine.Reader) ([]base.RangeID, error) {
	span := keys.RaftReplicaIDSpan()
	it, err := r.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		return nil, err
	}
	defer it.Close()
	var ids []base.RangeID
	for ok := it.First(); ok; ok = it.Next() {
		id, ok := keys.DecodeRaftReplicaID(it.Key())
		if !ok {
			return nil, &base.Corruption{
				Where: "list of replicas",
				Cause: fmt.Errorf("invalid key %s", keys.Pretty(it.Key())),
			}
		}
		ids = append(ids, id)
	}
	return ids, it.Error()
}

// load reads a replica's state machine from the engine and publishes it. It does nothing for an uninitialized replica,
// which still waits for its first snapshot.
func (s *Store) load(id base.RangeID) error {
	sm, err := apply.Load(s.eng, id)
	if err != nil || sm == nil {
		return err
	}
	sm.UseCache(s.versions.NewScope())
	r := &replica{machine: sm}
	r.publish()
	s.mu.Lock()
	s.replicas[id] = r
	s.mu.Unlock()
	s.bulk.track(id, r.view.Load())
	s.failWaitingResolves(id)
	s.trackTxns(id, r.view.Load())
	s.onReplicaReplaced(id)
	return nil
}

func (s *Store) unpublishReplica(id base.RangeID) {
	s.failWaitingResolves(id)
	s.mu.Lock()
	delete(s.replicas, id)
	delete(s.subsumed, id)
	s.mu.Unlock()
	s.onReplicaReplaced(id)
}

func (s *Store) replica(id base.RangeID) *replica {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.replicas[id]
}

// isSoleVoter reports whether this node holds the range's only voter. It can then campaign without an election timeout.
func (s *Store) isSoleVoter(id base.RangeID) bool {
	view := s.View(id)
	if view == nil {
		return false
	}
	voters := 0
	isVoter := false
	for _, rep := range view.Descriptor.GetReplicas() {
		if rep.Role != metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
			voters++
			isVoter = isVoter || base.NodeID(rep.NodeId) == s.node
		}
	}
	return voters == 1 && isVoter
}

// LoadView returns the state of a local replica, or nil if there is no initialized replica. It fails if the replica is
// hibernated, and the engine cannot read it.
func (s *Store) LoadView(id base.RangeID) (*apply.View, error) {
	if r := s.replica(id); r != nil {
		return s.loadView(id, r)
	}
	return nil, nil
}

// View is like LoadView, but also returns nil if the engine fails. It suits only callers that will ask again.
func (s *Store) View(id base.RangeID) *apply.View {
	v, _ := s.LoadView(id)
	return v
}

// Revision returns the revision of a local replica, or 0 if there is none. Unlike View, it never reads the engine.
func (s *Store) Revision(id base.RangeID) base.Revision {
	if r := s.replica(id); r != nil {
		return base.Revision(r.revision.Load())
	}
	return 0
}

// Has reports whether there is an initialized local replica of the range.
func (s *Store) Has(id base.RangeID) bool { return s.replica(id) != nil }

// viewOf is like loadView, but also returns nil if the engine fails.
func (s *Store) viewOf(id base.RangeID, r *replica) *apply.View {
	v, _ := s.loadView(id, r)
	return v
}

// loadView returns the state of a replica, or nil if the replica was just removed. For a hibernated replica, each call
// reads the engine. That suits occasional lookups; sustained use of a range wakes its replica.
func (s *Store) loadView(id base.RangeID, r *replica) (*apply.View, error) {
	if v := r.view.Load(); v != nil {
		return v, nil
	}
	snap := s.eng.NewSnapshot()
	defer snap.Close()
	v, err := apply.ReadView(snap, id)
	if _, removed := errors.AsType[*base.RangeMoved](err); removed {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	return &v, nil
}

// hibernate frees the memory of a replica. Its entries are all applied, and none is queued in the applier.
func (s *Store) hibernate(id base.RangeID) {
	r := s.replica(id)
	if r == nil {
		return
	}
	v := r.view.Swap(nil)
	if r.machine != nil {
		r.machine, r.versions = nil, r.machine.Cache()
	}
	if v == nil || v.Descriptor.GetShard() == nil { // the range of a shard hibernates even while the database is busy
		r.load.Store(nil)
	}
	s.hibernated.Add(1)
	s.mu.Lock()
	if st, ok := s.statuses[id]; ok {
		st.Descriptor, st.Reason = nil, ""
		s.statuses[id] = st
	}
	s.mu.Unlock()
	if v != nil && s.observers.Hibernated != nil {
		s.observers.Hibernated.OnHibernated(v.Descriptor)
	}
}

// releaseMemoryAfter is how many replicas must hibernate before their memory, some megabytes, is returned to the OS.
const releaseMemoryAfter = 1000

// releaseMemory returns the memory of hibernated replicas to the OS. An idle Go runtime would keep it for minutes.
func (s *Store) releaseMemory() {
	if s.hibernated.Load() >= releaseMemoryAfter {
		s.hibernated.Store(0)
		debug.FreeOSMemory()
	}
}

// reload loads the state machine of a hibernated replica again. Only the applier calls it.
func (s *Store) reload(id base.RangeID, r *replica) error {
	sm, err := apply.Load(s.eng, id)
	if err != nil {
		return err
	}
	if sm == nil {
		return &base.Corruption{Where: id.String(), Cause: errNoReplica}
	}
	assert.Debug(int64(sm.Counters().Revision) == r.revision.Load(),
		"the revision of a replica has changed during its hibernation")
	sm.UseCache(r.versions)
	r.machine = sm
	r.publish()
	return nil
}

// Ranges returns the ranges with an initialized local replica, in order.
func (s *Store) Ranges() []base.RangeID {
	s.mu.RLock()
	defer s.mu.RUnlock()
	ids := make([]base.RangeID, 0, len(s.replicas))
	for id := range s.replicas {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	return ids
}

// Views iterates over the initialized local replicas in the order of range IDs. It skips replicas that are removed
// meanwhile.
func (s *Store) Views() iter.Seq2[base.RangeID, *apply.View] {
	return func(yield func(base.RangeID, *apply.View) bool) {
		for _, id := range s.Ranges() {
			if v := s.View(id); v != nil && !yield(id, v) {
				return
			}
		}
	}
}

// overlapping returns the descriptors of the local replicas of other ranges that overlap d, in the order of range IDs.
// It reads the state of no other replica, because it runs for each snapshot, and a store may have 50,000 replicas.
func (s *Store) overlapping(d *metapb.RangeDescriptor) (out []*metapb.RangeDescriptor) {
	var ids []base.RangeID
	s.mu.RLock()
	for id, r := range s.replicas {
		if id != base.RangeID(d.RangeId) && r.bounds.Load().overlaps(d) {
			ids = append(ids, id)
		}
	}
	s.mu.RUnlock()
	slices.Sort(ids)
	for _, id := range ids {
		if v := s.View(id); v != nil {
			out = append(out, v.Descriptor)
		}
	}
	return out
}

// State returns the latest role, term and leader of a local replica. Its Descriptor is nil while the replica
// hibernates: use View for that.
func (s *Store) State(id base.RangeID) (raftgroup.StateChange, bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	st, ok := s.statuses[id]
	return st, ok
}

// onStateChange stores a state change and notifies the observers.
func (s *Store) onStateChange(c *raftgroup.StateChange) {
	s.mu.Lock()
	before, after := s.statuses[c.Range].Descriptor, c.Descriptor
	assert.Debug(follows(c, s.statuses[c.Range]),
		"a replica goes back to an earlier term or descriptor, or replaces one that was not destroyed")
	if c.Destroyed {
		after = nil
		delete(s.statuses, c.Range)
	} else {
		s.statuses[c.Range] = *c
	}
	s.mu.Unlock()
	if h := s.handover.Load(); h != nil && (c.Destroyed || c.Role != raftgroup.Leader) {
		h.onLeadershipLost(c.Range)
	}
	if !c.Woken { // the peers of a replica stay counted while it hibernates
		s.supports.onDescriptorChange(before, after)
	}
	if c.Failover.Node != 0 {
		s.recordFailover(c.Failover)
	}
	s.notifyReplica(*c)
}
