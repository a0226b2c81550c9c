package shards

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/shard"
)

func TestLeadWaitsWhileCopyProgresses(t *testing.T) {
	for name, c := range map[string]struct {
		left []int64 // bytes left to copy at each reading; the last value repeats
		want time.Duration
	}{
		"no copy":       {[]int64{0}, longCallTimeout},
		"stalled copy":  {[]int64{9}, 2 * longCallTimeout},
		"copy advances": {[]int64{9, 8, 7}, 4 * longCallTimeout},
	} {
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			awaitStall(t.Context(), func() []shard.Follower {
				return []shard.Follower{
					{Replica: 2, BytesLeft: c.left[min(int(time.Since(start)/longCallTimeout), len(c.left))-1]},
				}
			})
			if got := time.Since(start); got != c.want {
				t.Errorf("%s: gave up after %s, want %s", name, got, c.want)
			}
		})
	}
}
