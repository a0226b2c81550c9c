package apply_test

import (
	"errors"
	"fmt"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/raftgroup"
)

// bulkWorld applies one command per entry, and measures the size of each batch.
type bulkWorld struct {
	*testing.T
	*replica
	index   uint64
	largest int
}

func newBulkWorld(t *testing.T, id base.RangeID) *bulkWorld {
	d := desctest.First(id, base.KeyspaceDefault)
	return &bulkWorld{T: t, replica: bootstrap(t, engine.NewMem(), 1, d), index: apply.InitialIndex}
}

// newBulkWorldOf returns a bulkWorld for a range with the given descriptor.
func newBulkWorldOf(t *testing.T, d string) *bulkWorld {
	return &bulkWorld{T: t, replica: bootstrap(t, engine.NewMem(), 1, descriptor(t, d)), index: apply.InitialIndex}
}

// mustApply applies a command and returns its response. It fails if the command is rejected.
func (w *bulkWorld) mustApply(cmd *kvpb.Command) proto.Message {
	w.Helper()
	out := w.do(cmd)
	must(w, out[0].Err)
	return out[0].Response
}

func (w *bulkWorld) do(cmd *kvpb.Command) []apply.Outcome {
	w.Helper()
	w.index++
	b := w.eng.NewIndexedBatch()
	defer b.Close()
	p := eval.NewApplier(b)
	e := entry(w, w.index, raftgroup.ProposalID{Node: 1, Seq: w.index}, cmd, nil)
	must(w, w.machine.Apply(p, []*raftpb.Entry{e}, w.node, &w.out))
	must(w, p.Close())
	w.largest = max(w.largest, b.Len())
	must(w, b.CommitNoSync())
	w.load(w, w.machine.ID()) // no result may depend on state in memory
	return w.out.Outcomes
}

func (w *bulkWorld) read(req *pb.RangeRequest) *pb.RangeResponse {
	w.Helper()
	v := w.machine.View()
	resp, err := eval.Range(w.eng, v.Env(), req)
	must(w, err)
	return resp
}

func (w *bulkWorld) hash(rev base.Revision) uint64 {
	w.Helper()
	v := w.machine.View()
	h, err := apply.HashVersions(w.eng, v.Descriptor,
		apply.Page{Revision: rev, Compacted: -1, Bytes: 1 << 30, Bulk: v.Bulk}, func(int) error { return nil })
	must(w, err)
	return h.Sum
}

// TestLargeDeletionIsBounded: a deletion of a span or of a lease's keys has a bounded effect per entry. Readers see the
// whole deletion after the first entry, and the response follows after the last one.
func TestLargeDeletionIsBounded(t *testing.T) {
	const keys, deleteBytes, most = 5000, 20_000, 16_000
	all := &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), CountOnly: true}
	for name, cmd := range map[string]*kvpb.Command{
		"span": {DeleteBytes: deleteBytes, Body: &kvpb.Command_DeleteRange{
			DeleteRange: marshal(t, &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}),
		}},
		"lease": {DeleteBytes: deleteBytes, Body: &kvpb.Command_LeaseRevoke{LeaseRevoke: &kvpb.LeaseRevoke{Id: 7}}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newBulkWorld(t, 100)
			w.do(&kvpb.Command{Body: &kvpb.Command_LeaseGrant{LeaseGrant: &kvpb.LeaseGrant{Id: 7, Ttl: 10}}})
			for i := range keys {
				w.do(&kvpb.Command{
					Body: &kvpb.Command_Put{
						Put: marshal(t, &pb.PutRequest{
							Key:   fmt.Appendf(nil, "k%04d", i),
							Value: []byte("v"),
							Lease: 7,
						}),
					},
				})
			}
			w.largest = 0
			answers := w.do(cmd)
			at := w.machine.Counters().Revision
			if n := w.read(all).Count; n != 0 {
				t.Fatalf("after the first entry: got %d visible keys, want none", n)
			}
			sum := w.hash(at)
			w.do(put(t, "k0001", "new"))
			entries := 0
			for w.machine.View().Bulk != nil {
				entries++
				answers = append(answers, w.do(apply.ContinueDelete(w.machine.View().Bulk, deleteBytes))...)
				if n := w.read(all).Count; n != 1 {
					t.Fatalf("after %[2]d entries: got %[1]d visible keys, want only the new one", n, entries)
				}
			}
			if w.largest > most || entries < 10 {
				t.Errorf("got %d entries with an effect of up to %d bytes, want at most %d", entries, w.largest, most)
			}
			if got := w.hash(at); got != sum {
				t.Errorf("hash at revision %d: got %[3]x after all tombstones are written, want %[2]x", at, sum, got)
			}
			for _, a := range answers {
				if resp, ok := a.Response.(*pb.DeleteRangeResponse); ok &&
					(resp.Deleted != keys || resp.Header.Revision != int64(at)) {
					t.Errorf("got response %v, want %d deleted keys at revision %d", resp, keys, at)
				}
			}
			if w.do(&kvpb.Command{
				Body: &kvpb.Command_ContinueDelete{ContinueDelete: &kvpb.ContinueDelete{Revision: int64(at)}},
			})[0].Err == nil {
				t.Error("a late continuation was accepted")
			}
		})
	}
}

// split splits the range at a key, and returns the right part.
func (w *bulkWorld) split(key string, id base.RangeID) *bulkWorld {
	w.Helper()
	cmd, err := apply.Split(w.machine.Descriptor(), []byte(key), id)
	must(w, err)
	w.mustApply(cmd)
	right := &bulkWorld{T: w.T, replica: &replica{eng: w.eng, node: 1}, index: apply.InitialIndex}
	right.load(w, id)
	return right
}

// merge merges the range with its right neighbour.
func (w *bulkWorld) merge(right *bulkWorld) {
	w.Helper()
	frozen := right.mustApply(freeze(right.machine.Descriptor(), w.machine.Descriptor())).(*kvpb.FreezeResponse).Right
	w.mustApply(merge(w.machine.Descriptor().Generation, frozen))
	w.mustApply(subsumed(w.machine.Descriptor().Generation))
}

// admit attaches a lease to the range, and puts keys with it.
func (w *bulkWorld) admit(home *bulkWorld, lease, granted int64, held ...string) {
	w.Helper()
	d := w.machine.Descriptor()
	span := &kvpb.LeaseSpan{Start: d.Start, End: d.End}
	home.mustApply(leaseAddSpan(lease, span))
	w.mustApply(leaseAttach(&kvpb.LeaseAttach{
		Key:              []byte(held[0]),
		Id:               lease,
		GrantedRevision:  granted,
		ObservedRevision: int64(w.machine.Counters().Revision),
		Span:             span,
	}))
	for _, key := range held {
		w.mustApply(leasePut(w, key, "v", lease, false))
	}
}

// applyAfterDeletions applies a command that deletes one key per entry, after pending bulk deletions.
func (w *bulkWorld) applyAfterDeletions(cmd *kvpb.Command) proto.Message {
	w.Helper()
	for {
		again := proto.CloneOf(cmd)
		again.DeleteBytes = 1
		out := w.do(again)[0]
		var busy *base.Throttled
		if !errors.As(out.Err, &busy) {
			must(w, out.Err)
			return out.Response
		}
		w.do(apply.ContinueDelete(w.machine.View().Bulk, 1))
	}
}

// TestDetachAfterMergeDuringBulkDelete: while a range is still deleting the keys of a lease, it is merged with a range
// that has other keys of the lease. A LeaseDetach deletes these, too.
func TestDetachAfterMergeDuringBulkDelete(t *testing.T) {
	left := newBulkWorldOf(t, "r9 ks9 [-∞, +∞) gen 1: 1@n1 next 2")
	right := left.split("d", 10)
	home := right.split("p", 11)
	lease := leaseAt("zzzzzzzz")
	granted := home.mustApply(leaseGrant(lease, 10)).(*kvpb.LeaseGrantResponse).Lease.GrantedRevision
	left.admit(home, lease, granted, "a", "b")
	right.admit(home, lease, granted, "e")
	spans := home.mustApply(leaseRevoke(&kvpb.LeaseRevoke{Id: lease})).(*kvpb.LeaseRevokeResponse).Lease.Spans
	left.applyAfterDeletions(leaseDetach("a", lease, granted))
	if left.machine.View().Bulk == nil {
		t.Fatal("LeaseDetach completed in one entry, want a bulk deletion")
	}
	left.merge(right)
	left.applyAfterDeletions(leaseDetach("d", lease, granted))
	home.mustApply(leaseRevoke(&kvpb.LeaseRevoke{Id: lease, GrantedRevision: granted, Detached: spans}))
	if resp := left.read(&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("f")}); len(resp.Kvs) > 0 {
		t.Errorf("keys without a lease: %v", resp.Kvs)
	}
}

// TestLeaseGrantedAgainDuringBulkDelete: a lease id is granted again, and the lease's anchor range is merged into a
// range that is still deleting keys of the previous lease. The new keys remain.
func TestLeaseGrantedAgainDuringBulkDelete(t *testing.T) {
	left := newBulkWorldOf(t, "r9 ks9 [-∞, +∞) gen 1: 1@n1 next 2")
	home := left.split("d", 10)
	lease := leaseAt("zzzzzzzz")
	granted := home.mustApply(leaseGrant(lease, 10)).(*kvpb.LeaseGrantResponse).Lease.GrantedRevision
	left.admit(home, lease, granted, "a", "b", "c")
	spans := home.mustApply(leaseRevoke(&kvpb.LeaseRevoke{Id: lease})).(*kvpb.LeaseRevokeResponse).Lease.Spans
	left.applyAfterDeletions(leaseDetach("a", lease, granted))
	home.mustApply(leaseRevoke(&kvpb.LeaseRevoke{Id: lease, GrantedRevision: granted, Detached: spans}))
	home.mustApply(leaseGrant(lease, 10))
	left.merge(home)
	left.mustApply(leasePut(t, "b", "new", lease, false))
	left.mustApply(leasePut(t, "bb", "new", lease, false))
	for left.machine.View().Bulk != nil {
		left.do(apply.ContinueDelete(left.machine.View().Bulk, 1))
	}
	all := &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("d")}
	if n := left.read(all).Count; n != 2 {
		t.Errorf("got %d keys, want the 2 new ones", n)
	}
	left.applyAfterDeletions(leaseRevoke(&kvpb.LeaseRevoke{Id: lease}))
	if resp := left.read(all); len(resp.Kvs) > 0 {
		t.Errorf("keys without a lease: %v", resp.Kvs)
	}
}
