package shardkv

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

var errNotLeader = errors.New("the copy does not lead at this epoch")

// Supports implements shard.Capable.
func (d *DB) Supports(c shard.Capability) bool { return c == shard.InSync || c == shard.Recovery }

// fence makes a copy refuse all epochs below e.
func (d *DB) fence(id shard.ID, e shard.Epoch) (shard.Held, error) {
	r := d.lockCopy(id, true /* create */)
	defer r.mu.Unlock()
	if err := r.acceptEpoch(e); err != nil {
		return shard.Held{}, err
	}
	r.persist()
	if r.meta.Lost && r.meta.Floor == nil {
		return shard.Held{}, errors.New("the copy was lost, and has not reached a leader yet")
	}
	return r.held(), nil
}

// follow makes a copy fetch the log of a leader.
func (d *DB) follow(ctx context.Context, c shard.Copy) error {
	r := d.lockCopy(c.ID, true /* create */)
	defer r.mu.Unlock()
	if !r.meta.Exists {
		if ctx.Err() != nil { // a cancelled call may arrive after Cut
			return ctx.Err()
		}
		if err := d.disk.checkSpace(); err != nil {
			return err
		}
	}
	if err := r.acceptEpoch(c.Epoch); err != nil {
		return err
	}
	r.meta.Lost = r.meta.Lost || c.Lost
	if !r.meta.Exists {
		r.meta.Stamp = uint64(c.Stamp)
		r.isFilling = true
	}
	r.open(c)
	r.markActive()
	r.persist()
	r.assignment, r.fetchQueue = c, d.queueFor(c.Leader.Endpoint)
	r.publish()
	r.route = &kvpb.Route{Epoch: uint64(c.Epoch), Endpoint: c.Leader.Endpoint}
	r.fetchQueue.add(r.id)
	r.wake()
	return nil
}

// lead lets a copy serve once the first record of its epoch has committed.
func (d *DB) lead(ctx context.Context, c shard.Copy) error {
	r := d.lockCopy(c.ID, true /* create */)
	defer r.mu.Unlock()
	if err := r.checkCurrent(ctx, c); err != nil {
		return err
	}
	if err := r.acceptEpoch(c.Epoch); err != nil {
		return err
	}
	r.open(c)
	r.assignment, r.route, r.rollback = c, nil, nil
	if r.leader == nil {
		r.append(&kvpb.Record{Epoch: r.meta.Epoch})
		r.persist()
		r.leader = &leader{
			first:  r.meta.Last.Offset,
			synced: r.meta.Last.Offset,
			writes: map[uint64]chan *kvpb.Result{},
		}
		r.holdUntil = time.Now().Add(maxPause)
	}
	l := r.leader
	r.advanceCommit()
	r.wakeStreams()
	mayServe := func() bool { return r.meta.Volatile || r.quorumOffset() >= max(l.first, r.meta.Committed) }
	if err := r.await(ctx, mayServe); err != nil {
		return err
	}
	l.serving = true
	r.wake()
	return nil
}

// confirm puts new members in force.
func (d *DB) confirm(ctx context.Context, c shard.Copy) error {
	r := d.lockCopy(c.ID, false /* create */)
	defer r.mu.Unlock()
	if !r.leadsAt(uint64(c.Epoch)) {
		return errNotLeader
	}
	if err := r.checkCurrent(ctx, c); err != nil {
		return err
	}
	r.assignment = c
	r.advanceCommit() // the new voters may have more records than the old ones
	acknowledged := max(r.meta.Applied, r.leader.first)
	return r.await(ctx, func() bool { return r.quorumOffset() >= acknowledged })
}

// yield stops serving, and completes the writes that are in the log.
func (d *DB) yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (shard.Position, error) {
	r := d.lockCopy(id, false /* create */)
	defer r.mu.Unlock()
	if !r.leadsAt(uint64(e)) || ctx.Err() != nil { // a cancelled call may arrive after the next Lead
		return shard.Position{}, errNotLeader
	}
	r.leader.serving, r.holdUntil = false, time.Now().Add(maxPause)
	if r.meta.Volatile {
		r.persist() // a Cut needs this position, also after a crash
	}
	if err := r.await(ctx, func() bool {
		return min(r.syncedOffset(to), r.meta.Applied) == r.meta.Last.Offset
	}); err != nil {
		return shard.Position{}, err
	}
	r.route = &kvpb.Route{Epoch: uint64(e), Endpoint: to.Endpoint} // redirect clients to the successor
	r.holdUntil = time.Now().Add(maxStepWait)
	r.wake()
	return position(r.meta.Last), nil
}

// drop deletes a copy.
func (d *DB) drop(id shard.ID) error {
	r := d.lockCopy(id, true /* create */)
	defer r.mu.Unlock()
	r.stop()
	if r.meta.Exists && r.predatesRecovery() {
		r.keepSuperseded()
	}
	b := d.pebble.NewBatch()
	eraseExtents(b, r.extents()...)
	r.retire(b)
	must(b.Commit(pebble.Sync))
	r.publish()
	return nil
}

// status returns the state of the given copies, or of all copies if ids is empty.
func (d *DB) status(ids []shard.ID) (out []shard.Status) {
	for r := range d.eachLocked(ids...) {
		s := shard.Status{ID: r.id, Held: r.held(), Bytes: r.meta.Bytes, Conditions: r.conditions()}
		s.Divergence.SetAside, s.Usage.Needs = r.setAside, needs(s.Bytes)
		s.Accepted, s.Lineage = shard.Epoch(r.meta.Epoch), r.meta.Lineage
		s.Span, s.Guarantees = r.span(), r.guarantees()
		for _, m := range r.assignment.Members {
			if r.leader != nil && m.Replica != r.assignment.Replica {
				missingShare := 1 - float64(r.syncedOffset(m))/float64(r.meta.Last.Offset)
				s.Followers = append(s.Followers, shard.Follower{
					Replica:   m.Replica,
					CaughtUp:  r.isCaughtUp(r.follower(m)),
					BytesLeft: int64(math.Ceil(missingShare * float64(s.Bytes))),
					Stalled:   r.leader.awaited[m.Replica].stalled,
				})
			}
		}
		if r.meta.Exists {
			out = append(out, s)
		}
	}
	return out
}

// held describes how much of the shard's log this copy has. Cairn uses it to choose a leader.
func (r *replica) held() shard.Held {
	candidacy := shard.Candidacy{Stamp: shard.Stamp(r.meta.Stamp)}
	if r.meta.Lost {
		return shard.Held{Position: position(r.meta.Floor), Candidacy: candidacy}
	}
	return shard.Held{
		Position:  position(r.meta.Last),
		Whole:     r.meta.Exists,
		Missing:   !r.meta.Exists,
		Async:     shard.AsyncHeld{Heard: position(r.leaderEnd), RolledBack: r.rollback != nil},
		Candidacy: candidacy,
	}
}

// checkCurrent returns an error for a call of Lead or Confirm that Cairn has cancelled, or replaced by a newer one.
func (r *replica) checkCurrent(ctx context.Context, c shard.Copy) error {
	if r.leadsAt(uint64(c.Epoch)) && c.Generation < r.assignment.Generation {
		return fmt.Errorf("shard %d: generation %d is below the present %d",
			r.id, c.Generation, r.assignment.Generation)
	}
	return ctx.Err()
}

// await waits until done returns true. It fails if the copy stops leading.
func (r *replica) await(ctx context.Context, done func() bool) error {
	l := r.leader
	l.calls++
	defer func() { l.calls-- }()
	for r.trackStalls(); r.leader == l; r.wait(ctx) {
		if ctx.Err() != nil || done() {
			return ctx.Err()
		}
	}
	return errNotLeader
}
