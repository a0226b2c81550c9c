package base

import (
	"math"
	"testing"
	"time"
)

func TestBackoffDoublesUpToMax(t *testing.T) {
	b := Backoff{Min: 3, Max: 25}
	var pause time.Duration
	for failures, want := range []time.Duration{0, 3, 6, 12, 24, 25, 25} {
		if got := b.After(failures); got != want || pause != want {
			t.Errorf("%d failures: got %d from After and %d from Next, want %d", failures, got, pause, want)
		}
		pause = b.Next(pause)
	}
}

func TestBackoffDoesNotOverflow(t *testing.T) {
	b := Backoff{Min: time.Second, Max: math.MaxInt64}
	if got := b.After(math.MaxInt); got != b.Max {
		t.Errorf("got %v, want %v", got, b.Max)
	}
}
