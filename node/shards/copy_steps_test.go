package shards

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/api/metapb"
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

// The step Lead grants the right to serve when it ends, which may be after the replica was destroyed.
func TestOutdatedCopyStopsServing(t *testing.T) {
	h := &host{ctx: t.Context()}
	c := newLocalCopy(h, newRegistry(h, nil /* newCopy */), nil /* reporter */, &metapb.ShardCopy{KeyspaceId: 100})
	c.group = &localGroup{}
	c.removed = true
	c.setServing(&servingRight{epoch: 1, term: 1})
	if _, err := c.step(); err != nil || c.serving.Load() != nil {
		t.Errorf("got the right %v, error %v; want neither", c.serving.Load(), err)
	}
}
