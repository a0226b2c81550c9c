package store

import (
	"bytes"
	"slices"
	"sync"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
)

// The engine orders versions by key, but a watch needs them ordered by revision. So reading one page of changes usually
// scans everything that was written since the page's first revision. To save scans, each scan collects several pages,
// and changesCache keeps them for a while: a lagging watch soon requests the next page, and after a restart many
// watches request the same pages. Only a compaction can invalidate a cached page, and Store.changes checks for that.

// changesCache holds the most recently used results.
type changesCache struct {
	mu    sync.Mutex
	pages []*cachedPage // least recently used first
}

// cachedPage is the result of one scan, from which several requested pages are cut.
type cachedPage struct {
	keyspace base.KeyspaceID
	req      eval.ChangesRequest // the request that produced page
	page     eval.ChangesPage
	lastUsed base.Instant
}

// canAnswer reports whether the cached page contains the start of a requested one.
func (r *cachedPage) canAnswer(ks base.KeyspaceID, req *eval.ChangesRequest) bool {
	whole := r.page.NextSub == 0 && r.page.NextKey == nil
	return r.keyspace == ks && r.req.Prev == req.Prev && r.page.ContainsStartOf(&r.req, req) && (req.Cut || whole) &&
		bytes.Compare(r.req.Start, req.Start) <= 0 &&
		(len(r.req.End) == 0 || len(req.End) > 0 && bytes.Compare(req.End, r.req.End) <= 0)
}

// changes reads a page of changes from the published state of a range.
func (s *Store) changes(from *replica, view *apply.View, req eval.ChangesRequest) (eval.ChangesPage, error) {
	env := view.Env()
	if req.From >= env.Counters.Compacted {
		if r := s.changesCache.find(env.Keyspace, &req, env.Counters.Revision, s.Now()); r != nil {
			return r.page.Slice(req), nil
		}
	}
	// The request resumes within one large revision. Its changes are ordered by key, so the scan is cheap without a
	// cache.
	if len(req.FromKey) > 0 {
		return eval.Changes(s.eng, env, req)
	}
	r := &cachedPage{keyspace: env.Keyspace, req: req, lastUsed: s.Now()}
	r.req.MostBytes *= changesCachePages
	var err error
	r.page, err = eval.Changes(s.eng, env, r.req)
	if err != nil {
		return eval.ChangesPage{}, err
	}
	page := r.page.Slice(req)
	if page.Next < r.page.Next && s.readIsValid(env.Range, from, view) {
		s.changesCache.add(r)
	}
	return page, nil
}

func (x *changesCache) find(
	ks base.KeyspaceID, req *eval.ChangesRequest, revision base.Revision, now base.Instant,
) *cachedPage {
	x.mu.Lock()
	defer x.mu.Unlock()
	for i, r := range x.pages {
		// Skip a page that is ahead of the replica. It was read from an earlier replica of the range on this node.
		if r.canAnswer(ks, req) && r.page.Next <= revision+1 {
			r.lastUsed = now
			x.pages = append(slices.Delete(x.pages, i, i+1), r)
			return r
		}
	}
	return nil
}

func (x *changesCache) add(r *cachedPage) {
	size := 0
	for i := range r.page.Events {
		size += eval.EventBytes(&r.page.Events[i])
	}
	if size > 2*r.req.MostBytes {
		return // a single revision is larger than all pages together
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.pages = append(x.pages, r)
	if len(x.pages) > changesCacheScans {
		x.pages = slices.Delete(x.pages, 0, 1)
	}
}

// expire drops results that were not used recently.
func (x *changesCache) expire(now base.Instant) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.pages = slices.DeleteFunc(x.pages, func(r *cachedPage) bool { return now.Sub(r.lastUsed) > changesCacheTime })
}
