package shardkv

import (
	"bytes"
	"context"
	"errors"
	"hash/crc32"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// Do implements kvpb.ShardKVServer.
func (d *DB) Do(ctx context.Context, req *kvpb.DoRequest) (*kvpb.DoResponse, error) {
	began := d.requests.begin()
	resp, err := d.do(ctx, req)
	d.requests.end(began, resp.GetResult() != nil, err)
	return resp, err
}

// do runs a transaction of a client or of a drill.
func (d *DB) do(ctx context.Context, req *kvpb.DoRequest) (_ *kvpb.DoResponse, err error) {
	if req.Txn == nil || proto.Size(req.Txn) > maxTxnBytes {
		return nil, status.Errorf(codes.InvalidArgument, "want a transaction of at most %d bytes", maxTxnBytes)
	}
	if d.disk.failure() != nil { // the copy may be locked until the disk works again
		return &kvpb.DoResponse{}, nil
	}
	if req.Stale {
		return d.readStale(req)
	}
	var delay time.Duration
	if isWrite(req.Txn) && d.commitDelay.Load() > 0 {
		every := time.Duration(d.commitDelay.Load())
		delay = time.Until(time.Now().Truncate(every).Add(every))
		sleep(ctx, delay)
	}
	r, serves := d.lockServing(ctx, req)
	defer r.mu.Unlock()
	if !serves {
		return r.response(r.redirect()), nil
	}
	if err := r.checkKeys(req); err != nil {
		return nil, err
	}
	r.recordRequest(req.RoutingKey)
	resp := r.response(&kvpb.Route{Epoch: r.meta.Epoch, Endpoint: r.assignment.Leader.Endpoint})
	if isWrite(req.Txn) {
		resp.Result, err = r.propose(ctx, encode(req.Txn))
		return resp, err
	}
	result := &kvpb.Result{Succeeded: r.conditionsHold(d.pebble, req.Txn), Offset: r.meta.Applied, Epoch: r.meta.Epoch}
	if req.Page {
		result.Items, result.Next = r.readPage(req.Txn)
	} else {
		result.Items = r.read(req.Txn)
	}
	if r.assignment.HasLease() { // otherwise the lease ended during the read, and another copy may have served a write
		resp.Result = result
	}
	return resp, nil
}

// readStale reads from the local copy, whether or not it leads.
func (d *DB) readStale(req *kvpb.DoRequest) (*kvpb.DoResponse, error) {
	if isWrite(req.Txn) || req.Page || req.RoutingKey != nil {
		return nil, status.Error(codes.InvalidArgument, "a stale request cannot have writes, pages or a routing key")
	}
	r := d.lockCopy(shard.ID(req.Shard), false /* create */)
	defer r.mu.Unlock()
	if !r.meta.Exists {
		return &kvpb.DoResponse{}, nil
	}
	result := &kvpb.Result{Succeeded: r.conditionsHold(d.pebble, req.Txn), Offset: r.meta.Applied}
	result.Items = r.read(req.Txn)
	return &kvpb.DoResponse{Result: result}, nil
}

func isWrite(t *kvpb.Txn) bool { return len(t.GetPuts())+len(t.GetDeletes()) > 0 }

// propose appends a transaction to the log, and waits for its result. After an error the outcome is unknown.
func (r *replica) propose(ctx context.Context, txn []byte) (result *kvpb.Result, _ error) {
	r.append(&kvpb.Record{Epoch: r.meta.Epoch, Txn: txn, Checksum: crc32.ChecksumIEEE(txn)})
	l, offset, done := r.leader, r.meta.Last.Offset, make(chan *kvpb.Result, 1)
	l.writes[offset] = done
	r.wakeStreams()
	if !r.meta.Volatile {
		r.mu.Unlock()
		r.db.sync()
		r.mu.Lock()
	}
	l.synced = max(l.synced, offset)
	if r.leader == l {
		r.advanceCommit()
	}
	r.mu.Unlock()
	select {
	case result = <-done:
	case <-ctx.Done():
	}
	r.mu.Lock()
	if result == nil {
		return nil, errors.New("the copy stopped leading, or the request timed out")
	}
	return result, nil
}

// apply executes the transactions in the log up to an offset, and passes their results to the waiting requests.
func (r *replica) apply(offset uint64) {
	for r.meta.Applied < offset {
		r.meta.Applied++
		b, txn := r.db.pebble.NewIndexedBatch(), &kvpb.Txn{}
		must(proto.Unmarshal(r.record(r.meta.Applied).Txn, txn))
		result := r.execute(b, txn)
		r.trimLog(b)
		r.write(b) // no sync is needed: after a crash, the record is applied again
		if l := r.leader; l != nil && l.writes[result.Offset] != nil {
			result.Items, result.Epoch = r.read(txn), r.meta.Epoch
			l.writes[result.Offset] <- result
			delete(l.writes, result.Offset)
		}
	}
}

func (r *replica) execute(b *pebble.Batch, txn *kvpb.Txn) *kvpb.Result {
	result := &kvpb.Result{Succeeded: r.conditionsHold(b, txn), Offset: r.meta.Applied}
	if !result.Succeeded {
		return result
	}
	for _, put := range txn.Puts {
		item, growth := &kvpb.Item{Key: put.Key, Created: result.Offset}, itemSize(put)
		if r.db.get(b, r.itemKey(put.Key), item) {
			growth -= itemSize(item)
		}
		item.Value, item.Modified, item.Version = put.Value, result.Offset, item.Version+1
		must(b.Set(r.itemKey(put.Key), encode(item), nil))
		r.resize(b, put.Key, growth)
	}
	for _, k := range txn.Deletes {
		if item := (&kvpb.Item{}); r.db.get(b, r.itemKey(k), item) {
			result.Deleted++
			must(b.Delete(r.itemKey(k), nil))
			r.resize(b, k, -itemSize(item))
		}
	}
	return result
}

// conditionsHold reports whether all conditions of a transaction hold.
func (r *replica) conditionsHold(from pebble.Reader, txn *kvpb.Txn) bool {
	return !slices.ContainsFunc(txn.Conditions, func(want *kvpb.Item) bool {
		item := &kvpb.Item{}
		r.db.get(from, r.itemKey(want.Key), item)
		if len(want.Value) > 0 {
			return !bytes.Equal(item.Value, want.Value)
		}
		return item.Modified != want.Modified
	})
}

func (r *replica) read(txn *kvpb.Txn) (items []*kvpb.Item) {
	if bytes.Compare(txn.ReadFrom, txn.ReadTo) < 0 {
		items = slices.Collect(r.items(r.db.pebble, shard.Span{Start: string(txn.ReadFrom), End: string(txn.ReadTo)}))
	}
	return items
}
