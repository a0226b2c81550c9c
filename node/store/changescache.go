package store

import (
	"bytes"
	"slices"
	"sync"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
)

// Unless keys are written in chronological order, every page of changes requires a scan of everything written since its
// start. So a scan collects several pages at once, and changesCache keeps them for a while: a slow watch soon requests
// the next page, and after a restart many watches request the same ones. Changes up to a revision never change, except
// by compaction, which is checked before the cache is used.

// changesCache holds the most recently used results.
type changesCache struct {
	mu  sync.Mutex
	all []*cachedPage // least recently used first
}

// cachedPage is a result that is larger than a requested page.
type cachedPage struct {
	ks   base.KeyspaceID
	req  eval.ChangesRequest // answered by page
	page eval.ChangesPage
	used base.Instant
}

// has reports whether the cached page contains the start of a requested one.
func (r *cachedPage) has(ks base.KeyspaceID, req *eval.ChangesRequest) bool {
	whole := r.page.NextSub == 0 && r.page.NextKey == nil
	return r.ks == ks && r.req.Prev == req.Prev && r.page.Answers(&r.req, req) && (req.Cut || whole) &&
		bytes.Compare(r.req.Start, req.Start) <= 0 &&
		(len(r.req.End) == 0 || len(req.End) > 0 && bytes.Compare(req.End, r.req.End) <= 0)
}

// changes reads a page of changes from the published state of a range.
func (s *Store) changes(from *replica, view *apply.View, req eval.ChangesRequest) (eval.ChangesPage, error) {
	env := view.Env()
	if req.From >= env.Counters.Compacted {
		if r := s.changesCache.find(env.Keyspace, &req, env.Counters.Revision, s.Now()); r != nil {
			return r.page.Part(req), nil
		}
	}
	if len(req.FromKey) > 0 { // the rest of a large revision is sorted by key: the scan costs only what it returns
		return eval.Changes(s.eng, env, req)
	}
	r := &cachedPage{ks: env.Keyspace, req: req, used: s.Now()}
	r.req.MostBytes *= changesCachePages
	var err error
	if r.page, err = eval.Changes(s.eng, env, r.req); err != nil {
		return eval.ChangesPage{}, err
	}
	page := r.page.Part(req)
	if page.Next < r.page.Next && s.readIsValid(env.Range, from, view) {
		s.changesCache.keep(r)
	}
	return page, nil
}

func (x *changesCache) find(
	ks base.KeyspaceID, req *eval.ChangesRequest, at base.Revision, now base.Instant,
) *cachedPage {
	x.mu.Lock()
	defer x.mu.Unlock()
	for i, r := range x.all {
		if r.has(ks, req) && r.page.Next <= at+1 { // else the previous replica here was ahead of this one
			r.used = now
			x.all = append(slices.Delete(x.all, i, i+1), r)
			return r
		}
	}
	return nil
}

func (x *changesCache) keep(r *cachedPage) {
	size := 0
	for i := range r.page.Events {
		size += eval.EventBytes(&r.page.Events[i])
	}
	if size > 2*r.req.MostBytes {
		return // a single revision is larger than all pages together
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.all = append(x.all, r); len(x.all) > changesCacheScans {
		x.all = slices.Delete(x.all, 0, 1)
	}
}

// expire drops results that were not used recently.
func (x *changesCache) expire(now base.Instant) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.all = slices.DeleteFunc(x.all, func(r *cachedPage) bool { return now.Sub(r.used) > changesCacheTime })
}
