package shards

import (
	"context"
	"slices"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/shard"
)

// A claim is a record in the node's store which says that the data of a shard belongs to a range. A range claims its
// shard before its first call of the storage, and releases the claim after the storage has deleted the data. This gives
// three guarantees:
//
//   - Data is deleted only if a replica of this store has used it and was removed, even if the node restarts between
//     the removal and the deletion. A call of Fence counts as use, even if the data existed before the group did.
//     Unclaimed data is reported and kept.
//   - A group that is created again under the same name never sees the data of its predecessor.
//   - If the storage lacks a copy that it once had, the node knows that the copy is lost and not new.
//
// In a partitioned group, a claim also has the shard's span and the copy's slot: see meta/shards/reshard.
type claim struct {
	copy         *copyState
	registry     *registry
	registration *registration

	// recordLock guards record, and serializes Fence and Drop. It is a semaphore so that a wait for it can be
	// cancelled.
	recordLock *semaphore.Weighted
	record     *metapb.ShardCopy // the stored claim; nil if the storage has no data of this range
	// dataSince is when the claim began to describe the storage's present data. recordLock guards it.
	dataSince time.Time

	// creating is set from the first call of Follow until a call succeeds or the storage restarts. During that time a
	// missing copy is new, not lost. copy.mu guards it.
	creating bool
}

// load adopts a claim from the node's store, before the copy takes any step.
func (cl *claim) load(r *metapb.ShardCopy) {
	assert.Debug(cl.record == nil, "a copy has two claims")
	cl.set(r)
	cl.registration.restore(r)
}

// set replaces the record in memory. The claim is locked.
func (cl *claim) set(r *metapb.ShardCopy) {
	if cl.record == nil || cl.record.Lineage != r.GetLineage() {
		cl.dataSince = time.Now()
	}
	cl.record = r
	cl.copy.rolledBack.Store(r.GetRolledBack())
}

// stored returns the stored record, or nil. The caller must not modify it. The claim is locked.
func (cl *claim) stored() *metapb.ShardCopy { return cl.record }

// lock locks the claim. It fails only if ctx ends.
func (cl *claim) lock(ctx context.Context) error { return cl.recordLock.Acquire(ctx, 1) }

// tryLock locks the claim if that needs no wait, and reports whether it has.
func (cl *claim) tryLock() bool { return cl.recordLock.TryAcquire(1) }

func (cl *claim) unlock() { cl.recordLock.Release(1) }

// withLock calls f with the claim locked.
func (cl *claim) withLock(ctx context.Context, f func() error) error {
	if err := cl.lock(ctx); err != nil {
		return err
	}
	defer cl.unlock()
	return f()
}

// withClaims calls f with all claims locked. Sources come before results, and each in key order.
func withClaims(ctx context.Context, all []*claim, f func() error) error {
	if len(all) == 0 {
		return f()
	}
	return all[0].withLock(ctx, func() error { return withClaims(ctx, all[1:], f) })
}

// ensure stores the claim of a range. replica is the ID of the replica that has a copy, or 0 if there is no copy yet.
// The claim is locked.
func (cl *claim) ensure(replica uint64) error {
	c := cl.copy
	if c.group == nil {
		return errNoStorage
	}
	var generation uint64
	if c.isPartitioned() {
		view := c.view()
		if view == nil {
			return errOutdated
		}
		if others := cl.registration.overlapping(); len(others) > 0 {
			return overlapError(others[0])
		}
		generation = view.Descriptor.Generation
	}
	if cl.record != nil && cl.record.ReplicaId == replica {
		return nil
	}
	record, err := cl.registration.reserve(cl.record, replica, generation)
	if err == nil && cl.isDurable() {
		err = c.host.store.SetShardCopies(record)
	}
	if err == nil {
		assert.Debug(record.RangeId == uint64(c.id) && record.ReplicaId == replica, "a claim names another replica")
		cl.set(record)
	}
	return err
}

// claimResults stores the claims of the results of a cut, which overlap those of its sources. The claim of each
// result is locked.
func claimResults(st *store.Store, results []*claim, replica, generation uint64) (err error) {
	if !slices.ContainsFunc(results, func(cl *claim) bool { return cl.record == nil }) {
		return nil
	}
	records := make([]*metapb.ShardCopy, len(results))
	for i, cl := range results {
		records[i], err = cl.registration.reserve(cl.record, replica, generation)
		if err != nil {
			return err
		}
	}
	if err := st.SetShardCopies(records...); err != nil {
		return err
	}
	for i, cl := range results {
		cl.set(records[i])
	}
	return nil
}

// isDurable reports whether a copy's claim must survive a restart. Without data there is nothing to claim, except
// the slot of an agent, which may outlive the node.
func (cl *claim) isDurable() bool {
	c := cl.copy
	return !c.group.IsDataless() || c.isPartitioned() && c.group.Socket != ""
}

// update claims the shard if necessary, and changes the claim durably. The claim is locked.
func (cl *claim) update(change func(*metapb.ShardCopy)) error {
	if err := cl.ensure(cl.record.GetReplicaId()); err != nil {
		return err
	}
	return cl.rewrite(change)
}

// rewrite durably changes an existing claim, but not its generation or slot. The claim is locked.
func (cl *claim) rewrite(change func(*metapb.ShardCopy)) error {
	assert.Debug(cl.record != nil, "a claim is changed that does not exist")
	next := proto.CloneOf(cl.record)
	change(next)
	assert.Debug(next.Generation == cl.record.Generation && next.Slot == cl.record.Slot,
		"a change of a claim has bypassed the registry")
	if proto.Equal(next, cl.record) {
		return nil
	}
	if err := cl.copy.host.store.SetShardCopies(next); err != nil {
		return err
	}
	cl.set(next)
	return nil
}

// hasDescribedDataSince reports whether the storage's data at a time was the data that the claim describes now. The
// claim is locked.
func (cl *claim) hasDescribedDataSince(t time.Time) bool {
	return cl.record != nil && cl.dataSince.Before(t)
}

// recordStamp stores the latest stamp of the copy. It needs no sync, because an earlier stamp raises no false alarm.
// The claim is locked.
func (cl *claim) recordStamp(stamp shard.Stamp) error {
	next := proto.CloneOf(cl.record)
	next.Stamp = uint64(stamp)
	if err := cl.copy.host.store.SetShardCopyNoSync(next); err != nil {
		return err
	}
	cl.set(next)
	return nil
}

// passOnStamp returns the stamp for a copy that replaces a lost one. Later reports about the lost data are ignored.
func (cl *claim) passOnStamp(ctx context.Context) (shard.Stamp, error) {
	if err := cl.lock(ctx); err != nil {
		return 0, err
	}
	defer cl.unlock()
	cl.dataSince = time.Now()
	return shard.Stamp(cl.record.GetStamp()), nil
}

// markMayAck records that the copy of a replica may acknowledge writes from now on, and reports whether it may already
// have acknowledged some.
func (cl *claim) markMayAck(ctx context.Context, replica base.ReplicaID) (hadCopy bool, err error) {
	if err := cl.lock(ctx); err != nil {
		return false, err
	}
	defer cl.unlock()
	if cl.record.GetReplicaId() != uint64(replica) {
		cl.copy.updateUnlessRestarted(func() { cl.creating = true })
	}
	return cl.mayHaveAcked(replica), cl.ensure(uint64(replica))
}

// mayHaveAcked reports whether the copy of a replica may have acknowledged writes. If such a copy is missing, it was
// lost. The claim is locked.
func (cl *claim) mayHaveAcked(replica base.ReplicaID) bool {
	cl.copy.mu.Lock()
	defer cl.copy.mu.Unlock()
	return cl.record.GetReplicaId() == uint64(replica) && !cl.creating
}

// provesNotServed reports whether the copy of a replica has neither served nor followed since the shard's latest
// recovery, or since the creation of a shard that was still empty at its latest election. A shard from a split or merge
// is never new, because its data is older than its claims. The claim is locked.
func (cl *claim) provesNotServed(d *metapb.RangeDescriptor, replica base.ReplicaID) bool {
	isNew := d.Recovery == 0 && d.Shard.Origin == nil && d.Shard.Lineage == nil &&
		d.ShardLeader != nil && d.ShardLeader.Position.GetOffset() == 0
	return cl.isDurable() &&
		(cl.record.GetRecovery() < d.Recovery || isNew && cl.record.GetReplicaId() != uint64(replica))
}

// markStarting records that the storage is about to start a member of the database's Raft. The claim is locked.
func (cl *claim) markStarting(member uint64) error {
	if cl.record.GetMemberId() == member {
		return nil
	}
	cl.copy.updateUnlessRestarted(func() { cl.creating = true })
	return cl.update(func(r *metapb.ShardCopy) {
		r.MemberId, r.MemberExists = member, false
		r.Stamp = 0
	})
}

// markStarted records that the storage has the member of markStarting. Until then, a stamp may be that of a former
// member. The claim is locked.
func (cl *claim) markStarted() error {
	if !cl.record.GetMemberExists() {
		cl.dataSince = time.Now()
	}
	return cl.update(func(r *metapb.ShardCopy) { r.MemberExists = true })
}

// endCreation records that the copy is no longer being created. copy.mu is held.
func (cl *claim) endCreation() { cl.creating = false }

// markRecovered records that the storage has led or followed since the shard's latest recovery. From then on, the
// storage is responsible for the superseded data, so a later move deletes the copy as usual.
func (cl *claim) markRecovered(ctx context.Context, d *metapb.RangeDescriptor) error {
	if d.Recovery == 0 || !cl.isDurable() {
		return nil
	}
	return cl.withLock(ctx, func() error {
		if cl.record == nil { // a cut has released the claim
			return nil
		}
		return cl.rewrite(func(claim *metapb.ShardCopy) { claim.Recovery = d.Recovery })
	})
}

// hasSwitched reports whether the storage is known to have switched to a lineage.
func (cl *claim) hasSwitched(ctx context.Context, l *metapb.ShardLineage) bool {
	if cl.lock(ctx) != nil {
		return false
	}
	defer cl.unlock()
	return cl.record.GetLineage() == l.Id
}

// release deletes a claim, and wakes the copies that it has held up. The claim is locked.
func (cl *claim) release(sync bool) error {
	assert.Debug(cl.record != nil, "a claim is released twice")
	if err := cl.copy.host.store.DeleteShardCopy(cl.record, sync); err != nil {
		return err
	}
	cl.set(nil)
	cl.registration.unreserve()
	if cl.copy.isPartitioned() {
		for _, other := range cl.registration.copiesInSpan() {
			other.wake()
		}
	}
	return nil
}
