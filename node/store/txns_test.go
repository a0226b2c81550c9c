package store

import (
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/raftgroup"
)

// A resolve is answered when its intent is executed. If only other replicas will do that, it fails at once.
func TestWaitingResolveEndsWithItsReplica(t *testing.T) {
	for name, end := range map[string]func(*splitNode){
		"removal": func(n *splitNode) { n.store.unpublishReplica(leftRange) },
		"snapshot": func(n *splitNode) {
			b := n.eng.NewBatch()
			defer b.Close()
			must(n.t, errors.Join(b.Delete(keys.RangeTxnIntent(leftRange)), b.CommitNoSync(), n.store.load(leftRange)))
		},
	} {
		t.Run(name, func(t *testing.T) {
			n := newSplitNode(t, func(engine.Writer) {})
			for seq := range uint64(2) {
				c := &kvpb.TxnPrepare{Id: &kvpb.TxnID{Node: 2, Seq: seq}, Mode: kvpb.PrepareMode_PREPARE_MODE_SHARED}
				must(t, n.propose(leftRange, &kvpb.Command{Body: &kvpb.Command_TxnPrepare{TxnPrepare: c}}))
			}
			c := &kvpb.TxnResolve{Id: &kvpb.TxnID{Node: 2, Seq: 1}, Outcome: &kvpb.TxnOutcome{Revision: 5000}}
			data := body(t, &kvpb.Command{Body: &kvpb.Command_TxnResolve{TxnResolve: c}})
			unanswered := errors.New("no answer")
			got := unanswered
			n.store.Enqueue(raftgroup.Proposal{Range: leftRange, Data: data}, base.Never,
				func(_ proto.Message, err error) { got = err })
			n.turn()
			if got != unanswered {
				t.Fatalf("behind an undecided intent: got %v, want no answer", got)
			}
			end(n)
			if n.store.RecoverTxns(func(txn.Unfinished, func()) {}) {
				t.Error("the store still tracks the intents")
			}
			if _, ok := errors.AsType[*base.Ambiguous](got); !ok {
				t.Errorf("got %v, want a *base.Ambiguous", got)
			}
		})
	}
}
