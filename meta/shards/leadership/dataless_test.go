package leadership

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
)

func TestEpochsRiseWhenDatalessGroupIsCreatedAgain(t *testing.T) {
	epoch := func(created time.Time, term uint64) uint64 {
		settings := &metapb.ShardSettings{Dataless: true, EpochBase: EpochBase(created.UnixMicro())}
		return Epoch(&metapb.RangeDescriptor{Shard: settings}, term)
	}
	for _, year := range []int{2026, 2317} {
		created := time.Date(year, 1, 1, 0, 0, 0, 0, time.UTC)
		if old, next := epoch(created, 1000), epoch(created.Add(time.Minute), 1); next <= old {
			t.Errorf("in %d, the new group starts at epoch %d, want more than %d", year, next, old)
		}
	}
}
