package shardkv

import (
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// replica is the copy of a shard on this node. An idle one has no goroutine and no timer. Its methods require mu,
// unless they say otherwise.
type replica struct {
	db     *DB
	id     shard.ID
	report atomic.Pointer[report] // nil if the copy does not exist; see publish

	mu         sync.Mutex
	changed    chan struct{} // closed and replaced when the role or an acknowledgement changes
	meta       *kvpb.Meta    // the Positions in it are shared, so replace them instead of modifying them
	chunks     []chunk       // in key order; empty unless the shard is partitioned
	unsynced   bool          // the log may have changed since the last sync
	active     bool          // the copy is listed in DB.active
	assignment shard.Copy    // the argument of Cairn's last call of Follow, Lead or Confirm
	route      *kvpb.Route   // where to send clients; nil if unknown
	holdUntil  time.Time     // the end of the leader's latest pause; see awaitServing
	failure    string        // why the copy has stopped following; reported by Status
	rollback   *rollback     // nil unless the copy reports shard.AsyncHeld.RolledBack

	setAside string         // where the copy has saved data that it has discarded; reported by Status
	keptAt   shard.Position // the end of the log at that time

	leader    *leader              // nil unless the copy leads
	followers map[copyID]*follower // not part of leader, because fetches may arrive before Cairn calls Lead

	fetchQueue    *queue             // the queue of fetches to the leader; nil unless the copy follows
	leaderEnd     *kvpb.Position     // the last known end of the leader's log
	isFilling     bool               // Follow has created the copy, and its log has not reached the leader's end yet
	stopSnapshot  context.CancelFunc // nil unless a snapshot is being received
	snapshotBytes int64              // received of the present snapshot
	snapshotPause time.Duration      // pause before the next snapshot; doubles after each failure
}

func (d *DB) newReplica(id shard.ID) *replica {
	return &replica{db: d, id: id, meta: emptyMeta(), changed: make(chan struct{}), followers: map[copyID]*follower{}}
}

func emptyMeta() *kvpb.Meta { return &kvpb.Meta{Start: &kvpb.Position{}, Last: &kvpb.Position{}} }

func position(p *kvpb.Position) shard.Position {
	return shard.Position{Epoch: shard.Epoch(p.GetEpoch()), Offset: p.GetOffset()}
}

// acceptEpoch makes the copy refuse all epochs below e. The caller must call persist before it unlocks the copy.
func (r *replica) acceptEpoch(e shard.Epoch) error {
	if uint64(e) < r.meta.Epoch {
		return fmt.Errorf("shard %d: epoch %d is below the accepted epoch %d", r.id, e, r.meta.Epoch)
	}
	if uint64(e) > r.meta.Epoch {
		r.stop()
		r.extendHold()
		maps.DeleteFunc(r.followers, func(_ copyID, f *follower) bool { return f.fetch.Epoch < uint64(e) })
	}
	r.meta.Epoch, r.failure = uint64(e), ""
	return r.db.ctx.Err()
}

// open creates the copy if necessary, and lets requests find it. The caller must persist a new copy.
func (r *replica) open(c shard.Copy) {
	r.meta.Exists, r.meta.Volatile = true, c.Mode.Async && r.db.allowsVolatile
	if c.Keys.Partition == shard.Modulo {
		return
	}
	if !r.partitioned() {
		r.meta.Extents, r.chunks = []*kvpb.Extent{newExtent(c.Keys.Span)}, []chunk{{start: c.Keys.Span.Start}}
		b := r.db.pebble.NewBatch()
		storeChunk(b, r.meta.Extents[0], r.chunks[0])
		r.write(b)
	}
	r.db.index.replace(shard.Part{ID: r.id, Span: r.span()})
}

// retire stops the copy, and deletes everything except its items.
func (r *replica) retire(b *pebble.Batch) {
	r.stop()
	clear(r.followers)
	eraseExtents(b, r.incoming())
	r.erase(b, kindLog, kindMeta, kindPrepared)
	r.meta, r.chunks, r.leaderEnd, r.assignment = emptyMeta(), nil, nil, shard.Copy{}
	r.keptAt, r.rollback = shard.Position{}, nil
}

// stop ends leading and following.
func (r *replica) stop() {
	if r.stopSnapshot != nil {
		r.stopSnapshot()
	}
	if r.leader != nil {
		for _, done := range r.leader.writes {
			close(done)
		}
	}
	r.leader, r.fetchQueue, r.stopSnapshot, r.route = nil, nil, nil, nil
	r.wake()
}

func (r *replica) wake() {
	close(r.changed)
	r.changed = make(chan struct{})
}

// wait unlocks the copy until the next wake, or until ctx ends.
func (r *replica) wait(ctx context.Context) {
	changed := r.changed
	r.mu.Unlock()
	defer r.mu.Lock()
	select {
	case <-changed:
	case <-ctx.Done():
	}
}

func (r *replica) notifyCairn() {
	if r.assignment.Notify != nil {
		r.assignment.Notify()
	}
}

// write commits a batch together with the metadata. Both are durable after the next sync.
func (r *replica) write(b *pebble.Batch) {
	must(b.Set(key(kindMeta, r.id), encode(r.meta), nil))
	must(b.Commit(pebble.NoSync))
	must(b.Close())
	r.unsynced = true
	r.publish()
}

// persist makes the metadata and the log durable.
func (r *replica) persist() {
	must(r.db.pebble.Set(key(kindMeta, r.id), encode(r.meta), pebble.Sync))
	r.unsynced = false
	r.publish()
}

// erase deletes all keys of the given kinds.
func (r *replica) erase(b *pebble.Batch, kinds ...uint32) {
	for _, kind := range kinds {
		must(b.DeleteRange(key(kind, r.id), key(kind, r.id+1), nil))
	}
}

func (r *replica) logKey(offset uint64) []byte {
	return binary.BigEndian.AppendUint64(key(kindLog, r.id), offset)
}

func (r *replica) append(records ...*kvpb.Record) {
	b := r.db.pebble.NewBatch()
	for _, rec := range records {
		r.meta.Last = &kvpb.Position{Epoch: rec.Epoch, Offset: r.meta.Last.Offset + 1}
		must(b.Set(r.logKey(r.meta.Last.Offset), encode(rec), nil))
	}
	r.markActive()
	r.write(b)
}

func (r *replica) record(offset uint64) *kvpb.Record {
	rec := &kvpb.Record{}
	if !r.db.get(r.db.pebble, r.logKey(offset), rec) {
		must(fmt.Errorf("shard %d: record %d is missing", r.id, offset))
	}
	return rec
}

// positionAt returns the position of an offset between the start and the end of the log.
func (r *replica) positionAt(offset uint64) *kvpb.Position {
	switch offset {
	case r.meta.Last.Offset:
		return r.meta.Last
	case r.meta.Start.Offset:
		return r.meta.Start
	}
	return &kvpb.Position{Epoch: r.record(offset).Epoch, Offset: offset}
}

// trimLog deletes old records from the log. It keeps more of them while a follower is catching up.
func (r *replica) trimLog(b *pebble.Batch) {
	keep := logKeep
	for _, f := range r.followers {
		if !f.caughtUp || f.synced+logKeep < r.meta.Last.Offset {
			keep = logMax
		}
	}
	if end := min(r.meta.Committed, r.meta.Applied); end > r.meta.Start.Offset+keep+logKeep {
		r.meta.Start = r.positionAt(end - keep)
		must(b.DeleteRange(r.logKey(0), r.logKey(end-keep+1), nil))
	}
}
