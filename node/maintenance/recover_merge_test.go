package maintenance

import (
	"log/slog"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/store"
)

// storeBeforeMerge is like stoppedStore, but the keys from k on are in r101, which is frozen. It also returns the
// command that merges r101 into r100.
func storeBeforeMerge(t *testing.T) (dir string, merge *kvpb.Merge) {
	t.Helper()
	dir = stoppedStore(t)
	eng, _, err := OpenStopped(dir, false /* readOnly */, slog.New(slog.DiscardHandler))
	must(t, err)
	left, err := apply.LoadDescriptor(eng, 100)
	must(t, err)
	right := desc.Clone(left)
	left.End, right.Start, right.RangeId = []byte("k"), []byte("k"), 101
	right, err = desc.Freeze(left, right)
	must(t, err)
	b := eng.NewIndexedBatch()
	must(t, store.WriteReplica(b, right, 1))
	must(t, apply.SplitOff(b, 100, right))
	wait, err := b.CommitSync()
	must(t, err)
	must(t, wait())
	must(t, eng.Close())
	frozen := &kvpb.FrozenRange{Descriptor_: right, AppliedIndex: apply.InitialIndex, Revision: 20, Compacted: -1}
	return dir, &kvpb.Merge{ExpectedGeneration: left.Generation, Right: frozen}
}

func TestRecoveryKeepsWritesThatFollowUnappliedMerge(t *testing.T) {
	const kept, absent = `lease holds ["m"], keys a b m x`, `lease holds ["m"], keys a m`
	tests := map[string]struct {
		otherSurvivor, rejected, givenUp bool
		want                             string
	}{
		"one survivor": {want: kept},
		"another survivor has a longer log of r101": {otherSurvivor: true, want: kept},
		"the range has rejected the merge":          {rejected: true, want: absent},
		"a later leader has given up the merge":     {givenUp: true, want: absent + " y"},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			dir, merge := storeBeforeMerge(t)
			frozen := merge.Right.Descriptor_
			var others []*clusterpb.Replica
			if tt.otherSurvivor {
				others = append(others, &clusterpb.Replica{Descriptor_: frozen, LastTerm: 9, LastIndex: 99})
			}
			if tt.rejected {
				merge.ExpectedGeneration--
			}
			if tt.givenUp {
				replicas := surveyed(t, dir).Replicas // in no particular order
				i := slices.IndexFunc(replicas, func(r *clusterpb.Replica) bool { return r.Descriptor_.RangeId == 100 })
				left, err := desc.AbortMerge(replicas[i].Descriptor_)
				must(t, err)
				unfreeze := &kvpb.Unfreeze{ExpectedGeneration: frozen.Generation, Left: left}
				appendUnapplied(t, dir, 101,
					&kvpb.Command{Body: &kvpb.Command_Unfreeze{Unfreeze: unfreeze}}, putAfter(t, "y", "m", 9))
			}
			appendUnapplied(t, dir, 100, &kvpb.Command{Body: &kvpb.Command_Merge{Merge: merge}},
				putAfter(t, "x", "m", 9), putAfter(t, "b", "x", 21))
			recoverBeside(t, dir, nil /* indexed */, others...)
			got := recoveredText(t, dir, 101)
			const recovered = "r101 ks107 [k, +∞) gen 1000006: 1000004@n1"
			if !strings.HasPrefix(got, recovered) || !strings.HasSuffix(got, tt.want) {
				t.Errorf("got %s, want r101 on n1, where the %s", got, tt.want)
			}
			if got := recoveredText(t, dir, 100); !strings.HasPrefix(got, "r100 ks107 [-∞, k) gen 1000005") {
				t.Errorf("got %s, want r100 with its keys before the merge", got)
			}
		})
	}
}
