package shards

import (
	"math"
	"testing"
	"time"
)

func TestLeaseOfServiceDoesNotWrapAround(t *testing.T) {
	for d, want := range map[time.Duration]uint32{-time.Second: 0, time.Second: 1e6, 2 * time.Hour: math.MaxUint32} {
		if got := leaseMicros(d); got != want {
			t.Errorf("leaseMicros(%s) = %d, want %d", d, got, want)
		}
	}
}
