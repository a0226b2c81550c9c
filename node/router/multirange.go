package router

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/raftgroup"
)

// Reads of several ranges. meta/txn contains the protocol, and explains why the result is a consistent snapshot.
// This file executes its requests, each on its own goroutine.

// readSeveral reads keys of several ranges.
func (r *Router) readSeveral(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	return r.runMultiRange(ctx, ks, txn.NewRead(ks, req, r.newBarrier()))
}

// FixRevision returns a revision at which the ranges of a request's span form one immutable snapshot, which includes
// all writes completed before the request.
func (r *Router) FixRevision(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (int64, error) {
	resp, err := r.runMultiRange(ctx, ks, txn.NewRevisionRead(ks, req, r.newBarrier()))
	return resp.GetHeader().GetRevision(), err
}

// FixKeyspace is FixRevision for a whole keyspace with any number of ranges. It looks up all ranges first, so that
// it does not hold up writers meanwhile.
func (r *Router) FixKeyspace(ctx context.Context, ks base.KeyspaceID) (int64, error) {
	ranges, err := r.learnAll(ctx, ks)
	if err != nil {
		return 0, err
	}
	all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	if ranges <= txn.MaxRanges {
		return r.FixRevision(ctx, ks, all)
	}
	// The first write barriers could expire before the last are granted. The locks of a transaction last longer.
	revision, err := coordinate(ctx, r, ks, func(x txn.Executor) (int64, error) {
		return txn.FixRevision(x, all.Key, all.RangeEnd)
	})
	// Do not wrap err, so that the caller does not retry. A retry would hold up writers for just as long again.
	if err != nil && ctx.Err() != nil {
		return 0, fmt.Errorf("cannot lock the %d ranges of %s in time: %v", ranges, ks, err)
	}
	return revision, err
}

// learnAll caches the descriptors that the index has for a keyspace, and returns their number.
func (r *Router) learnAll(ctx context.Context, ks base.KeyspaceID) (ranges int, err error) {
	index, ok := route.IndexKeyspace(ks)
	if !ok {
		return 1, nil
	}
	for start, end := route.IndexSpan(ks, nil); ; {
		page, err := r.Range(ctx, index, &pb.RangeRequest{Key: start, RangeEnd: end, Limit: int64(indexPageSize)})
		if err != nil {
			return 0, err
		}
		for _, kv := range page.Kvs {
			d, err := desc.Decode(kv.Value)
			if err != nil {
				return 0, &base.Corruption{Where: fmt.Sprintf("index entry %q", kv.Key), Cause: err}
			}
			r.Learn(d)
			start = append(slices.Clip(kv.Key), 0)
		}
		ranges += len(page.Kvs)
		if !page.More {
			return ranges, nil
		}
	}
}

func (r *Router) newBarrier() raftgroup.BarrierID {
	return raftgroup.BarrierID{Began: r.cfg.UnixMicros(), Node: r.cfg.Node, Seq: r.nextID.Add(1)}
}

// runMultiRange runs a read of several ranges to completion.
func (r *Router) runMultiRange(
	ctx context.Context, ks base.KeyspaceID, read *txn.Read,
) (*pb.RangeResponse, error) {
	find := func(key []byte) *metapb.RangeDescriptor { return r.routes.find(ks, key) }
	type answered struct {
		ask    txn.ReadRequest
		answer txn.ReadResponse
	}
	requestCtx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	answers := make(chan answered)
	account := memory.AccountOf(ctx)
	var usedBefore int64
	if ks < base.KeyspaceDefault {
		account = nil // these reads are free
	} else if account != nil {
		usedBefore = account.Used()
	}
	for {
		for _, a := range read.Next(find) {
			if a.Kind == txn.Release {
				r.unblockWrites(&a)
				continue
			}
			assert.Debug(a.Kind != txn.BumpBlocked || a.Grant != nil,
				"a read raises a range without holding its barrier")
			wg.Go(func() {
				x := r.execute(requestCtx, ks, &a)
				select {
				case answers <- answered{a, x}:
				case <-requestCtx.Done():
				}
			})
		}
		if resp, err, done := read.Result(); done {
			return resp, err
		}
		select {
		case x := <-answers:
			read.OnResponse(x.ask, x.answer)
			if account != nil && x.ask.Kind == txn.ReadPart { // no other request runs beside a part
				account.Rewind(min(account.Used(), usedBefore+int64(read.KeptBytes())))
			}
			continue
		case <-ctx.Done():
		case <-r.ctx.Done():
		}
		for _, a := range read.Abandon() {
			r.unblockWrites(&a)
		}
		if ctx.Err() == nil {
			return nil, base.ErrStopped
		}
		return nil, ctx.Err()
	}
}

// execute executes one request of a read of several ranges.
func (r *Router) execute(ctx context.Context, ks base.KeyspaceID, a *txn.ReadRequest) (x txn.ReadResponse) {
	switch a.Kind {
	case txn.Block:
		x.Grant, x.Err = r.blockWrites(ctx, ks, a)
	case txn.BumpBlocked:
		x.Err = r.bumpBlocked(ctx, a)
	case txn.BumpRevision:
		x.Err = r.BumpRevision(ctx, ks, a.Key, a.Revision)
	case txn.ReadPart:
		x.Response = &pb.RangeResponse{}
		x.Err = r.read(ctx, ks, a.Key, a.Request, x.Response)
	case txn.Lock:
		x.Revision, x.Err = coordinate(ctx, r, ks, func(x txn.Executor) (int64, error) {
			return txn.FixRevision(x, a.Request.Key, a.Request.RangeEnd)
		})
	case txn.Pause:
		timer := time.NewTimer(a.For)
		defer timer.Stop()
		select {
		case <-timer.C:
		case <-ctx.Done():
		}
	}
	return x
}
