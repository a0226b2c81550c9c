package liveness

import (
	"maps"
	"testing"
	"time"
)

func TestWrongClocks(t *testing.T) {
	at := func(d time.Duration) int64 { return time.Unix(1e9, 0).Add(d).UnixMicro() }
	readings := map[uint64]int64{
		1: at(0),
		2: at(time.Second),
		3: at(2 * time.Hour),
		4: at(-20 * time.Second),
		5: at(0),
		6: 0,
	}
	for window, want := range map[time.Duration]map[uint64]time.Duration{
		0:           {3: 2 * time.Hour, 4: -20 * time.Second},
		time.Minute: {3: 2 * time.Hour},
	} {
		if got := WrongClocks(readings, window); !maps.Equal(got, want) {
			t.Errorf("window %s: got %v, want %v", window, got, want)
		}
	}
}
