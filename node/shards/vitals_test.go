package shards

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/nodepb"
)

func TestRestartedWorkMakesNoProgress(t *testing.T) {
	var p progress
	now := time.Now()
	for i, step := range []struct {
		done int64 // negative: the copy works
		want bool
	}{
		{0, false}, {50, true}, {50, false}, {10, false}, {50, false}, {51, true}, {-1, false}, {10, true},
	} {
		now = now.Add(progressTimeout)
		clone := &metapb.Condition{Kind: "clone", Effect: metapb.Effect_EFFECT_UNFIT, Done: step.done, Total: 100}
		if step.done < 0 {
			clone = &metapb.Condition{Kind: "notice"}
		}
		p.mark([]*metapb.Condition{clone}, now)
		if clone.Progressing != step.want {
			t.Errorf("step %d, done %d: got progressing=%t, want %t", i, step.done, clone.Progressing, step.want)
		}
	}
}

func TestFollowerThatDoesNotCatchUpIsStuck(t *testing.T) {
	at := func(offset uint64, bytes int64) *nodepb.CheckCopyResponse {
		return &nodepb.CheckCopyResponse{Position: &metapb.ShardPosition{Epoch: 1, Offset: offset}, Bytes: bytes}
	}
	var g lag
	for _, step := range []struct {
		name      string
		answer    *nodepb.CheckCopyResponse
		bytesLeft int64
		want      bool
	}{
		{"first answer", at(5, 100), 70, true},
		{"the leader writes more", at(5, 100), 80, false},
		{"slower than the leader", at(6, 100), 90, true},
		{"no answer", nil, 90, false},
		{"data deleted", at(0, 0), 90, false},
		{"copied again up to the same place", at(6, 100), 70, false},
		{"snapshot grows", at(6, 101), 90, true},
		{"leader has sent more", at(6, 101), 69, true},
		{"crash recovery", &nodepb.CheckCopyResponse{OfCopy: []*metapb.Condition{{Progressing: true}}}, 90, true},
	} {
		if got := g.advance(step.answer, step.bytesLeft); got != step.want {
			t.Errorf("%s: got progress=%t, want %t", step.name, got, step.want)
		}
	}
}
