package eval_test

import (
	"bytes"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/kv/versioncache"
)

// TestEvalMatchesModel compares evaluation with the model: random commands in passes of random length, compactions in
// steps of random size, and all kinds of reads. A second replica applies each command in a separate pass, and must end
// up with the same bytes.
func TestEvalMatchesModel(t *testing.T) {
	for _, kind := range engineKinds {
		t.Run(kind.name, func(t *testing.T) {
			e, other := kind.open(t), kind.open(t)
			rapid.Check(t, func(t *rapid.T) {
				wipe(t, e)
				wipe(t, other)
				newRun(t, e, other).all()
			})
		})
	}
}

// randomRun is one run of TestEvalMatchesModel.
type randomRun struct {
	*rapid.T
	engine, other engine.Engine
	env, oth      *eval.Env
	model         *model
	now           int64
	draw          generator
	heads         *eval.LatestVersions // of the first replica; the second has none
	events        []eval.Event
	deleted       map[int64]int64 // by revision: number of keys that an unfinished deletion will delete
}

func newRun(t *rapid.T, e, other engine.Engine) *randomRun {
	ks := base.KeyspaceDefault
	if rapid.Bool().Draw(t, "sharded") {
		ks = 77
	}
	r := &randomRun{
		T:      t,
		engine: e,
		other:  other,
		env:    newEnv(ks),
		oth:    newEnv(ks),
		model:  newModel(ks.Single(), 3),
		draw:   generator{t},
	}
	grant(t, e, 3)
	grant(t, other, 3)
	r.oth.WantResponse = false
	r.env.Events, r.env.WantPrev = &r.events, rapid.Bool().Draw(t, "with what was before")
	r.env.DeleteBytes = rapid.SampledFrom([]int{0, 1, 300, 500}).Draw(t, "bytes deleted at once")
	r.oth.DeleteBytes, r.deleted = r.env.DeleteBytes, map[int64]int64{}
	r.env.Tallies = &keptTallies{markBytes: rapid.SampledFrom([]int{1, 200, 400}).Draw(t, "bytes between marks")}
	r.heads = eval.NewLatestVersions(versioncache.New(0, 0).NewScope())
	return r
}

func (r *randomRun) all() {
	for range rapid.IntRange(1, 12).Draw(r.T, "passes") {
		r.pass()
		for range rapid.IntRange(0, 3).Draw(r.T, "reads") {
			r.read()
		}
		for range rapid.IntRange(1, 6).Draw(r.T, "catch-ups") {
			r.changes()
		}
	}
	b := r.engine.NewIndexedBatch()
	p := eval.NewApplier(b)
	for r.env.Bulk != nil {
		r.continueDelete(p)
	}
	noError(r, p.Close())
	noError(r, b.CommitNoSync())
	noError(r, b.Close())
	checkIndex(r, r.engine, r.env)
	checkIndex(r, r.other, r.oth)
	mine, others := contents(r, r.engine, r.env.Keyspace), contents(r, r.other, r.env.Keyspace)
	if r.model.compacted < 0 && len(mine) != len(others) {
		r.Fatalf("got %d versions, and %d on the other replica", len(mine), len(others))
	}
	theirs := map[string]string{}
	for _, p := range others {
		theirs[p.key] = p.value
	}
	for _, p := range mine {
		if theirs[p.key] != p.value {
			r.Fatalf("%s: got %x, and %x on the other replica", keys.Pretty([]byte(p.key)), p.value, theirs[p.key])
		}
	}
	if r.env.Counters != r.oth.Counters {
		r.Fatalf("got counters %v, and %v on the other replica", r.env.Counters, r.oth.Counters)
	}
}

// pass applies some commands, and then deletes compacted versions.
func (r *randomRun) pass() {
	b := r.engine.NewIndexedBatch()
	p := eval.NewApplier(b)
	p.UseCache(r.heads)
	for range rapid.IntRange(1, 8).Draw(r.T, "commands") {
		r.now += int64(rapid.IntRange(0, 3).Draw(r.T, "micros"))
		if rapid.IntRange(0, 9).Draw(r.T, "end of the lease") == 0 {
			r.endLease(p, 3)
			continue
		}
		r.command(p)
		for range rapid.IntRange(0, 2).Draw(r.T, "continuations") {
			if r.env.Bulk != nil {
				r.continueDelete(p)
			}
		}
	}
	noError(r, p.Close())
	noError(r, b.CommitNoSync())
	noError(r, b.Close())
	if rapid.Bool().Draw(r.T, "remove") && !r.env.Bulk.UnfinishedAt(base.Revision(r.model.compacted)) {
		r.remove()
	}
}

func (r *randomRun) command(p *eval.Applier) {
	req := r.draw.write(r.model)
	if txn, ok := req.(*pb.TxnRequest); ok {
		_, _, bad1 := overlaps(txn.Success)
		_, _, bad2 := overlaps(txn.Failure)
		if err := eval.CheckTxn(txn, eval.DefaultLimits()); (err == rpctypes.ErrGRPCDuplicateKey) != (bad1 || bad2) {
			r.Fatalf("CheckTxn: got error %v for\n%v", err, txn)
		}
	}
	if check(req) != nil {
		return
	}
	cmd := command(req, r.now)
	r.events, r.env.Deferred, r.env.EventsOmitted = nil, nil, false
	before := len(r.model.events)
	got, err := p.Apply(r.env, cmd)
	want, wantErr := r.model.apply(req, r.now)
	if !r.env.EventsOmitted {
		r.sameEvents(r.events, slices.Clone(r.model.events[before:]), r.env.WantPrev)
	}
	if d := r.env.Deferred; d != nil {
		r.deleted[d.Revision] = want.(*pb.DeleteRangeResponse).Deleted
		got.(*pb.DeleteRangeResponse).Deleted = r.deleted[d.Revision] // the last continuation returns this number
	}
	r.same(req, got, err, want, wantErr)
	if rev := int64(r.env.Counters.Revision); rev != r.model.current() {
		r.Fatalf("got revision %d after\n%v\nwant %d", rev, req, r.model.current())
	}

	b := r.other.NewIndexedBatch()
	answer, otherErr := eval.Apply(b, r.oth, cmd)
	if answer != nil || otherErr != err {
		r.Fatalf("the other replica returned %v, %v for\n%v\nwant %v", answer, otherErr, req, err)
	}
	noError(r, b.CommitNoSync())
	noError(r, b.Close())
}

// endLease deletes the keys of a lease.
func (r *randomRun) endLease(p *eval.Applier, id int64) {
	r.env.NowMicros, r.oth.NowMicros = r.now, r.now
	before := len(r.model.events)
	want := r.model.endLease(id, r.now)
	r.events = nil
	b := r.other.NewIndexedBatch()
	other := eval.NewApplier(b)
	for env, p := range map[*eval.Env]*eval.Applier{r.env: p, r.oth: other} {
		n, err := p.DeleteLeased(env, id)
		noError(r, err)
		if n != want && !env.EventsOmitted || int64(env.Counters.Revision) != r.model.current() {
			r.Fatalf("got %d deleted keys at revision %d, want %d at %d",
				n, env.Counters.Revision, want, r.model.current())
		}
	}
	if !r.env.EventsOmitted {
		r.sameEvents(r.events, slices.Clone(r.model.events[before:]), r.env.WantPrev)
	} else {
		r.deleted[r.model.current()] = int64(want)
	}
	noError(r, other.Close())
	noError(r, b.CommitNoSync())
	noError(r, b.Close())
	for r.env.Bulk.DeletingLease(id) { // the deletion must finish before keys are attached to this ID again
		r.continueDelete(p)
	}
}

// continueDelete continues the oldest unfinished deletion on both replicas.
func (r *randomRun) continueDelete(p *eval.Applier) {
	b := r.other.NewIndexedBatch()
	other := eval.NewApplier(b)
	d, err := p.ContinueDelete(r.env)
	noError(r, err)
	theirs, err := other.ContinueDelete(r.oth)
	noError(r, err)
	if !proto.Equal(d, theirs) {
		r.Fatalf("a bulk deletion continues as\n%v\nand on the other replica as\n%v", d, theirs)
	}
	if want, ok := r.deleted[d.Revision]; ok && d.Start == nil && d.Deleted != want {
		r.Fatalf("got %d deleted keys at revision %d, want %d", d.Deleted, d.Revision, want)
	}
	noError(r, other.Close())
	noError(r, b.CommitNoSync())
	noError(r, b.Close())
}

// remove deletes compacted versions on the first replica, possibly not all of them.
func (r *randomRun) remove() {
	compacted := base.Revision(r.model.compacted)
	for p := (eval.Progress{}); !p.Done; {
		b := r.engine.NewBatch()
		var err error
		p, err = eval.CompactStep(r.engine, b, keys.KeyspaceSpan(r.env.Keyspace), compacted,
			p.Cursor, rapid.IntRange(1, 9).Draw(r.T, "budget"))
		noError(r, err)
		noError(r, b.CommitNoSync())
		noError(r, b.Close())
		if rapid.IntRange(0, 9).Draw(r.T, "stop") == 0 {
			return
		}
	}
	r.checkRemoved(compacted)
}

// checkRemoved verifies that all versions that no read can return are deleted.
func (r *randomRun) checkRemoved(compacted base.Revision) {
	covered := ""
	for _, p := range contents(r, r.engine, r.env.Keyspace) {
		prefix := p.key[:keys.Split([]byte(p.key))]
		rev, _ := keys.DataRevision([]byte(p.key))
		rec, err := eval.DecodeRecord(rev, []byte(p.value))
		noError(r, err)
		if rev > compacted {
			continue
		}
		if prefix == covered || rec.Tombstone && rev < compacted {
			r.Fatalf("%s still exists after a compaction at %d", keys.Pretty([]byte(p.key)), compacted)
		}
		covered = prefix
	}
}

func (r *randomRun) read() {
	if rapid.Bool().Draw(r.T, "txn") {
		req := r.draw.txn(r.model, 2, true)
		got, err := eval.ReadTxn(r.engine, r.env, req)
		want, wantErr := r.model.apply(req, r.now)
		r.same(req, got, err, want, wantErr)
		return
	}
	req := r.draw.read(r.model)
	got, err := eval.Range(r.engine, r.env, req)
	want, wantErr := r.model.read(req)
	r.same(req, got, err, want, wantErr)
	if wantErr == nil && eval.InKeyOrder(req) && !req.CountOnly {
		r.pages(req)
	}
}

// pages reads a span page by page, and compares the pages with the whole span.
func (r *randomRun) pages(req *pb.RangeRequest) {
	whole := proto.CloneOf(req)
	whole.Limit = 0
	want, err := r.model.read(whole)
	noError(r, err)
	page, most := proto.CloneOf(req), rapid.IntRange(0, 400).Draw(r.T, "page bytes")
	got := &pb.RangeResponse{Header: want.Header}
	for {
		resp, err := eval.Page(r.engine, r.env, page, most)
		noError(r, err)
		got.Kvs, got.Count = append(got.Kvs, resp.Kvs...), got.Count+resp.Count
		size := 0
		for _, kv := range resp.Kvs[:max(0, len(resp.Kvs)-1)] {
			size += eval.PairBytes(kv)
		}
		if req.Limit > 0 && len(resp.Kvs) > int(req.Limit) || size >= max(1, most) {
			r.Fatalf("got %d pairs, which exceeds a page of %d bytes for %v", len(resp.Kvs), most, req)
		}
		if !resp.More {
			break
		}
		page.Key = append(bytes.Clone(resp.Kvs[len(resp.Kvs)-1].Key), 0)
	}
	r.same(whole, got, nil, want, nil)
}

func (r *randomRun) same(req, got proto.Message, err error, want proto.Message, wantErr error) {
	if err != wantErr {
		r.Fatalf("got error %v for\n%v\nwant %v", err, req, wantErr)
	}
	if err == nil && !proto.Equal(got, want) {
		r.Fatalf("request\n%v\ngot  %v\nwant %v", req, got, want)
	}
}

// generator draws requests for a small number of keys, so that they interact.
type generator struct{ t *rapid.T }

func (g generator) key() []byte {
	return []byte(rapid.SampledFrom([]string{"a", "a\x00", "b", "b\x00\xff", "c", "d\xff", "\x00"}).Draw(g.t, "key"))
}

func (g generator) end() []byte {
	return []byte(rapid.SampledFrom([]string{"", "", "\x00", "a\x00", "b", "c", "e", "\xff"}).Draw(g.t, "end"))
}

func (g generator) flag(name string) bool { return rapid.IntRange(0, 3).Draw(g.t, name) == 0 }

func (g generator) rev(m *model, name string) int64 {
	return rapid.Int64Range(-2, 3).Draw(g.t, name) +
		rapid.SampledFrom([]int64{0, m.compacted, m.current(), m.current() / 2}).Draw(g.t, name)
}

func (g generator) put() *pb.PutRequest {
	r := &pb.PutRequest{
		Key:         g.key(),
		PrevKv:      g.flag("prev"),
		IgnoreValue: g.flag("ignore value"),
		IgnoreLease: g.flag("ignore lease"),
	}
	if !r.IgnoreValue {
		r.Value = []byte(rapid.SampledFrom([]string{"", "v", "w", "a longer value than the others"}).Draw(g.t, "value"))
	}
	if !r.IgnoreLease {
		r.Lease = rapid.SampledFrom([]int64{0, 0, 0, 3, 3, 4}).Draw(g.t, "lease")
	}
	return r
}

func (g generator) del() *pb.DeleteRangeRequest {
	return &pb.DeleteRangeRequest{Key: g.key(), RangeEnd: g.end(), PrevKv: g.flag("prev")}
}

func (g generator) read(m *model) *pb.RangeRequest {
	r := &pb.RangeRequest{
		Key: g.key(), RangeEnd: g.end(), Limit: rapid.Int64Range(-1, 4).Draw(g.t, "limit"),
		KeysOnly: g.flag("keys only"), CountOnly: g.flag("count only"),
	}
	if g.flag("past") {
		r.Revision = g.rev(m, "revision")
	}
	if g.flag("order") {
		r.SortOrder = pb.RangeRequest_SortOrder(rapid.Int32Range(0, 2).Draw(g.t, "order"))
		r.SortTarget = pb.RangeRequest_SortTarget(rapid.Int32Range(0, 4).Draw(g.t, "target"))
	}
	for _, bound := range []*int64{&r.MinModRevision, &r.MaxModRevision, &r.MinCreateRevision, &r.MaxCreateRevision} {
		if rapid.IntRange(0, 9).Draw(g.t, "bounded") == 0 {
			*bound = max(0, g.rev(m, "bound"))
		}
	}
	return r
}

func (g generator) compare(m *model) *pb.Compare {
	c := &pb.Compare{
		Key: g.key(), Result: pb.Compare_CompareResult(rapid.Int32Range(0, 3).Draw(g.t, "result")),
		Target: pb.Compare_CompareTarget(rapid.Int32Range(0, 4).Draw(g.t, "target")),
	}
	if g.flag("range") {
		c.RangeEnd = g.end()
	}
	switch c.Target {
	case pb.Compare_VALUE:
		c.TargetUnion = &pb.Compare_Value{Value: []byte(rapid.SampledFrom([]string{"", "v", "w"}).Draw(g.t, "value"))}
	case pb.Compare_VERSION:
		c.TargetUnion = &pb.Compare_Version{Version: rapid.Int64Range(0, 3).Draw(g.t, "version")}
	case pb.Compare_CREATE:
		c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: g.rev(m, "revision")}
	case pb.Compare_MOD:
		c.TargetUnion = &pb.Compare_ModRevision{ModRevision: g.rev(m, "revision")}
	case pb.Compare_LEASE:
		c.TargetUnion = &pb.Compare_Lease{Lease: rapid.SampledFrom([]int64{0, 3}).Draw(g.t, "lease")}
	}
	return c
}

func (g generator) txn(m *model, depth int, readOnly bool) *pb.TxnRequest {
	t := &pb.TxnRequest{}
	for range rapid.IntRange(0, 2).Draw(g.t, "compares") {
		t.Compare = append(t.Compare, g.compare(m))
	}
	for _, ops := range []*[]*pb.RequestOp{&t.Success, &t.Failure} {
		for range rapid.IntRange(0, 3).Draw(g.t, "operations") {
			*ops = append(*ops, g.op(m, depth, readOnly))
		}
	}
	return t
}

func (g generator) op(m *model, depth int, readOnly bool) *pb.RequestOp {
	kind := rapid.SampledFrom([]string{"range", "txn", "put", "put", "del"}).Draw(g.t, "operation")
	switch {
	case kind == "txn" && depth > 0:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: g.txn(m, depth-1, readOnly)}}
	case kind == "put" && !readOnly:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: g.put()}}
	case kind == "del" && !readOnly:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: g.del()}}
	}
	r := g.read(m)
	if rapid.IntRange(0, 3).Draw(g.t, "now") > 0 {
		r.Revision = 0 // a single rejected range rejects the whole transaction
	}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
}

func (g generator) write(m *model) proto.Message {
	switch rapid.IntRange(0, 9).Draw(g.t, "command") {
	case 0:
		return &pb.CompactionRequest{Revision: g.rev(m, "revision")}
	case 1, 2:
		return g.del()
	case 3, 4, 5:
		return g.put()
	}
	return g.txn(m, 2, false)
}
