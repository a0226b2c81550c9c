package router

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/node/store"
)

// This file serves the three kinds of requests that a node's watches make (docs/design/watch.md):
//
//   - Changes reads the changes in a span. Any replica can serve them, up to its applied revision.
//   - CloseRevisions advances the revision of idle ranges, so that they do not hold back the events of other ranges.
//   - Now returns the current revision of a span.

// Changes returns a page of the changes in that part of the request's span which lies in one range. It reads from the
// local replica, or else from another one. Unless the request permits pages that end within a revision, it joins the
// pieces of a large revision, up to watchRevisionBytes.
func (r *Router) Changes(ctx context.Context, req *kvpb.ChangesRequest) (*kvpb.ChangesResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Duration(req.WaitMicros)*time.Microsecond+base.RequestTimeout)
	defer cancel()
	pageReq := proto.CloneOf(req)
	pageReq.Cut = true
	var whole *kvpb.ChangesResponse
	for size := 0; ; {
		page, err := r.changesPage(ctx, pageReq)
		if err != nil {
			return nil, err
		}
		if page.Compacted > pageReq.From {
			return page, nil // compacted between two pieces of a revision
		}
		for _, ev := range page.Events {
			size += len(ev) + watchhub.WatchEventBytes
		}
		if whole != nil {
			if !bytes.Equal(page.End, whole.End) {
				return nil, &base.Throttled{What: "changes of a range during a split", RetryAfter: base.ThrottleRetry}
			}
			page.Events = append(whole.Events, page.Events...)
		}
		if page.NextSub == 0 && page.NextKey == nil || req.Cut || size > watchRevisionBytes {
			return page, nil
		}
		whole, pageReq = page, proto.CloneOf(pageReq)
		pageReq.From, pageReq.FromSub, pageReq.FromKey, pageReq.WaitMicros = page.Next, page.NextSub, page.NextKey, 0
	}
}

// changesPage returns one page, which fits into one response.
func (r *Router) changesPage(
	ctx context.Context, req *kvpb.ChangesRequest,
) (out *kvpb.ChangesResponse, err error) {
	err = r.withRetries(ctx, base.KeyspaceID(req.KeyspaceId), req.Start, func(to target) (err error) {
		if r.readsLocally(to.id) {
			out, err = r.changesHere(ctx, to.id, req)
			return err
		}
		nodes := route.Order(to.desc, route.LocalReplica{Node: r.cfg.Node}) // any replica can serve it: round-robin
		node := nodes[(r.nextReplica.Load()+uint64(r.cfg.Node))%uint64(len(nodes))]
		out, err = r.changesThere(ctx, node, to.id, req)
		if err != nil || out.Revision < req.From {
			r.nextReplica.Add(1) // the replica may have been removed without knowing it
		}
		return err
	})
	return out, err
}

// ChangesAt returns one page of changes from the replica of a range on the given node. It makes a single attempt.
func (r *Router) ChangesAt(
	ctx context.Context, node base.NodeID, id base.RangeID, req *kvpb.ChangesRequest,
) (*kvpb.ChangesResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Duration(req.WaitMicros)*time.Microsecond+base.RequestTimeout)
	defer cancel()
	switch {
	case node != r.cfg.Node:
		return r.changesThere(ctx, node, id, req)
	case !r.readsLocally(id):
		return nil, r.Absent(id)
	}
	return r.changesHere(ctx, id, req)
}

func (r *Router) changesThere(
	ctx context.Context, node base.NodeID, id base.RangeID, req *kvpb.ChangesRequest,
) (*kvpb.ChangesResponse, error) {
	body, err := proto.Marshal(req)
	if err != nil {
		return nil, err
	}
	out := &kvpb.ChangesResponse{}
	return out, r.stream(node).call(ctx, id, kvpb.RequestKind_REQUEST_KIND_CHANGES, body, out)
}

func (r *Router) changesHere(
	ctx context.Context, id base.RangeID, req *kvpb.ChangesRequest,
) (*kvpb.ChangesResponse, error) {
	if req.WaitMicros > 0 {
		_, err := r.store.Wait(ctx, func(_ base.Instant, done store.Done) {
			r.store.AwaitChanges(id, req, r.pollUntil(req), done)
		})
		if ctx.Err() != nil { // even if the awaited change arrived at the same time
			return nil, ctx.Err()
		}
		if errors.Is(err, base.ErrStopped) {
			return nil, err
		}
	}
	select {
	case r.changeSlots <- struct{}{}:
		defer func() { <-r.changeSlots }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	return r.store.Changes(id, req)
}

func (r *Router) pollUntil(req *kvpb.ChangesRequest) base.Instant {
	return r.store.Now().Add(min(time.Duration(req.WaitMicros)*time.Microsecond, watchhub.WatchPollTime))
}

// serveChanges serves another node. It uses no goroutine while it waits for changes.
func (s *servedStream) serveChanges(
	id base.RangeID, until base.Instant, timeout time.Duration, raw []byte, done func(proto.Message, error),
) {
	req := &kvpb.ChangesRequest{}
	if err := proto.Unmarshal(raw, req); err != nil {
		done(nil, decodeError(err))
		return
	}
	wait := req.WaitMicros > 0
	deadline := min(until, s.router.pollUntil(req))
	read := func() {
		s.async(timeout, done, func(ctx context.Context) (proto.Message, error) {
			now := proto.CloneOf(req)
			now.WaitMicros = 0
			return s.router.changesHere(ctx, id, now)
		})
	}
	if !wait {
		read()
		return
	}
	s.router.store.AwaitChanges(id, req, deadline, func(_ proto.Message, err error) {
		if errors.Is(err, base.ErrStopped) {
			done(nil, err)
			return
		}
		read()
	})
}

// CloseRevisions advances the revision of idle ranges, so that all later writes there have higher revisions. The new
// revision is the current time, or IdleSpan.Above if a node with a faster clock has already written at that revision.
// Each range gets one log entry. Ranges that fail are skipped, and CloseRevisions returns an error only if all of them
// failed.
//
// meta/watchhub/closing.go explains why watches need this.
func (r *Router) CloseRevisions(ctx context.Context, ks base.KeyspaceID, idle []watchhub.IdleSpan) error {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	if splits, err := r.CanSplit(ctx, ks); !splits {
		return err // the only range of a keyspace is never behind another
	}
	var (
		mu     sync.Mutex
		failed error
		closed int
		wg     sync.WaitGroup
	)
	slots := make(chan struct{}, watchClosesAtOnce)
	now := r.SinceCreation()
	ended := func(err error) {
		mu.Lock()
		defer mu.Unlock()
		if err != nil {
			failed = err
		} else {
			closed++
		}
	}
	raises := map[uint64]*txn.ReadRequest{} // by range, because one range may hold several of the keys
	for _, q := range idle {
		d, err := r.findDescriptor(ctx, ks, q.Key)
		if err != nil {
			ended(err)
			continue
		}
		a := raises[d.RangeId]
		if a == nil {
			a = &txn.ReadRequest{Kind: txn.BumpBlocked, Key: q.Key, Revision: now}
			raises[d.RangeId] = a
		}
		a.Revision = max(a.Revision, int64(q.Above))
	}
	for _, a := range raises {
		slots <- struct{}{}
		wg.Go(func() {
			_, err := r.Write(ctx, ks, a.Key, a.Command(now))
			ended(err)
			<-slots
		})
	}
	wg.Wait()
	if closed > 0 {
		return nil
	}
	return failed
}

// Now returns the current revision of the span [start, end). No response for the span before the call had a higher
// revision, and all writes after the call get a higher revision. An empty end means the end of the keyspace.
func (r *Router) Now(ctx context.Context, ks base.KeyspaceID, start, end []byte) (base.Revision, error) {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	req := &pb.RangeRequest{Key: start, RangeEnd: end, Limit: 1}
	if len(start) == 0 {
		req.Key = []byte{0} // lower than every key
	}
	if len(end) == 0 {
		req.RangeEnd = []byte{0}
	}
	for {
		pageReq, err := pageRequest(req, 1 /* maxBytes */)
		if err != nil {
			return 0, err
		}
		pageReq.RevisionOnly = true
		out := &pb.RangeResponse{}
		multiRange := false
		err = r.withRetries(ctx, ks, req.Key, func(to target) error {
			multiRange = endsWithin(to.desc, req.RangeEnd)
			if multiRange {
				return nil
			}
			return r.readAt(ctx, r.preferLocal(to), pageReq, out)
		})
		var several *base.SeveralRanges
		switch {
		case errors.As(err, &several):
			continue // the range was split; its new descriptor is in the cache
		case err != nil:
			return 0, err
		case !multiRange:
			return base.Revision(out.GetHeader().GetRevision()), nil
		}
		rev, err := r.FixRevision(ctx, ks, req)
		return base.Revision(rev), err
	}
}
