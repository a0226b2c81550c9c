package apply_test

import (
	"fmt"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/raftgroup"
)

// BenchmarkDeleteSpan deletes b.N keys with one command, in entries of apply.DeleteBytes, and in a single unbounded
// entry. With -benchtime 10000000x it deletes ten million.
func BenchmarkDeleteSpan(b *testing.B) {
	for _, deleteBytes := range []uint64{apply.DeleteBytes, 0} {
		b.Run(fmt.Sprintf("bytes=%d", deleteBytes), func(b *testing.B) {
			eng, err := engine.OpenPebble(engine.PebbleConfig{Dir: b.TempDir()})
			must(b, err)
			defer eng.Close()
			r := &replica{eng: eng, node: 1}
			fillRange(b, r, 100, b.N)
			cmd := &kvpb.Command{DeleteBytes: deleteBytes, Body: &kvpb.Command_DeleteRange{
				DeleteRange: marshal(b, &pb.DeleteRangeRequest{Key: []byte("key/"), RangeEnd: []byte("key0")}),
			}}
			largest := 0
			b.ResetTimer()
			for index := uint64(apply.InitialIndex + 1); cmd != nil; index++ {
				batch := eng.NewIndexedBatch()
				p := eval.NewApplier(batch)
				e := entry(b, index, raftgroup.ProposalID{Node: 1, Seq: index}, cmd, nil)
				must(b, r.machine.Apply(p, []*raftpb.Entry{e}, 1, &r.out))
				must(b, p.Close())
				largest = max(largest, batch.Len())
				must(b, batch.CommitNoSync())
				must(b, batch.Close())
				cmd = apply.ContinueDelete(r.machine.View().Bulk, deleteBytes)
			}
			b.ReportMetric(float64(largest), "B-largest-batch")
		})
	}
}

// fillRange creates a range with n keys.
func fillRange(b *testing.B, r *replica, id base.RangeID, n int) {
	env := &eval.Env{Range: id, Keyspace: base.KeyspaceDefault, Counters: eval.FirstCounters()}
	for i := 0; i < n; {
		batch := r.eng.NewIndexedBatch()
		p := eval.NewApplier(batch)
		for end := min(i+10_000, n); i < end; i++ {
			_, err := p.Put(env, fmt.Appendf(nil, "key/%012d", i), []byte("a value of 16 B."))
			must(b, err)
		}
		must(b, p.Close())
		must(b, batch.CommitNoSync())
		must(b, batch.Close())
	}
	batch := r.eng.NewBatch()
	must(b, apply.BootstrapAt(batch, desctest.First(id, base.KeyspaceDefault), env.Counters, 0))
	must(b, batch.CommitNoSync())
	must(b, batch.Close())
	r.load(b, id)
}
