package shardkv

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

var errNotLeader = errors.New("the copy does not lead at this epoch")

// Fence implements shard.Storage.
func (d *DB) Fence(_ context.Context, id shard.ID, e shard.Epoch) (shard.Held, error) {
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

// Follow implements shard.Storage.
func (d *DB) Follow(_ context.Context, c shard.Copy) error {
	r := d.lockCopy(c.ID, true /* create */)
	defer r.mu.Unlock()
	if !r.meta.Exists {
		if disk, err := vfs.Default.GetDiskUsage(d.dir); err == nil && disk.AvailBytes < minFreeBytes {
			return fmt.Errorf("disk full: %d bytes are free", disk.AvailBytes)
		}
	}
	if err := r.acceptEpoch(c.Epoch); err != nil {
		return err
	}
	r.meta.Exists, r.meta.Lost = true, r.meta.Lost || c.Lost
	r.persist()
	r.assignment, r.fetchQueue = c, d.queueFor(c.Leader.Endpoint)
	r.route = &kvpb.Route{Epoch: uint64(c.Epoch), Endpoint: c.Leader.Endpoint}
	r.fetchQueue.add(r.id)
	r.wake()
	return nil
}

// Lead implements shard.Storage.
func (d *DB) Lead(ctx context.Context, c shard.Copy) error {
	r := d.lockCopy(c.ID, true /* create */)
	defer r.mu.Unlock()
	if err := r.acceptEpoch(c.Epoch); err != nil {
		return err
	}
	r.assignment, r.route, r.meta.Exists = c, nil, true
	if r.leader == nil {
		r.append(&kvpb.Record{Epoch: r.meta.Epoch})
		r.persist()
		r.leader = &leader{
			first:  r.meta.Last.Offset,
			synced: r.meta.Last.Offset,
			writes: map[uint64]chan *kvpb.Result{},
		}
	}
	l := r.leader
	r.advanceCommit()
	r.wakeStreams()
	err := r.await(ctx, func() bool { return r.majorityOffset() >= max(l.first, r.meta.Committed) })
	l.serving = err == nil
	r.wake()
	return err
}

// Confirm implements shard.Storage.
func (d *DB) Confirm(ctx context.Context, c shard.Copy) error {
	r := d.lockCopy(c.ID, false /* create */)
	defer r.mu.Unlock()
	if !r.leadsAt(uint64(c.Epoch)) {
		return errNotLeader
	}
	if c.Generation >= r.assignment.Generation { // a cancelled call may arrive late
		r.assignment = c
	}
	r.advanceCommit() // a majority of the new members may have more records than a majority of the old ones
	acknowledged := r.meta.Applied
	return r.await(ctx, func() bool { return r.majorityOffset() >= acknowledged })
}

// Yield implements shard.Storage. It completes the writes that are in the log.
func (d *DB) Yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (shard.Position, error) {
	r := d.lockCopy(id, false /* create */)
	defer r.mu.Unlock()
	if !r.leadsAt(uint64(e)) || ctx.Err() != nil { // a cancelled call may arrive after the next Lead
		return shard.Position{}, errNotLeader
	}
	r.leader.serving = false
	if err := r.await(ctx, func() bool {
		return min(r.syncedOffset(to), r.meta.Applied) == r.meta.Last.Offset
	}); err != nil {
		return shard.Position{}, err
	}
	r.route = &kvpb.Route{Epoch: uint64(e), Endpoint: to.Endpoint} // redirect clients to the successor
	r.wake()
	return position(r.meta.Last), nil
}

// Drop implements shard.Storage.
func (d *DB) Drop(_ context.Context, id shard.ID) error {
	r := d.lockCopy(id, true /* create */)
	defer r.mu.Unlock()
	r.stop()
	clear(r.followers)
	r.meta, r.leaderEnd = emptyMeta(), nil
	b := d.pebble.NewBatch()
	r.erase(b, kindItems, kindItems+1, kindLog, kindMeta)
	return b.Commit(pebble.Sync)
}

// Status implements shard.Storage.
func (d *DB) Status(_ context.Context, ids ...shard.ID) (out []shard.Status, _ error) {
	for r := range d.eachLocked(ids...) {
		s := shard.Status{ID: r.id, Held: r.held(), Bytes: r.meta.Bytes, Failure: r.failure, SetAside: r.setAside}
		for _, m := range r.assignment.Members {
			if r.leader != nil && m.Replica != r.assignment.Replica {
				f, missingShare := r.follower(m), 1-float64(r.syncedOffset(m))/float64(r.meta.Last.Offset)
				caughtUp := f != nil && f.caughtUp && (f.sentAt.IsZero() || time.Since(f.sentAt) < maxLag)
				s.Followers = append(s.Followers, shard.Follower{
					Replica:   m.Replica,
					CaughtUp:  caughtUp,
					BytesLeft: int64(missingShare * float64(s.Bytes)),
				})
			}
		}
		if r.meta.Exists {
			out = append(out, s)
		}
	}
	return out, nil
}

// held describes how much of the shard's log this copy has. Cairn uses it to choose a leader.
func (r *replica) held() shard.Held {
	if r.meta.Lost {
		return shard.Held{Position: position(r.meta.Floor)}
	}
	return shard.Held{
		Position: position(r.meta.Last),
		Whole:    r.meta.Exists,
		Missing:  !r.meta.Exists,
		Heard:    position(r.leaderEnd),
	}
}

// await waits until done returns true. It fails if the copy stops leading.
func (r *replica) await(ctx context.Context, done func() bool) error {
	for l := r.leader; r.leader == l; r.wait(ctx) {
		if ctx.Err() != nil || done() {
			return ctx.Err()
		}
	}
	return errNotLeader
}
