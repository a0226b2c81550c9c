package shardkv

import (
	"context"
	"hash/crc32"
	"log/slog"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// Snapshot implements kvpb.ShardKVServer. A snapshot for a voter is not throttled, because writes may be waiting for
// that voter's acknowledgement.
func (d *DB) Snapshot(req *kvpb.SnapshotRequest, rpc kvpb.ShardKV_SnapshotServer) error {
	r := d.lockCopy(shard.ID(req.Fetch.GetShard()), false /* create */)
	if !r.isLeaderFor(req.Fetch) {
		r.mu.Unlock()
		return errNotLeader
	}
	snap, extents := d.pebble.NewSnapshot(), r.extents()
	defer snap.Close()
	meta := &kvpb.Meta{Last: r.positionAt(r.meta.Applied), Committed: r.meta.Committed, Bytes: r.meta.Bytes}
	isVoter := slices.ContainsFunc(r.assignment.Members, func(m shard.Member) bool {
		return m.Voter && m.Replica == req.Fetch.Replica
	})
	r.mu.Unlock()
	send := func(part *kvpb.SnapshotResponse) error {
		if !isVoter {
			d.awaitRateLimit(rpc.Context(), proto.Size(part))
		}
		return rpc.Send(part)
	}
	part, size := &kvpb.SnapshotResponse{}, 0
	for v := range d.encodedItems(snap, extents) {
		part.Items, part.Checksum = append(part.Items, slices.Clone(v)), crc32.Update(part.Checksum, crc32.IEEETable, v)
		size += len(v)
		if size > batchBytes {
			if err := send(part); err != nil {
				return err
			}
			part, size = &kvpb.SnapshotResponse{Checksum: part.Checksum}, 0
		}
	}
	part.Meta = meta
	return send(part)
}

// startSnapshot receives a snapshot in the background, and then fetches again.
func (r *replica) startSnapshot(conn *grpc.ClientConn) {
	ctx, cancel := context.WithCancel(r.db.ctx)
	r.stopSnapshot, r.snapshotBytes = cancel, 0
	b, req := r.db.pebble.NewBatch(), &kvpb.SnapshotRequest{Fetch: r.nextFetch()}
	eraseExtents(b, r.incoming()) // an earlier snapshot may have failed halfway
	if r.partitioned() {
		r.meta.Incoming = newExtent(r.span())
		storeChunk(b, r.meta.Incoming, chunk{start: r.span().Start})
	}
	r.write(b)
	pause := r.snapshotPause // back off, because each attempt makes the leader read the whole shard
	r.snapshotPause = min(max(2*pause, retryPause), maxSnapshotPause)
	r.db.wg.Go(func() {
		defer cancel()
		sleep(ctx, pause)
		rpc, err := kvpb.NewShardKVClient(conn).Snapshot(ctx, req)
		for part := (&kvpb.SnapshotResponse{}); err == nil && part.Meta == nil; {
			sum := part.Checksum
			if part, err = rpc.Recv(); err == nil {
				err = r.install(ctx, part, sum)
			}
			if err == nil && sum == 0 { // this was the first part
				slog.Info("copy started", "shard", r.id)
			}
		}
		slog.Info("copy ended", "shard", r.id, "error", err)
		r.mu.Lock()
		defer r.mu.Unlock()
		if err == nil {
			r.snapshotPause = 0
		}
		if ctx.Err() == nil {
			r.stopSnapshot = nil
			r.fetchQueue.add(r.id)
		}
		r.notifyCairn()
	})
}

// install locks the copy, and writes a part of a snapshot to the incoming extent. The last part switches the
// extents, so that the snapshot replaces the items atomically. sum is the checksum of the earlier parts.
func (r *replica) install(ctx context.Context, part *kvpb.SnapshotResponse, sum uint32) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if ctx.Err() != nil { // the copy was fenced or dropped
		return ctx.Err()
	}
	for _, v := range part.Items {
		sum = crc32.Update(sum, crc32.IEEETable, v)
	}
	if sum != part.Checksum {
		r.fail(errChecksum)
		return errChecksum
	}
	if err := r.db.checkRoom(proto.Size(part)); err != nil {
		r.fail(err)
		return err
	}
	b := r.db.pebble.NewBatch()
	r.load(b, part)
	r.write(b)
	if part.Meta != nil {
		r.loadChunks()
		r.markActive()
	}
	return nil
}

// load adds a part of a snapshot to a batch.
func (r *replica) load(b *pebble.Batch, part *kvpb.SnapshotResponse) {
	m, e, size := r.meta, r.incoming(), int64(0)
	for _, v := range part.Items {
		item := decodeItem(v)
		must(b.Set(slices.Concat(e.Prefix, item.Key), v, nil))
		size += itemSize(item)
	}
	if r.snapshotBytes == 0 {
		r.notifyCairn()
	}
	r.snapshotBytes += size
	if r.partitioned() && size > 0 {
		storeChunk(b, e, chunk{string(decodeItem(part.Items[0]).Key), size})
	}
	if end := part.Meta; end != nil {
		eraseExtents(b, r.extents()...)
		r.erase(b, kindLog)
		if r.partitioned() {
			m.Extents, m.Incoming = []*kvpb.Extent{e}, nil
		}
		m.Slot, m.Start, m.Last = 1-m.Slot, end.Last, end.Last
		m.Applied, m.Committed, m.Bytes = end.Last.Offset, end.Committed, end.Bytes
	}
}
