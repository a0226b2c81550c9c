package shardkv

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// This file finds the copy for a client's request. In a partitioned group it goes by the request's routing key, and not
// by the shard that the client expects. So a request that arrives during a cut waits, and the new shard serves it.

var errNoRoutingKey = status.Error(codes.InvalidArgument,
	"the shard group is partitioned, but the request has no routing key")

// lockServing locks the copy for a request, and reports whether the copy may serve it. It waits for that, so that
// clients need not poll during a change of leader or a cut.
func (d *DB) lockServing(ctx context.Context, req *kvpb.DoRequest) (_ *replica, serves bool) {
	start := time.Now()
	if req.RoutingKey == nil {
		r := d.lockCopy(shard.ID(req.Shard), false /* create */)
		return r, r.awaitServing(ctx, req.Epoch, start)
	}
	for {
		r := d.lockCopyAt(string(req.RoutingKey))
		if !r.meta.Exists {
			return r, false
		}
		if serves := r.awaitServing(ctx, req.Epoch, start); r.meta.Exists {
			return r, serves
		}
		r.mu.Unlock() // the copy was cut or dropped during the wait
	}
}

// awaitServing reports whether the copy may serve requests, and waits for that until maxLeaderWait after start. epoch
// is the latest epoch that the client knows. The wait ends early if the copy can redirect the client to a newer leader.
//
// A leader that pauses for a hand-over or a cut waits longer, until holdUntil. No other copy serves meanwhile, so a
// refused client could only poll.
func (r *replica) awaitServing(ctx context.Context, epoch uint64, start time.Time) bool {
	for poll := leasePoll; ; {
		route, remaining := r.redirect(), maxLeaderWait-time.Since(start)
		if route == nil {
			remaining = max(remaining, time.Until(r.holdUntil))
		}
		pause := remaining
		if r.leader != nil && r.leader.serving {
			if r.assignment.Leads() {
				return true
			}
			pause, poll = poll, min(poll*3/2, maxLeaderWait/2) // nothing signals the start of the lease
		}
		yielded := r.leader != nil && route != nil && route.Epoch == epoch
		if remaining <= 0 || ctx.Err() != nil || r.meta.Epoch == 0 || yielded || route.GetEpoch() > epoch {
			return false
		}
		limit, cancel := context.WithTimeout(ctx, pause)
		r.wait(limit)
		cancel()
	}
}

// extendHold lets a paused leader hold requests until the next step of its hand-over or cut is overdue.
func (r *replica) extendHold() {
	if now := time.Now(); now.Before(r.holdUntil) {
		r.holdUntil = now.Add(maxStepWait)
	}
}

// redirect returns the leader to which the copy sends clients, or nil. The leader of a partitioned shard also yields
// for a cut, and then leads the new shards itself. So it names no successor.
func (r *replica) redirect() *kvpb.Route {
	if r.leader != nil && r.partitioned() {
		return nil
	}
	return r.route
}

// response returns a response without a result, which names a leader of the copy's shard.
func (r *replica) response(leader *kvpb.Route) *kvpb.DoResponse {
	resp := &kvpb.DoResponse{Leader: leader}
	if r.partitioned() {
		span := r.span()
		resp.Shard = &kvpb.Shard{Id: uint32(r.id), Start: []byte(span.Start), End: []byte(span.End)}
	}
	return resp
}

// checkKeys returns an error unless the shard owns all keys of a request. Only a page may extend beyond the shard.
func (r *replica) checkKeys(req *kvpb.DoRequest) error {
	if !r.partitioned() {
		return nil
	} else if req.RoutingKey == nil {
		return errNoRoutingKey
	}
	span, txn := r.span(), req.Txn
	foreignKey := func(k []byte) bool { return !span.Contains(k) }
	foreignItem := func(item *kvpb.Item) bool { return foreignKey(item.Key) }
	reads := req.Page || string(txn.ReadFrom) < string(txn.ReadTo)
	readsBeyond := !req.Page && span.End != "" && string(txn.ReadTo) > span.End
	if slices.ContainsFunc(txn.Conditions, foreignItem) || slices.ContainsFunc(txn.Puts, foreignItem) ||
		slices.ContainsFunc(txn.Deletes, foreignKey) || reads && (foreignKey(txn.ReadFrom) || readsBeyond) {
		return status.Errorf(codes.InvalidArgument, "the transaction has keys outside shard %d, which owns [%q, %q)",
			r.id, span.Start, span.End)
	}
	return nil
}

// readPage returns the first items that a transaction reads, and the key at which a scan continues.
func (r *replica) readPage(txn *kvpb.Txn) (items []*kvpb.Item, next []byte) {
	size := 0
	for item := range r.items(r.db.pebble, shard.Span{Start: string(txn.ReadFrom), End: string(txn.ReadTo)}) {
		if size >= batchBytes {
			return items, item.Key
		}
		items, size = append(items, item), size+proto.Size(item)
	}
	return items, []byte(r.span().End)
}
