package checks

import (
	"testing"

	"github.com/cairndb/cairn/shard"
)

func TestStandbyIsUnfitOnlyIfPrimaryReachesAnother(t *testing.T) {
	closed := &peerProbe{isClosed: true, finding: shard.Condition{Effect: shard.Unfit}}
	for other, want := range map[*peerProbe]shard.Effect{{}: shard.Unfit, closed: shard.Degraded} {
		if got := findingOf(closed, map[uint64]*peerProbe{1: closed, 2: other}).Effect; got != want {
			t.Errorf("beside %+v: got %s, want %s", other, got, want)
		}
	}
}
