package shardkv

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// queueFor returns the queue of the copies whose leader is at the endpoint. The first call starts a goroutine that
// fetches for all these copies, so that they share one stream and their disk syncs.
func (d *DB) queueFor(endpoint string) *queue {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.fetchQueues[endpoint] == nil {
		q := newQueue()
		d.fetchQueues[endpoint] = q
		d.wg.Go(func() {
			for q.take(d.ctx) != nil {
				_ = d.fetchFrom(endpoint, q) // the leader may be down: retry while any copy follows it
				d.enqueueFollowers(q)
				sleep(d.ctx, retryPause)
			}
		})
	}
	return d.fetchQueues[endpoint]
}

func (d *DB) enqueueFollowers(q *queue) {
	for r := range d.eachLocked() {
		if r.fetchQueue == q {
			q.add(r.id)
		}
	}
}

// fetchFrom sends fetches until the stream breaks.
func (d *DB) fetchFrom(endpoint string, q *queue) error {
	conn, err := dial(endpoint, grpc.WithDisableServiceConfig())
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithCancel(d.ctx)
	defer cancel()
	rpc, err := kvpb.NewShardKVClient(conn).Replicate(ctx)
	if err != nil {
		return err
	}
	d.wg.Go(func() {
		defer cancel()
		for resp, err := rpc.Recv(); err == nil; resp, err = rpc.Recv() {
			for _, b := range resp.Batches {
				d.onBatch(conn, b)
			}
		}
	})
	d.enqueueFollowers(q)
	for ids := q.take(ctx); ids != nil; ids = q.take(ctx) {
		req, unsynced := &kvpb.ReplicateRequest{}, false
		for r := range d.eachLocked(ids...) {
			if r.fetchQueue == q && r.stopSnapshot == nil {
				req.Fetches, unsynced = append(req.Fetches, r.nextFetch()), unsynced || r.unsynced
			}
		}
		if unsynced {
			d.sync() // a fetch acknowledges all earlier records, so they must be durable
		}
		if err := rpc.Send(req); err != nil {
			return err
		}
	}
	return nil
}

func (r *replica) nextFetch() *kvpb.Fetch {
	return &kvpb.Fetch{
		GroupId: r.assignment.GroupID,
		Shard:   uint32(r.id),
		Epoch:   r.meta.Epoch,
		Replica: r.assignment.Replica,
		Last:    r.meta.Last,
		Lost:    r.meta.Lost || r.rollback != nil, // the leader then answers even if it has nothing to send
	}
}

func (d *DB) onBatch(conn *grpc.ClientConn, b *kvpb.Batch) {
	r := d.lockCopy(shard.ID(b.Fetch.GetShard()), false /* create */)
	defer r.mu.Unlock()
	if r.fetchQueue == nil || r.stopSnapshot != nil || !proto.Equal(b.Fetch, r.nextFetch()) {
		return // the copy was fenced or dropped, or has moved on since this fetch
	}
	// A copy that replaces a lost one is complete when its log reaches Floor, which is where the leader's log ended
	// when the copy first heard from it.
	r.leaderEnd = b.End
	if r.meta.Lost && r.meta.Floor == nil {
		r.meta.Floor = b.End
	}
	r.fetchQueue.add(r.id)
	switch {
	case r.predatesRecovery() && (b.Snapshot || b.Truncate != nil),
		r.meta.Volatile && b.Truncate != nil && *b.Truncate < r.meta.Committed:
		r.keepSuperseded() // the leader may lack even committed records
		r.startSnapshot(conn)
	case b.Truncate != nil && *b.Truncate < r.meta.Committed:
		r.fail(fmt.Errorf("the leader lacks the committed record %d", r.meta.Committed))
	case b.Snapshot, b.Truncate != nil && *b.Truncate < r.meta.Applied:
		if b.Truncate != nil || r.meta.Applied > r.meta.Committed {
			r.keepTail(r.meta.Committed)
		}
		r.startSnapshot(conn)
	case b.Truncate != nil:
		r.keepTail(*b.Truncate)
		r.meta.Last = r.positionAt(*b.Truncate) // new records overwrite the rest
		r.persist()
	default:
		r.appendFetched(b)
	}
}

// predatesRecovery reports whether the shard was recovered from another copy since this copy's last record.
func (r *replica) predatesRecovery() bool {
	return shard.Epoch(r.meta.Last.Epoch).Recoveries() < shard.Epoch(r.meta.Epoch).Recoveries()
}

func (r *replica) appendFetched(b *kvpb.Batch) {
	for _, rec := range b.Records {
		if rec.Checksum != crc32.ChecksumIEEE(rec.Txn) {
			r.fail(errChecksum)
			return
		}
	}
	if r.isFilling && len(b.Records) > 0 {
		if err := r.db.checkRoom(2 * proto.Size(b)); err != nil { // as records, and as items
			r.fail(err)
			return
		}
	}
	r.append(b.Records...)
	r.isFilling = r.isFilling && !hasReached(r.meta.Last, b.End)
	r.endRollbackIfCaughtUp(b.End)
	if r.meta.Lost && hasReached(r.meta.Last, r.meta.Floor) {
		r.meta.Lost, r.meta.Floor = false, nil
		r.persist()
	}
	r.meta.Committed = max(r.meta.Committed, min(b.Committed, r.meta.Last.Offset))
	r.apply(r.meta.Committed)
}

var errChecksum = errors.New("checksum mismatch in data from the leader")

// fail stops following, and reports the reason to Cairn.
func (r *replica) fail(err error) {
	r.stop()
	r.failure = err.Error()
	r.notifyCairn()
}
