package store

import (
	"slices"
	"sync"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/watchhub"
)

// Changes returns a page of the changes in a span that the local replica has applied. It does not wait for new changes;
// AwaitChanges does. Even a frozen or lagging replica may answer, because its history is complete up to its revision.
// Like Read, Changes reads the engine without a lock, and retries after a compaction, a snapshot or a change of the
// span.
func (s *Store) Changes(id base.RangeID, req *kvpb.ChangesRequest) (*kvpb.ChangesResponse, error) {
	for {
		r, view, err := s.beginRead(id)
		if err != nil {
			return nil, err
		}
		resp, err := s.changesOf(r, view, req)
		switch valid, engineErr := s.validateRead(id, r, view); {
		case engineErr != nil:
			return nil, engineErr
		case valid:
			return resp, err
		}
	}
}

func (s *Store) changesOf(r *replica, view *apply.View, req *kvpb.ChangesRequest) (*kvpb.ChangesResponse, error) {
	d := view.Descriptor
	if !desc.Contains(d, base.KeyspaceID(req.KeyspaceId), req.Start) {
		return nil, &base.RangeMoved{Range: base.RangeID(d.RangeId), Descriptors: []*metapb.RangeDescriptor{d}}
	}
	resp := &kvpb.ChangesResponse{
		Start: req.Start, End: req.End, RangeId: d.RangeId, Generation: d.Generation,
		Revision: int64(view.Counters.Revision), Compacted: int64(view.Counters.Compacted), Next: req.From,
	}
	if len(d.End) > 0 && desc.EndAfter(req.End, d.End) {
		resp.End = d.End
	}
	if req.From == 0 { // the caller asks only for the range's current revision
		resp.Next, resp.Compacted = resp.Revision+1, 0
		return resp, nil
	}
	maxBytes := uint64(s.cfg.Memory.ScaleCache(watchPullBytes))
	if req.MostBytes > 0 {
		maxBytes = min(maxBytes, req.MostBytes)
	}
	page, err := s.changes(r, view, eval.ChangesRequest{
		Start: resp.Start, End: resp.End, From: base.Revision(req.From), FromSub: req.FromSub, FromKey: req.FromKey,
		MostBytes: int(maxBytes), Cut: req.Cut, Prev: req.PrevKv,
	})
	switch {
	case err == rpctypes.ErrGRPCCompacted:
		return resp, nil // the caller learns of the compaction from resp.Compacted
	case err != nil:
		return nil, convertEvalError(view, nil /* blocker */, err)
	}
	assert.Debug(int64(page.Next) <= max(req.From, resp.Revision+1),
		"a page of changes claims revisions that the replica has not applied")
	assert.Debug(len(page.Events) == 0 || int64(page.Events[0].Record.Mod) >= req.From,
		"a page of changes starts before the requested revision")
	resp.Next, resp.NextSub, resp.NextKey = int64(page.Next), page.NextSub, page.NextKey
	resp.Events = make([][]byte, len(page.Events))
	for i := range page.Events {
		resp.Events[i] = watchhub.EncodeEvent(&page.Events[i]).Whole()
	}
	return resp, nil
}

// polls holds the long polls of AwaitChanges, which wait until a range reaches a revision. They need no goroutines.
type polls struct {
	count   atomic.Int64 // number of requests, so that appliers can skip the lock while it is 0
	mu      sync.Mutex
	byRange map[base.RangeID]map[uint64]*kvpb.ChangesRequest // by waiter ID
}

// pollIsReady reports whether a request can be answered now: the range has reached a revision or a compaction that the
// request waits for, or no longer holds the whole requested span.
func pollIsReady(v *apply.View, req *kvpb.ChangesRequest) bool {
	rev, d := int64(v.Counters.Revision), v.Descriptor
	if !desc.Contains(d, base.KeyspaceID(req.KeyspaceId), req.Start) ||
		len(d.End) > 0 && desc.EndAfter(req.End, d.End) {
		return true
	}
	// Known is the newest revision that the caller has seen. Mark is a compaction revision for which it waits.
	return rev >= req.From || req.Known != 0 && rev > req.Known ||
		req.Mark != 0 && int64(v.Counters.Compacted) >= req.Mark
}

// AwaitChanges calls done when a request for changes can be answered by the local replica, or when the replica is
// removed. It fails when the deadline passes.
func (s *Store) AwaitChanges(id base.RangeID, req *kvpb.ChangesRequest, deadline base.Instant, done Done) {
	seq := s.nextID.Add(1)
	ended := func(m proto.Message, err error) {
		s.polls.drop(id, seq)
		done(m, err)
	}
	s.polls.add(id, seq, req)
	if !s.waiters.add(seq, waiter{done: ended, deadline: deadline}) {
		ended(nil, base.ErrStopped)
		return
	}
	s.polls.resolveReady(s, id) // the revision may have been reached before the request was registered
}

func (p *polls) add(id base.RangeID, seq uint64, req *kvpb.ChangesRequest) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.byRange == nil {
		p.byRange = map[base.RangeID]map[uint64]*kvpb.ChangesRequest{}
	}
	if p.byRange[id] == nil {
		p.byRange[id] = map[uint64]*kvpb.ChangesRequest{}
	}
	assert.Debug(p.byRange[id][seq] == nil, "two polls have the same ID")
	p.byRange[id][seq] = req
	p.count.Add(1)
}

func (p *polls) drop(id base.RangeID, seq uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if _, ok := p.byRange[id][seq]; !ok {
		return
	}
	delete(p.byRange[id], seq)
	if len(p.byRange[id]) == 0 {
		delete(p.byRange, id)
	}
	p.count.Add(-1)
	assert.Debug(p.count.Load() >= int64(len(p.byRange)), "the count of polls is too low, so appliers may skip a poll")
}

// resolveReady ends the requests for a range that can be answered now.
func (p *polls) resolveReady(s *Store, id base.RangeID) {
	if p.count.Load() == 0 {
		return
	}
	v := s.View(id)
	p.mu.Lock()
	var ended []uint64
	for seq, req := range p.byRange[id] {
		if v == nil || pollIsReady(v, req) {
			ended = append(ended, seq)
		}
	}
	p.mu.Unlock()
	slices.Sort(ended) // in order of arrival, so that the simulator is deterministic
	for _, seq := range ended {
		s.waiters.resolve(seq, nil, nil)
	}
}
