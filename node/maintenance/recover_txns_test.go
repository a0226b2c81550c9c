package maintenance

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/recovery"
)

// The other ranges of a committed transaction execute their parts, so the recovered range must execute its part too.
func TestRecoveryExecutesCommittedIntents(t *testing.T) {
	prepare := func(seq uint64, key string) *kvpb.Command {
		return &kvpb.Command{Body: &kvpb.Command_TxnPrepare{TxnPrepare: &kvpb.TxnPrepare{
			Id:   &kvpb.TxnID{Node: 2, Seq: seq},
			Part: putAfter(t, key, "a", 9).GetTxn(),
			Mode: kvpb.PrepareMode_PREPARE_MODE_SHARED,
		}}}
	}
	commit := func(seq uint64, others ...[]byte) *kvpb.Command {
		return &kvpb.Command{Body: &kvpb.Command_TxnResolve{TxnResolve: &kvpb.TxnResolve{
			Id:      &kvpb.TxnID{Node: 2, Seq: seq},
			Outcome: &kvpb.TxnOutcome{Revision: 5000, Ops: []uint32{0}},
			Others:  others,
		}}}
	}
	abort := &kvpb.AbortMerge{ExpectedGeneration: surveyed(t, stoppedStore(t)).Replicas[1].Descriptor_.Generation}
	change := &kvpb.Command{Body: &kvpb.Command_AbortMerge{AbortMerge: abort}}
	for name, log := range map[string][]*kvpb.Command{
		"behind an undecided intent":       {prepare(1, "b"), prepare(2, "c"), commit(2)},
		"anchor that has only its record":  {prepare(1, "b"), prepare(2, "c"), commit(2, []byte("z"))},
		"after a change of the descriptor": {prepare(2, "c"), change, commit(2)},
	} {
		t.Run(name, func(t *testing.T) {
			dir := stoppedStore(t)
			appendUnapplied(t, dir, 100, log...)
			plan, err := recovery.Plan([]*clusterpb.Survey{surveyed(t, dir)}, []base.NodeID{2, 3})
			must(t, err)
			_, err = ApplyRecovery(dir, plan, false, slog.New(slog.DiscardHandler))
			must(t, err)
			if got, want := recoveredText(t, dir, 100), "keys a c m"; !strings.HasSuffix(got, want) {
				t.Errorf("got %s, want %s", got, want)
			}
			v, err := apply.ReadView(openStore(t, dir), 100)
			if err != nil || v.Intents != nil || v.Counters.Revision <= 5000 {
				t.Errorf("got %+v, error %v; want no intents, and a revision above 5000", v, err)
			}
		})
	}
}
