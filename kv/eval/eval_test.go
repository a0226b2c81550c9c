package eval_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/kv/versioncache"
)

func put(key string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key)}}}
}

func read(key string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(key)}}}
}

func nest(ops ...*pb.RequestOp) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Success: ops}}}
}

func repeat[T any](n int, make func(i int) T) (all []T) {
	for i := range n {
		all = append(all, make(i))
	}
	return all
}

func TestCheckEnforcesLimits(t *testing.T) {
	one := func(int) *pb.RequestOp { return read("k") }
	compare := func(int) *pb.Compare { return &pb.Compare{Key: []byte("k")} }
	scans := func(n int) []*pb.RequestOp { // 8 in each operation
		scan := func(int) *pb.Compare { return &pb.Compare{Key: []byte("a"), RangeEnd: []byte("z")} }
		return repeat(n, func(int) *pb.RequestOp {
			return &pb.RequestOp{
				Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Compare: repeat(8, scan)}},
			}
		})
	}
	limits := eval.Limits{MaxTxnOps: 4, MaxRequestBytes: 100}
	large := &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 100)}
	fits := &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 90)}
	largeOp := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: large}}
	for name, c := range map[string]struct{ got, want error }{
		"maximum number of operations": {eval.CheckTxn(&pb.TxnRequest{
			Compare: repeat(4, compare),
			Success: repeat(4, one),
			Failure: repeat(4, one),
		}, limits), nil},
		"too many comparisons": {eval.CheckTxn(&pb.TxnRequest{Compare: repeat(5, compare)}, limits),
			rpctypes.ErrGRPCTooManyOps},
		"too many operations": {eval.CheckTxn(&pb.TxnRequest{Success: repeat(5, one)}, limits),
			rpctypes.ErrGRPCTooManyOps},
		"too many operations on failure": {eval.CheckTxn(&pb.TxnRequest{Failure: repeat(5, one)}, limits),
			rpctypes.ErrGRPCTooManyOps},
		"nested txn within the remaining limit": {eval.CheckTxn(&pb.TxnRequest{
			Success: []*pb.RequestOp{nest(repeat(3, one)...)},
		}, limits), nil},
		"nested txn above the remaining limit": {eval.CheckTxn(&pb.TxnRequest{
			Success: []*pb.RequestOp{nest(repeat(4, one)...)},
		}, limits), rpctypes.ErrGRPCTooManyOps},
		"most scans": {eval.CheckTxn(&pb.TxnRequest{Success: scans(3 * eval.MaxTxnOps / 8)},
			eval.DefaultLimits()), nil},
		"too many scans in nested txns": {eval.CheckTxn(&pb.TxnRequest{Success: scans(3*eval.MaxTxnOps/8 + 1)},
			eval.DefaultLimits()), rpctypes.ErrGRPCTooManyOps},
		"number is checked before keys": {eval.CheckTxn(&pb.TxnRequest{
			Compare: repeat(5, func(int) *pb.Compare { return &pb.Compare{} }),
		}, limits), rpctypes.ErrGRPCTooManyOps},
		"largest put":   {eval.CheckPut(fits, limits), nil},
		"put too large": {eval.CheckPut(large, limits), rpctypes.ErrGRPCRequestTooLarge},
		"delete too large": {eval.CheckDeleteRange(&pb.DeleteRangeRequest{Key: make([]byte, 101)},
			limits), rpctypes.ErrGRPCRequestTooLarge},
		"txn too large": {eval.CheckTxn(&pb.TxnRequest{Success: []*pb.RequestOp{largeOp}},
			limits), rpctypes.ErrGRPCRequestTooLarge},
		"reads have no size limit": {eval.CheckTxn(&pb.TxnRequest{
			Success: []*pb.RequestOp{read(strings.Repeat("k", 200))},
		}, limits), nil},
		"key is checked before size": {eval.CheckPut(&pb.PutRequest{Value: make([]byte, 101)}, limits),
			rpctypes.ErrGRPCEmptyKey},
	} {
		if c.got != c.want {
			t.Errorf("%s: got error %v, want %v", name, c.got, c.want)
		}
	}
}

// TestCheckOfLargeTxnIsFast: checking a transaction of maximum size takes little time, regardless of its nesting.
func TestCheckOfLargeTxnIsFast(t *testing.T) {
	leaf := func(i int) *pb.RequestOp { return put(fmt.Sprint(i)) }
	n := 0
	var tree func(depth int) *pb.RequestOp
	tree = func(depth int) *pb.RequestOp {
		if depth == 0 {
			n += 3
			return nest(leaf(n), leaf(n+1), &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{
				RequestDeleteRange: &pb.DeleteRangeRequest{Key: fmt.Append(nil, "d", n)},
			}})
		}
		return nest(tree(depth-1), tree(depth-1), tree(depth-1))
	}
	root := tree(9)
	for range 80 {
		root = nest(root)
	}
	req := &pb.TxnRequest{Success: []*pb.RequestOp{root}}
	limits := eval.DefaultLimits()
	limits.MaxRequestBytes = proto.Size(req)
	noError(t, eval.CheckTxn(req, limits))
	req.Success = append(req.Success, put("30"))
	if err := eval.CheckTxn(req, limits); err != rpctypes.ErrGRPCDuplicateKey {
		t.Fatal(err)
	}
}

func TestReadOnly(t *testing.T) {
	for _, c := range []struct {
		ops  []*pb.RequestOp
		want bool
	}{
		{nil, true},
		{[]*pb.RequestOp{read("k"), nest(read("k"))}, true},
		{[]*pb.RequestOp{read("k"), put("k")}, false},
		{[]*pb.RequestOp{nest(read("k"), nest(put("k")))}, false},
		{[]*pb.RequestOp{{}}, false},
	} {
		for _, txn := range []*pb.TxnRequest{{Success: c.ops}, {Failure: c.ops}} {
			if eval.IsReadOnly(txn) != c.want {
				t.Errorf("IsReadOnly(%v): want %v", txn, c.want)
			}
		}
	}
}

// TestReadTxnRefusesWrites: ReadTxn returns an error for a transaction that may write.
func TestReadTxnRefusesWrites(t *testing.T) {
	e := engineKinds[0].open(t)
	if _, err := eval.ReadTxn(e, newEnv(base.KeyspaceDefault), &pb.TxnRequest{
		Failure: []*pb.RequestOp{put("k")},
	}); err == nil || eval.Refused(err) {
		t.Fatal(err)
	}
}

// TestCorruptVersionsAreReported: all reads and writes of a corrupt version return a *base.Corruption, not a refusal.
func TestCorruptVersionsAreReported(t *testing.T) {
	for _, kind := range engineKinds {
		e := kind.open(t)
		env := newEnv(base.KeyspaceDefault)
		env.Counters.Revision = 5
		for what, damage := range map[string]struct{ key, value []byte }{
			"value":    {keys.Data(nil, env.Keyspace, []byte("k"), 3), []byte{0xF0}},
			"revision": {keys.Data(nil, env.Keyspace, []byte("k"), 0), []byte{0x02}},
			"empty":    {keys.Data(nil, env.Keyspace, []byte("k"), 3), nil},
		} {
			wipe(t, e)
			b := e.NewBatch()
			noError(t, b.Set(damage.key, damage.value))
			noError(t, b.CommitNoSync())
			noError(t, b.Close())
			for name, err := range accessAll(t, e, env) {
				if corruption := (*base.Corruption)(nil); !errors.As(err, &corruption) || eval.Refused(err) {
					t.Errorf("%s: %s with corrupt %s: got error %v, want *base.Corruption", kind.name, name, what, err)
				}
			}
		}
	}
}

// accessAll runs each kind of read and write on "k", and returns the errors.
func accessAll(t *testing.T, e engine.Engine, env *eval.Env) map[string]error {
	key, end := []byte("k"), []byte("l")
	compare := func(c *pb.Compare) *pb.TxnRequest { return &pb.TxnRequest{Compare: []*pb.Compare{c}} }
	got := map[string]error{}
	_, got["get"] = eval.Range(e, env, &pb.RangeRequest{Key: key})
	_, got["range"] = eval.Range(e, env, &pb.RangeRequest{Key: key, RangeEnd: end})
	_, got["compare"] = eval.ReadTxn(e, env, compare(&pb.Compare{Key: key}))
	_, got["compare range"] = eval.ReadTxn(e, env, compare(&pb.Compare{Key: key, RangeEnd: end}))
	for name, req := range map[string]proto.Message{
		"put":          &pb.PutRequest{Key: key},
		"delete":       &pb.DeleteRangeRequest{Key: key},
		"delete range": &pb.DeleteRangeRequest{Key: key, RangeEnd: end, PrevKv: true},
		"txn":          &pb.TxnRequest{Success: []*pb.RequestOp{put("k")}},
	} {
		b := e.NewIndexedBatch()
		before := env.Counters
		_, got[name] = eval.Apply(b, env, command(req, 0))
		if env.Counters != before {
			t.Errorf("%s: got counters %v after an error, want %v", name, env.Counters, before)
		}
		noError(t, b.Close())
	}
	return got
}

// TestInvalidCommandIsCorruption: a command that cannot be decoded is a corruption, not a refusal, because all replicas
// have the same log.
func TestInvalidCommandIsCorruption(t *testing.T) {
	e := engineKinds[0].open(t)
	bad := []byte{0xFF}
	for _, cmd := range []*kvpb.Command{
		{},
		{Body: &kvpb.Command_ChangeReplicas{}},
		{Body: &kvpb.Command_Put{Put: bad}},
		{Body: &kvpb.Command_DeleteRange{DeleteRange: bad}},
		{Body: &kvpb.Command_Txn{Txn: bad}},
		{Body: &kvpb.Command_Compaction{Compaction: bad}},
	} {
		b := e.NewIndexedBatch()
		_, err := eval.Apply(b, newEnv(base.KeyspaceDefault), cmd)
		if corruption := (*base.Corruption)(nil); !errors.As(err, &corruption) || eval.Refused(err) || !b.Empty() {
			t.Errorf("%v: got error %v, want *base.Corruption", cmd, err)
		}
		noError(t, b.Close())
	}
}

// TestCompactionEndsWithSmallSteps: a compaction ends even if each step has the minimum size.
func TestCompactionEndsWithSmallSteps(t *testing.T) {
	const versions = 20
	for _, kind := range engineKinds {
		e := kind.open(t)
		env := newEnv(base.KeyspaceDefault)
		for range versions {
			b := e.NewIndexedBatch()
			_, err := eval.Apply(b, env, command(&pb.PutRequest{Key: []byte("k")}, 0))
			noError(t, err)
			noError(t, b.CommitNoSync())
			noError(t, b.Close())
		}
		var p eval.Progress
		for steps := 0; !p.Done; steps++ {
			if steps > 2*versions {
				t.Fatalf("%s: the compaction does not end", kind.name)
			}
			b := e.NewBatch()
			var err error
			p, err = eval.CompactStep(e, b, keys.KeyspaceSpan(env.Keyspace), env.Counters.Revision, p.Cursor, 1)
			noError(t, err)
			noError(t, b.CommitNoSync())
			noError(t, b.Close())
		}
		if left := contents(t, e, env.Keyspace); len(left) != 1 {
			t.Fatalf("%s: got %d versions after the compaction, want 1", kind.name, len(left))
		}
	}
}

// TestApplierPutAssignsRevisions: Put and Newest, which meta/apply uses, see earlier writes of the pass and assign
// revisions in the same way.
func TestApplierPutAssignsRevisions(t *testing.T) {
	for _, kind := range engineKinds {
		e := kind.open(t)
		b := e.NewIndexedBatch()
		p := eval.NewApplier(b)
		env := newEnv(base.KeyspaceMeta)
		env.End = []byte("m")
		if _, ok, err := p.Newest(env, []byte("k")); ok || err != nil {
			t.Fatal(ok, err)
		}
		env.NowMicros = 100
		rev, err := p.Put(env, []byte("k"), []byte("1"))
		if rev != 100 || err != nil {
			t.Fatal(rev, err)
		}
		if rev, err = p.Put(env, []byte("k"), []byte("2")); rev != 101 || err != nil {
			t.Fatal(rev, err)
		}
		rec, ok, err := p.Newest(env, []byte("k"))
		if string(rec.Value) != "2" || rec.Create != 100 || rec.Version != 2 || !ok || err != nil {
			t.Fatal(rec, ok, err)
		}
		if _, err := p.Put(env, []byte("n"), nil); err != eval.ErrOutOfSpan || env.Counters.Revision != 101 {
			t.Fatal(err, env.Counters)
		}
		noError(t, p.Close())
		noError(t, b.CommitNoSync())
		noError(t, b.Close())
	}
}

// TestPassLookupsSeeBulkDeletions: lookups see the bulk deletions of their range even after a write to another range in
// the same pass.
func TestPassLookupsSeeBulkDeletions(t *testing.T) {
	e := engine.NewMem()
	b := e.NewIndexedBatch()
	defer b.Close()
	p := eval.NewApplier(b)
	defer p.Close()
	deleting, other := newEnv(77), newEnv(78)
	deleting.DeleteBytes = 1
	for _, key := range []string{"a", "b"} {
		_, err := p.Put(deleting, []byte(key), nil)
		noError(t, err)
	}
	_, err := p.Apply(deleting, command(&pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("c")}, 0))
	noError(t, err)
	if deleting.Bulk.Len() != 1 {
		t.Fatalf("got %d bulk deletions, want 1", deleting.Bulk.Len())
	}
	_, err = p.Put(other, []byte("x"), nil)
	noError(t, err)
	if rec, ok, err := p.First(deleting, []byte("a"), []byte("c")); ok || err != nil {
		t.Errorf("First after everything was deleted: got %v, error %v", rec, err)
	}
	if rec, ok, err := p.Newest(deleting, []byte("b")); ok || err != nil {
		t.Errorf("Newest after the key was deleted: got %v, error %v", rec, err)
	}
}

// TestLongPassSeesOwnWrites: a long pass sees its own writes.
func TestLongPassSeesOwnWrites(t *testing.T) {
	const n = 20_000
	e := engineKinds[0].open(t)
	b := e.NewIndexedBatch()
	p := eval.NewApplier(b)
	env := newEnv(base.KeyspaceDefault)
	for round := range 2 {
		for i := range n {
			if round == 1 {
				i = n - 1 - i // looks up the latest write first, before anything reopens the iterator
			}
			req := &pb.PutRequest{Key: fmt.Appendf(nil, "k%d", i), PrevKv: true}
			resp, err := p.Apply(env, command(req, 0))
			noError(t, err)
			if prev := resp.(*pb.PutResponse).PrevKv; prev.GetVersion() != int64(round) {
				t.Fatalf("round %d, key %d: got previous value %v, want none", round, i, prev)
			}
		}
	}
	noError(t, p.Close())
	noError(t, b.Close())
}

// TestRangesShareAPass: several ranges can share a pass. Each sees its own writes, and its cached versions are
// separate.
func TestRangesShareAPass(t *testing.T) {
	for _, kind := range engineKinds {
		t.Run(kind.name, func(t *testing.T) {
			e := kind.open(t)
			envs := []*eval.Env{newEnv(4), newEnv(5), newEnv(6)}
			heads := []*eval.LatestVersions{
				eval.NewLatestVersions(versioncache.New(0, 0).NewScope()),
				eval.NewLatestVersions(versioncache.New(0, 0).NewScope()),
				nil,
			}
			for round := range 3 {
				b := e.NewIndexedBatch()
				p := eval.NewApplier(b)
				for i := range 30 {
					at := i % len(envs)
					p.UseCache(heads[at])
					resp, err := p.Apply(envs[at],
						command(&pb.PutRequest{Key: fmt.Appendf(nil, "k%d", i%2), PrevKv: true}, 0))
					noError(t, err)
					// Six pairs of range and key take turns, which determines the key's version before this put.
					want := int64(5*round + i/6)
					if got := resp.(*pb.PutResponse).PrevKv.GetVersion(); got != want {
						t.Fatalf("round %d, put %d: got previous version %d, want %d", round, i, got, want)
					}
				}
				noError(t, p.Close())
				noError(t, b.CommitNoSync())
				noError(t, b.Close())
			}
		})
	}
}

// TestPassSeesEndOfBulkDeletion: if a bulk deletion ends while the pass looks up keys of another range, later lookups
// see its tombstones.
func TestPassSeesEndOfBulkDeletion(t *testing.T) {
	b := engine.NewMem().NewIndexedBatch()
	p := eval.NewApplier(b)
	env := &eval.Env{Keyspace: 7, Range: 7, Counters: eval.FirstCounters(), WantResponse: true}
	other := &eval.Env{Keyspace: 8, Range: 8, Counters: eval.FirstCounters()}
	do := func(env *eval.Env, req proto.Message) proto.Message {
		t.Helper()
		resp, err := p.Apply(env, command(req, 0))
		noError(t, err)
		return resp
	}
	for _, key := range []string{"a", "b", "c"} {
		do(env, &pb.PutRequest{Key: []byte(key)})
	}
	env.DeleteBytes = 1 // one key per entry
	do(env, &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("z")})
	for env.Bulk != nil {
		do(other, &pb.PutRequest{Key: []byte("elsewhere")})
		_, err := p.ContinueDelete(env)
		noError(t, err)
	}
	resp := do(env, &pb.PutRequest{Key: []byte("c"), PrevKv: true}).(*pb.PutResponse)
	if resp.PrevKv != nil {
		t.Errorf("put after the deletion: got previous value %v, want none", resp.PrevKv)
	}
	noError(t, p.Close())
	noError(t, b.Close())
}
