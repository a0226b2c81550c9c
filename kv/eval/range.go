package eval

import (
	"bytes"
	"cmp"
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// Range evaluates a read. Whether the read is linearizable depends on how recent the reader is, which is up to the
// caller. The reader's state may be newer than env.Counters, but must still have every version that is visible at or
// above env.Counters.Compacted (see CompactStep).
func Range(r engine.Reader, env *Env, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	if !env.contains(req.GetKey(), req.GetRangeEnd()) {
		return nil, ErrOutOfSpan
	}
	if !req.GetSerializable() && env.readLocked(req) {
		return nil, ErrLocked
	}
	v := newView(r, env)
	resp, err := v.readRange(req)
	if cerr := v.finder.close(); err == nil && cerr != nil {
		return nil, cerr
	}
	return resp, err
}

// Page reads the beginning of a span in key order. Its cost is proportional to the result. The page ends with the pair
// that reaches the request's limit or maxBytes, and Count is the number of live keys up to there. More reports that
// the page ended before the span. The next page begins right after the last key.
func Page(r engine.Reader, env *Env, req *pb.RangeRequest, maxBytes int) (*pb.RangeResponse, error) {
	if !env.contains(req.GetKey(), req.GetRangeEnd()) {
		return nil, ErrOutOfSpan
	}
	if !req.GetSerializable() && env.readLocked(req) {
		return nil, ErrLocked
	}
	v := newView(r, env)
	v.pageBytes = max(1, maxBytes)
	resp, err := v.readRange(req)
	if cerr := v.finder.close(); err == nil && cerr != nil {
		return nil, cerr
	}
	return resp, err
}

// RevisionOf answers a read with only the range's revision, if the range contains the read's span.
func RevisionOf(env *Env, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	if !env.contains(req.GetKey(), req.GetRangeEnd()) {
		return nil, ErrOutOfSpan
	}
	return &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: int64(env.Counters.Revision)}}, nil
}

// PairBytes returns the size of a pair in a page: its key, its value and the memory overhead.
func PairBytes(kv *mvccpb.KeyValue) int { return len(kv.Key) + len(kv.Value) + pairOverhead }

// pairOverhead is the memory of a pair besides key and value: revisions, version, lease, tags and the structure.
const pairOverhead = 112

// view is the state of a keyspace as an operation sees it.
type view struct {
	finder    *finder
	keyspace  base.KeyspaceID
	current   base.Revision // the latest visible revision
	compacted base.Revision
	pageBytes int     // size limit of a page; 0 if the read is not paged
	meter     Meter   // may be nil
	tallies   Tallies // may be nil
}

func newView(r engine.Reader, env *Env) view {
	return view{
		finder:    &finder{reader: r, bulk: env.Bulk},
		keyspace:  env.Keyspace,
		current:   env.Counters.Revision,
		compacted: env.Counters.Compacted,
		meter:     env.Meter,
		tallies:   env.Tallies,
	}
}

// scan returns a scanner over the live keys of a request's span. end must not be empty.
func (v *view) scan(key, end []byte, rev base.Revision) (*scanner, error) {
	return newScanner(v.finder.reader, v.finder.bulk, keys.DataSpan(v.keyspace, key, upperBound(end)), rev)
}

// readRange evaluates a plain read, for which any revision below 1 means the latest.
func (v *view) readRange(req *pb.RangeRequest) (*pb.RangeResponse, error) {
	rev := base.Revision(req.GetRevision())
	switch {
	case rev > v.current:
		return nil, rpctypes.ErrGRPCFutureRev
	case rev <= 0:
		rev = v.current
	case rev < v.compacted:
		return nil, rpctypes.ErrGRPCCompacted
	}
	out := &struct {
		resp   pb.RangeResponse
		header pb.ResponseHeader
	}{}
	out.resp.Header = &out.header
	out.header.Revision = int64(v.current)
	var err error
	switch {
	case len(req.GetRangeEnd()) == 0:
		err = v.readPoint(req, rev, &out.resp)
	case v.pageBytes > 0:
		err = v.readPage(req, rev, &out.resp)
	default:
		err = v.readSpan(req, rev, &out.resp)
	}
	if err != nil {
		return nil, err
	}
	return &out.resp, nil
}

func (v *view) readPoint(req *pb.RangeRequest, rev base.Revision, resp *pb.RangeResponse) error {
	rec, ok, err := v.finder.findCached(v.keyspace, req.GetKey(), rev)
	if err != nil || !ok {
		return err
	}
	resp.Count = 1
	if req.GetCountOnly() || !passesFilters(req, &rec) {
		return nil
	}
	applyKeysOnly(req, &rec)
	if err := v.charge(len(req.GetKey()) + len(rec.Value) + pairOverhead); err != nil {
		return err
	}
	rec.Value = bytes.Clone(rec.Value)
	resp.Kvs = []*mvccpb.KeyValue{rec.KeyValue(req.GetKey())}
	return nil
}

// readSpan collects the pairs of a response, and counts all keys of the span, however many are returned.
func (v *view) readSpan(req *pb.RangeRequest, rev base.Revision, resp *pb.RangeResponse) error {
	s, err := v.scan(req.GetKey(), req.GetRangeEnd(), rev)
	if err != nil {
		return err
	}
	limit := collectLimit(req)
	// A sorted read with a limit must see all pairs, but keeps only those that may be part of its result.
	keepsBest := limit == math.MaxInt && req.GetLimit() > 0
	found := kvList{separate: keepsBest}
	for err == nil && s.next() {
		if len(found.kvs) == limit && v.tallies != nil {
			var rest int64
			rest, err = v.countRest(s, keys.DataSpan(v.keyspace, nil /* start */, upperBound(req.GetRangeEnd())).End)
			resp.Count += rest
			break
		}
		resp.Count++
		if len(found.kvs) < limit {
			err = v.collect(&found, s, req)
		}
		if err == nil && keepsBest && int64(len(found.kvs)-sortSlack)/2 >= req.GetLimit() {
			err = v.dropSurplus(&found, req)
		}
	}
	if cerr := s.close(); err == nil {
		err = cerr
	}
	if err != nil {
		return err
	}
	if keepsBest && int64(len(found.kvs)) > req.GetLimit() {
		if err := v.dropSurplus(&found, req); err != nil {
			return err
		}
	}
	resp.Kvs = found.kvs
	SortAndLimit(req, resp)
	return nil
}

// dropSurplus sorts the pairs, and keeps one more than the request's limit, which shows whether to set More.
func (v *view) dropSurplus(l *kvList, req *pb.RangeRequest) error {
	sortPairs(req, l.kvs)
	keep, freed := int(req.GetLimit())+1, 0
	for _, kv := range l.kvs[keep:] {
		freed += PairBytes(kv)
	}
	l.kvs = slices.Delete(l.kvs, keep, len(l.kvs))
	return v.charge(-freed)
}

// readPage scans only as far as the page reaches.
func (v *view) readPage(req *pb.RangeRequest, rev base.Revision, resp *pb.RangeResponse) error {
	s, err := v.scan(req.GetKey(), req.GetRangeEnd(), rev)
	if err != nil {
		return err
	}
	var found kvList
	size := 0
	for err == nil && !resp.More && s.next() {
		resp.Count++
		index := len(found.kvs)
		if err = v.collect(&found, s, req); err == nil && len(found.kvs) > index {
			size += PairBytes(found.kvs[index])
			resp.More = size >= v.pageBytes || int64(len(found.kvs)) == req.GetLimit()
		}
	}
	if cerr := s.close(); err == nil {
		err = cerr
	}
	resp.Kvs = found.kvs
	return err
}

// SortAndLimit sorts resp.Kvs, applies the request's limit, and clears fields that the request excludes.
func SortAndLimit(req *pb.RangeRequest, resp *pb.RangeResponse) {
	sortPairs(req, resp.Kvs)
	if limit := req.GetLimit(); limit > 0 && int64(len(resp.Kvs)) > limit {
		resp.Kvs, resp.More = resp.Kvs[:limit], true
	}
	if req.GetKeysOnly() && req.GetSortTarget() == pb.RangeRequest_VALUE {
		for _, kv := range resp.Kvs {
			kv.Value = nil
		}
	}
}

// InKeyOrder reports whether the response consists of the first keys of the request's span, so that a scan can stop
// collecting keys at the request's limit.
func InKeyOrder(req *pb.RangeRequest) bool {
	return req.GetCountOnly() ||
		req.GetSortTarget() == pb.RangeRequest_KEY && req.GetSortOrder() != pb.RangeRequest_DESCEND
}

// collectLimit returns how many pairs to collect before sorting and truncating. That is the request's limit plus one,
// which shows whether to set More. If the request needs another order than the scan's, all pairs are collected.
func collectLimit(req *pb.RangeRequest) int {
	limit := req.GetLimit()
	ordered := req.GetSortOrder() != pb.RangeRequest_NONE &&
		!(req.GetSortTarget() == pb.RangeRequest_KEY && req.GetSortOrder() == pb.RangeRequest_ASCEND)
	switch {
	case req.GetCountOnly():
		return 0
	case limit <= 0 || limit == math.MaxInt64 || ordered:
		return math.MaxInt
	case hasFilters(req) && req.GetSortTarget() != pb.RangeRequest_KEY:
		return math.MaxInt // without filters etcd truncates first and then sorts, see the package documentation
	}
	return int(limit) + 1
}

func hasFilters(req *pb.RangeRequest) bool {
	return req.GetMinModRevision() != 0 || req.GetMaxModRevision() != 0 ||
		req.GetMinCreateRevision() != 0 || req.GetMaxCreateRevision() != 0
}

// passesFilters applies the request's revision filters, which do not affect the count.
func passesFilters(req *pb.RangeRequest, r *Record) bool {
	within := func(rev base.Revision, least, most int64) bool {
		return (least == 0 || int64(rev) >= least) && (most == 0 || int64(rev) <= most)
	}
	return within(r.Mod, req.GetMinModRevision(), req.GetMaxModRevision()) &&
		within(r.Create, req.GetMinCreateRevision(), req.GetMaxCreateRevision())
}

// applyKeysOnly clears the fields that a keys_only request excludes. As in etcd, the lease is kept if the request sorts
// by value.
func applyKeysOnly(req *pb.RangeRequest, r *Record) {
	if !req.GetKeysOnly() {
		return
	}
	r.Value = nil
	if req.GetSortTarget() != pb.RangeRequest_VALUE {
		r.Lease = 0
	}
}

// sortPairs sorts collected pairs. Equal pairs stay in key order.
func sortPairs(req *pb.RangeRequest, kvs []*mvccpb.KeyValue) {
	target, direction := req.GetSortTarget(), 1
	switch req.GetSortOrder() {
	case pb.RangeRequest_NONE, pb.RangeRequest_ASCEND:
		if target == pb.RangeRequest_KEY {
			return // the scan's own order
		}
	case pb.RangeRequest_DESCEND:
		direction = -1
	}
	slices.SortStableFunc(kvs, func(a, b *mvccpb.KeyValue) int { return direction * compareBy(target, a, b) })
}

func compareBy(target pb.RangeRequest_SortTarget, a, b *mvccpb.KeyValue) int {
	switch target {
	case pb.RangeRequest_VERSION:
		return cmp.Compare(a.Version, b.Version)
	case pb.RangeRequest_CREATE:
		return cmp.Compare(a.CreateRevision, b.CreateRevision)
	case pb.RangeRequest_MOD:
		return cmp.Compare(a.ModRevision, b.ModRevision)
	case pb.RangeRequest_VALUE:
		return bytes.Compare(a.Value, b.Value)
	}
	return bytes.Compare(a.Key, b.Key)
}

// kvList collects copies of scanned pairs, with few allocations.
type kvList struct {
	kvs  []*mvccpb.KeyValue
	slab []mvccpb.KeyValue
	mem  []byte
	// separate gives each pair its own memory, so that a pair that is kept does not retain those that are dropped.
	separate bool
}

// The smallest and largest allocations of a kvList.
const (
	minSlab, maxSlab = 4, 128         // structures
	minMem, maxMem   = 256, 64 * 1024 // bytes
)

// collect appends the scanner's current version if it passes the request's filters.
func (v *view) collect(l *kvList, s *scanner, req *pb.RangeRequest) error {
	rec, err := s.record()
	if err != nil || !passesFilters(req, &rec) {
		return err
	}
	if req.GetSortTarget() != pb.RangeRequest_VALUE {
		applyKeysOnly(req, &rec)
	}
	if l.separate {
		l.mem, l.slab = make([]byte, 0, len(s.key)+len(rec.Value)), make([]mvccpb.KeyValue, 1)
	}
	if err := l.append(s, &rec); err != nil {
		return err
	}
	return v.charge(PairBytes(l.kvs[len(l.kvs)-1]))
}

func (l *kvList) append(s *scanner, rec *Record) error {
	// The user's key is at most as long as the engine key.
	if need := len(s.key) + len(rec.Value); cap(l.mem)-len(l.mem) < need {
		l.mem = make([]byte, 0, max(need, min(max(minMem, 2*cap(l.mem)), maxMem)))
	}
	n := len(l.mem)
	key, err := s.userKey(l.mem[n:n:cap(l.mem)])
	if err != nil {
		return err
	}
	if rec.Value != nil {
		value := append(key[len(key):], rec.Value...)
		rec.Value = value[:len(value):len(value)]
	}
	l.mem = l.mem[:n+len(key)+len(rec.Value)]
	if len(l.slab) == 0 {
		l.slab = make([]mvccpb.KeyValue, min(max(minSlab, len(l.kvs)), maxSlab))
	}
	kv := &l.slab[0]
	l.slab = l.slab[1:]
	rec.fill(kv, key[:len(key):len(key)])
	l.kvs = append(l.kvs, kv)
	return nil
}
