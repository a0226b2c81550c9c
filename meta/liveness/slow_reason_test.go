package liveness

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// A slow node loses its leaders, and then reports a latency of 0.
func TestSlowNodeWithoutWritesKeepsItsEvidence(t *testing.T) {
	var s slowness
	writes, start := &s[1], base.Instant(time.Hour)
	writes.observe(start, 2_000_000, 2_000, slowPut)
	now := start.Add(slowAfter)
	writes.observe(now, 2_000_000, 2_000, slowPut)
	writes.observe(now, 0, 2_000, slowPut)
	const want = "not at present, but recently (writes that it leads take 2s, 1000 times the median of 2ms)"
	if got := s.reason(now); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
