package leadership_test

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

func TestDiskIsSlowAfterTenSlowWritesInARow(t *testing.T) {
	const quick, slow = time.Millisecond, 300 * time.Millisecond
	var times leadership.SyncTimes
	var now base.Instant
	write := func(n int, took, pause, want time.Duration) {
		t.Helper()
		for range n {
			now = now.Add(pause + took)
			times.Observe(took, now)
		}
		if got := times.Slow(); got != want {
			t.Errorf("after %d writes of %s: got %s, want %s", n, took, got, want)
		}
	}
	write(9, slow, time.Second, 0)
	write(1, time.Minute, time.Second, slow)
	write(1, quick, time.Second, 0)
	write(9, slow, time.Second, 0)
	write(1, slow, time.Second, slow)
	write(20, slow, time.Minute, 0) // few writes wait for this disk
}
