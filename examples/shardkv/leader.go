package shardkv

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// leader is the state of a copy that leads.
type leader struct {
	serving bool                         // the leader accepts client requests
	first   uint64                       // offset of the first record of its epoch
	synced  uint64                       // offset up to which its own log is durable
	writes  map[uint64]chan *kvpb.Result // pending writes by offset; a channel is closed if the outcome is unknown

	requests []request // the latest requests, oldest first; see splitLoad

	calls         int                // number of Cairn's calls that wait for followers
	awaited       map[uint64]awaited // by replica; see trackStalls
	stallCheckDue bool
}

// copyID identifies a copy of a shard. It includes the group's ID, because a group can be dropped and created again
// under the same name. A node that missed the drop still runs old copies, whose epochs and replica IDs may equal the
// new ones.
type copyID struct{ group, replica uint64 }

// follower is what a leader knows of another copy. The leader forgets it when the stream breaks, because the copy may
// come back with an empty disk.
type follower struct {
	stream   *stream
	fetch    *kvpb.Fetch // the follower's latest fetch
	sentAt   time.Time   // when the leader answered that fetch; zero until then
	goal     uint64      // offset that the follower must reach with that answer to count as caught up
	synced   uint64      // offset up to which the follower has the log on disk
	caughtUp bool
}

// stream is a call of Replicate. Its queue has the shards whose fetch can be answered.
type stream struct {
	*queue
	cancel context.CancelFunc
}

// Replicate implements kvpb.ShardKVServer.
func (d *DB) Replicate(rpc kvpb.ShardKV_ReplicateServer) error {
	ctx, cancel := context.WithCancel(d.ctx)
	defer cancel()
	s := &stream{newQueue(), cancel}
	d.wg.Go(func() { d.receiveFetches(rpc, s) })
	for ids := s.take(ctx); ids != nil; ids = s.take(ctx) {
		resp, size := &kvpb.ReplicateResponse{}, 0
		for r := range d.eachLocked(ids...) {
			for _, f := range r.followers {
				if size > batchBytes {
					s.add(r.id)
				} else if f.stream == s && r.canAnswer(f) {
					b := r.answer(f)
					resp.Batches, size = append(resp.Batches, b), size+proto.Size(b)
				}
			}
		}
		if err := rpc.Send(resp); err != nil {
			return err
		}
	}
	return nil
}

func (d *DB) receiveFetches(rpc kvpb.ShardKV_ReplicateServer, s *stream) {
	for req, err := rpc.Recv(); err == nil; req, err = rpc.Recv() {
		for _, fetch := range req.Fetches {
			r := d.lockCopy(shard.ID(fetch.Shard), false /* create */)
			r.onFetch(s, fetch)
			r.mu.Unlock()
		}
	}
	s.cancel()
	for r := range d.eachLocked() {
		for id, f := range r.followers {
			if f.stream == s {
				delete(r.followers, id)
				r.notifyCairn()
			}
		}
	}
}

func (r *replica) onFetch(s *stream, fetch *kvpb.Fetch) {
	id := copyID{fetch.GroupId, fetch.Replica}
	old := r.followers[id]
	if fetch.Epoch < r.meta.Epoch || fetch.Last == nil {
		return
	}
	if old != nil && old.stream != s {
		// A follower uses one stream at a time. If this cancels its current stream, the follower reconnects.
		old.stream.cancel()
	}
	f := &follower{stream: s, fetch: fetch}
	r.followers[id] = f
	if r.isLeaderFor(fetch) && r.logContains(fetch.Last) {
		f.synced = fetch.Last.Offset
		keepsPace := old != nil && !old.sentAt.IsZero() && f.synced >= old.goal && !r.isOverdue(old)
		f.caughtUp = !fetch.Lost && (f.synced == r.meta.Last.Offset || keepsPace)
		r.advanceCommit()
	}
	if f.caughtUp != r.isCaughtUp(old) {
		r.notifyCairn()
	}
	r.wakeStreams()
}

func (r *replica) leadsAt(epoch uint64) bool { return r.leader != nil && r.meta.Epoch == epoch }

// isLeaderFor reports whether this copy is the leader that a fetch is meant for.
func (r *replica) isLeaderFor(f *kvpb.Fetch) bool {
	return r.leadsAt(f.GetEpoch()) && f.GetGroupId() == r.assignment.GroupID
}

// follower returns what is known of a member, or nil.
func (r *replica) follower(m shard.Member) *follower {
	return r.followers[copyID{r.assignment.GroupID, m.Replica}]
}

// logContains reports whether the log contains a position. Two logs with a common position are equal up to it.
func (r *replica) logContains(p *kvpb.Position) bool {
	return r.meta.Start.Offset <= p.Offset && p.Offset <= r.meta.Last.Offset && r.positionAt(p.Offset).Epoch == p.Epoch
}

// canAnswer reports whether the follower has an unanswered fetch, and the leader has something to send.
func (r *replica) canAnswer(f *follower) bool {
	return r.isLeaderFor(f.fetch) && f.sentAt.IsZero() && (f.synced < r.meta.Last.Offset || f.fetch.Lost)
}

// wakeStreams wakes the stream of each follower whose fetch can now be answered.
func (r *replica) wakeStreams() {
	for _, f := range r.followers {
		if r.canAnswer(f) {
			f.stream.add(r.id)
		}
	}
}

// answer returns the response to a follower's fetch: more records, or an order to truncate its log or to get a
// snapshot.
func (r *replica) answer(f *follower) *kvpb.Batch {
	if f.fetch.Lost {
		// The follower will report the end of this log as its position (Meta.Floor) before it has the data. So the
		// leader's log must survive a crash up to there.
		r.persist()
	}
	f.sentAt, f.goal = time.Now(), r.meta.Last.Offset
	b, followerEnd := &kvpb.Batch{Fetch: f.fetch, End: r.meta.Last, Committed: r.meta.Committed}, f.fetch.Last
	switch {
	case followerEnd.Offset < r.meta.Start.Offset, followerEnd.Offset == 0 && r.meta.Bytes > 0:
		b.Snapshot = true
	case r.logContains(followerEnd):
		for at, size := followerEnd.Offset+1, 0; at <= r.meta.Last.Offset && size < logBatchBytes; at++ {
			rec := r.record(at)
			b.Records, size = append(b.Records, rec), size+proto.Size(rec)
		}
		// Writes that are still in flight need not fit into the batch. Otherwise a busy shard would have no follower
		// that has caught up, and could neither split nor move.
		f.goal = max(followerEnd.Offset+uint64(len(b.Records)), r.meta.Applied, r.leader.first)
	default:
		// The logs diverge. The follower must drop its last record, and every record at an offset where the leader's
		// record has a later epoch than the follower's last one.
		keep := min(followerEnd.Offset-1, r.meta.Last.Offset)
		for keep > r.meta.Start.Offset && r.positionAt(keep).Epoch > followerEnd.Epoch {
			keep--
		}
		b.Truncate = &keep
	}
	return b
}

// syncedOffset returns the offset up to which a member has the leader's log on disk.
func (r *replica) syncedOffset(m shard.Member) uint64 {
	if m.Replica == r.assignment.Replica {
		return r.leader.synced
	}
	if f := r.follower(m); f != nil {
		return f.synced
	}
	return 0
}

// quorumOffset returns the offset up to which enough voters have the leader's log on disk.
func (r *replica) quorumOffset() uint64 { return r.assignment.Committed(r.syncedOffset) }

// advanceCommit applies and acknowledges the writes that enough members have.
func (r *replica) advanceCommit() {
	// A record of an earlier epoch commits only together with one of this epoch: until then another leader could
	// replace it.
	if m := r.quorumOffset(); m >= r.leader.first {
		r.meta.Committed = max(r.meta.Committed, m)
	}
	r.apply(r.meta.Committed)
	if r.assignment.Mode.Async {
		// Apply all records of earlier epochs. Snapshots contain only applied records, and must not replace a
		// follower's log by a shorter one.
		r.apply(r.leader.first)
		if r.meta.Applied < r.leader.synced && r.assignment.HasLease() {
			r.apply(r.leader.synced)
		}
	}
	r.trackStalls()
	r.wake()
}
