package store

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// Bootstrap initializes the store of a cluster's first node: its identity, and the first ranges with this node as their
// only replica. All of it is one durable batch.
func Bootstrap(eng engine.Engine, id *metapb.StoreIdentity, self *metapb.NodeRecord) error {
	var ranges []NewRange
	for _, d := range FirstDescriptors(base.NodeID(id.NodeId)) {
		ranges = append(ranges, NewRange{Descriptor: d, Counters: eval.FirstCounters()})
	}
	return BootstrapRanges(eng, id, []*metapb.NodeRecord{self}, ranges)
}

// NewRange describes a range of a new cluster. Its data, if any, is already in the store.
type NewRange struct {
	Descriptor *metapb.RangeDescriptor
	Counters   eval.Counters
	Grants     int64 // sequence number of the last grant of a client lease
}

// BootstrapRanges is like Bootstrap, for ranges that may contain data. self is the initial address book, and may be
// empty.
func BootstrapRanges(eng engine.Engine, id *metapb.StoreIdentity, self []*metapb.NodeRecord, ranges []NewRange) error {
	b := eng.NewBatch()
	defer b.Close()
	if err := setProto(b, keys.StoreIdentity(), id); err != nil {
		return err
	}
	if err := setProto(b, keys.StoreAddressBook(), &metapb.AddressBook{Nodes: self}); err != nil {
		return err
	}
	for _, r := range ranges {
		if err := apply.BootstrapAt(b, r.Descriptor, r.Counters, r.Grants); err != nil {
			return err
		}
		replica := base.ReplicaID(r.Descriptor.Replicas[0].ReplicaId)
		rangeID := base.RangeID(r.Descriptor.RangeId)
		if err := writeReplica(b, rangeID, replica, apply.InitialIndex, apply.InitialTerm); err != nil {
			return err
		}
	}
	return commitSync(b)
}

// WriteReplica writes a replica of a new range: the initial replicated state, and an empty log. All replicas in the
// descriptor must be created with the same state. The batch must be durable before the store runs the replica.
func WriteReplica(w engine.Writer, d *metapb.RangeDescriptor, replica base.ReplicaID) error {
	if err := apply.Bootstrap(w, d); err != nil {
		return err
	}
	return writeReplica(w, base.RangeID(d.RangeId), replica, apply.InitialIndex, apply.InitialTerm)
}

// CreateReplicas creates this node's replicas of new ranges in a running store. Every node in a descriptor must do the
// same. It is idempotent: it neither changes an existing replica nor restores a destroyed one. Replicas from
// CreateFollowers campaign like new ones, unless they know a leader.
func (s *Store) CreateReplicas(ds ...*metapb.RangeDescriptor) error {
	return s.createReplicas(ds, true /* mayCampaign */)
}

// CreateFollowers is like CreateReplicas, but the replicas campaign only after an election timeout.
func (s *Store) CreateFollowers(ds ...*metapb.RangeDescriptor) error {
	return s.createReplicas(ds, false /* mayCampaign */)
}

func (s *Store) createReplicas(ds []*metapb.RangeDescriptor, mayCampaign bool) error {
	isCreated := map[uint64]bool{}
	// Start the replicas only after all are written. Earlier elections would slow down the remaining batches, and their
	// messages would reach other nodes that have not created their replicas yet.
	defer func() {
		for _, d := range ds {
			id := base.RangeID(d.RangeId)
			// If there are many ranges, only the first replica of each campaigns. First replicas are spread evenly over
			// the nodes, so the leaders will be too.
			campaign := mayCampaign && (len(ds) == 1 || base.NodeID(d.Replicas[0].NodeId) == s.node)
			if isCreated[d.RangeId] || campaign && s.isUnused(id) {
				s.sendAdmin(id, raftgroup.Admin{Range: id, Initialized: true, Campaign: campaign})
			}
		}
	}()
	for batch := range slices.Chunk(ds, createBatch) {
		written, err := s.writeNewReplicas(batch)
		for _, d := range written {
			isCreated[d.RangeId] = true
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// isUnused reports whether the store has a replica that has applied nothing since its creation.
func (s *Store) isUnused(id base.RangeID) bool {
	view := s.View(id)
	return view != nil && view.AppliedIndex == apply.InitialIndex
}

// writeNewReplicas writes and loads the replicas that never existed here, and returns their descriptors.
func (s *Store) writeNewReplicas(ds []*metapb.RangeDescriptor) (created []*metapb.RangeDescriptor, err error) {
	s.lifecycleMu.Lock()
	defer s.lifecycleMu.Unlock()
	ds = s.snapshots.reserveSpans(ds)
	defer s.snapshots.releaseSpans()
	b := s.eng.NewBatch()
	for _, d := range ds {
		isNew, err := s.writeIfNew(b, d)
		if err != nil {
			b.Close()
			return nil, err
		}
		if isNew {
			created = append(created, d)
		}
	}
	if err := commitSync(b); err != nil {
		return nil, err
	}
	for _, d := range created {
		err = errors.Join(err, s.load(base.RangeID(d.RangeId)))
	}
	return created, err
}

func (s *Store) writeIfNew(b engine.Batch, d *metapb.RangeDescriptor) (bool, error) {
	id, local := base.RangeID(d.RangeId), desc.ReplicaOn(d, s.node)
	if local == nil {
		return false, fmt.Errorf("%s has no replica on %s", id, s.node)
	}
	tombstone, err := readUint(s.eng, keys.RaftTombstone(id))
	if err != nil {
		return false, err
	}
	stored, err := readUint(s.eng, keys.RaftReplicaID(id))
	// Skip a replica that exists or was destroyed. This includes an uninitialized replica that a leader's message has
	// created, which will get its state from a snapshot.
	if err != nil || s.replica(id) != nil || stored != 0 || local.ReplicaId < tombstone {
		return false, err
	}
	return true, WriteReplica(b, d, base.ReplicaID(local.ReplicaId))
}

// RemoveReplica destroys this node's replica of a range that no longer exists. Its tombstone prevents any new replica
// of the range here.
func (s *Store) RemoveReplica(id base.RangeID) {
	if st, ok := s.State(id); ok {
		s.Removed(id, st.Replica, MergedTombstone)
	}
}

// Tombstone returns the ID below which all replicas of a range on this node have been removed, or 0.
func (s *Store) Tombstone(id base.RangeID) (base.ReplicaID, error) {
	below, err := readUint(s.eng, keys.RaftTombstone(id))
	return base.ReplicaID(below), err
}

// SyncRemovals waits until the deletion of every replica that has disappeared from the store is durable.
func (s *Store) SyncRemovals(ctx context.Context) error {
	durable := make(chan struct{})
	s.lifecycleMu.Lock() // wait for a worker that has hidden a replica but not yet written its deletion
	s.syncWrite(pendingSync{onDurable: func() { close(durable) }})
	s.lifecycleMu.Unlock()
	select {
	case <-durable:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// FirstDescriptors returns the ranges of a new cluster: each built-in keyspace gets a single range.
func FirstDescriptors(node base.NodeID) []*metapb.RangeDescriptor {
	var out []*metapb.RangeDescriptor
	for _, r := range []struct {
		id base.RangeID
		ks base.KeyspaceID
	}{
		{base.RangeRoot, base.KeyspaceRoot}, {base.RangeMeta, base.KeyspaceMeta},
		{base.RangeSys, base.KeyspaceSys}, {base.RangeDefault, base.KeyspaceDefault},
	} {
		out = append(out, FirstDescriptor(r.id, r.ks, node))
	}
	return out
}

// FirstDescriptor returns the descriptor of a new range that spans a whole keyspace and has one replica.
func FirstDescriptor(id base.RangeID, ks base.KeyspaceID, node base.NodeID) *metapb.RangeDescriptor {
	return &metapb.RangeDescriptor{
		RangeId: uint64(id), KeyspaceId: uint64(ks), Generation: 1, NextReplicaId: 2,
		Replicas: []*metapb.Replica{{ReplicaId: 1, NodeId: uint64(node), Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}},
	}
}
