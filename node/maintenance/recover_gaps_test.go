package maintenance

import (
	"log/slog"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/recovery"
	"github.com/cairndb/cairn/node/store"
)

// newerRange returns a replica on n4 of a range that the store of stoppedStore has never heard of.
func newerRange(id base.RangeID, start, end string) *clusterpb.Replica {
	d := store.FirstDescriptor(id, sharded, 4)
	d.Start, d.End, d.Generation = []byte(start), []byte(end), 9
	return &clusterpb.Replica{Descriptor_: d, ReplicaId: 1, LastTerm: 9}
}

// recoverBeside recovers the store in dir together with n4, which has the given replicas and index entries. It applies
// the plan twice.
func recoverBeside(t *testing.T, dir string, indexed []*metapb.RangeDescriptor, replicas ...*clusterpb.Replica) {
	t.Helper()
	other := &clusterpb.Survey{ClusterId: 7, NodeId: 4, Replicas: replicas, Indexed: indexed}
	plan, err := recovery.Plan([]*clusterpb.Survey{surveyed(t, dir), other}, []base.NodeID{2, 3})
	must(t, err)
	for _, dryRun := range []bool{true, false, false} {
		_, err = ApplyRecovery(dir, plan, dryRun, slog.New(slog.DiscardHandler))
		must(t, err)
	}
}

// The survivor has missed two splits. The middle range has survived elsewhere, but the last one is lost.
func TestRecoveryKeepsLastCopyOfKeysBehindNewerRange(t *testing.T) {
	lost := store.FirstDescriptor(102, sharded, 2)
	lost.Start, lost.Generation = []byte("l"), 9
	for name, replicas := range map[string][]*clusterpb.Replica{
		"the replica continues":    {newerRange(101, "c", "l")},
		"its range has removed it": {newerRange(100, "", "c"), newerRange(101, "c", "l")},
	} {
		t.Run(name, func(t *testing.T) {
			dir := stoppedStore(t)
			appendUnapplied(t, dir, 100, putAfter(t, "d", "a", 9), putAfter(t, "x", "a", 9))
			recoverBeside(t, dir, []*metapb.RangeDescriptor{lost}, replicas...)
			got := recoveredText(t, dir, 102)
			want := `r102 ks107 [l, +∞) gen 1000009: 1000002@n1 next 1000003, lease holds ["m"], keys a `
			if !strings.HasPrefix(got, want) || !strings.HasSuffix(got, " m x") {
				t.Errorf("got\n%s, want\n%s… m x", got, want)
			}
		})
	}
}

func TestRecoveryFinishesBulkDeletionBeforeItDividesRange(t *testing.T) {
	dir := stoppedStore(t)
	all := &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("z")}
	deletion := &kvpb.Command{DeleteBytes: 1, Body: &kvpb.Command_DeleteRange{DeleteRange: marshal(t, all)}}
	appendUnapplied(t, dir, 100, putAfter(t, "x", "a", 9), deletion)
	lost := store.FirstDescriptor(102, sharded, 2)
	lost.Start, lost.Generation = []byte("l"), 9
	recoverBeside(t, dir, []*metapb.RangeDescriptor{lost}, newerRange(101, "c", "l"))
	eng := openStore(t, dir)
	v, err := apply.ReadView(eng, 102)
	must(t, err)
	resp, err := eval.Range(eng, v.Env(), &pb.RangeRequest{Key: []byte("l"), RangeEnd: []byte("z")})
	if err != nil || len(resp.Kvs) > 0 {
		t.Errorf("got %v and the error %v, want no key", resp, err)
	}
}

// The commit of a transaction follows a change of the descriptor, and the range has to shrink.
func TestShrinkingRecoveryExecutesCommittedIntent(t *testing.T) {
	dir := stoppedStore(t)
	id := &kvpb.TxnID{Node: 2, Seq: 1}
	prepare := &kvpb.TxnPrepare{
		Id: id, Part: putAfter(t, "b", "a", 9).GetTxn(), Mode: kvpb.PrepareMode_PREPARE_MODE_SHARED,
	}
	change := &kvpb.AbortMerge{ExpectedGeneration: surveyed(t, dir).Replicas[1].Descriptor_.Generation}
	commit := &kvpb.TxnResolve{Id: id, Outcome: &kvpb.TxnOutcome{Revision: 5000, Ops: []uint32{0}}}
	appendUnapplied(t, dir, 100,
		&kvpb.Command{Body: &kvpb.Command_TxnPrepare{TxnPrepare: prepare}},
		&kvpb.Command{Body: &kvpb.Command_AbortMerge{AbortMerge: change}},
		&kvpb.Command{Body: &kvpb.Command_TxnResolve{TxnResolve: commit}})
	recoverBeside(t, dir, nil, newerRange(101, "k", ""))
	if got, want := recoveredText(t, dir, 100), "keys a b"; !strings.HasSuffix(got, want) {
		t.Errorf("got %s, want %s", got, want)
	}
}

// The leader has rejected the write of x, which followed the split. So the write of b has had the revision 21.
func TestRecoveryRejectsWritesThatFollowedTheirSplit(t *testing.T) {
	dir := stoppedStore(t)
	split, err := apply.Split(surveyed(t, dir).Replicas[1].Descriptor_, []byte("k"), 101)
	must(t, err)
	appendUnapplied(t, dir, 100, split, putAfter(t, "x", "m", 9), putAfter(t, "b", "a", 9), putAfter(t, "c", "b", 21))
	recoverBeside(t, dir, nil)
	if got, want := recoveredText(t, dir, 100), "keys a b c m"; !strings.HasSuffix(got, want) {
		t.Errorf("got %s, want %s", got, want)
	}
}
