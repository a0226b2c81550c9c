package scheduler_test

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/meta/scheduler"
)

func TestPacerPausesOnlyWhileCopyingIsTheCause(t *testing.T) {
	type copies = map[uint32]int64
	large := func(reading uint32) copies { return copies{reading: 1 << 30} }
	for _, c := range []struct {
		name   string
		copies func(reading uint32) copies
		millis []time.Duration
		want   string // P: paused
	}{
		{"copying slows the clients", large, []time.Duration{20, 90, 20, 20, 20, 90}, ".PPP.P"},
		{"something else slows them", large, []time.Duration{20, 90, 90, 90, 90, 90}, ".PPP.."},
		{"the clients leave", large, []time.Duration{20, 90, 0}, ".P."},
		{"slower, but still fast", large, []time.Duration{1, 10}, ".."},
		{"nothing is copied", func(uint32) copies { return nil }, []time.Duration{20, 90}, ".."},
		{"small copies follow each other", func(reading uint32) copies { return copies{reading: 100} },
			[]time.Duration{20, 90}, ".."},
		{"a copy of unknown size lasts", func(uint32) copies { return copies{7: 0} }, []time.Duration{20, 90}, ".P"},
	} {
		var p scheduler.Pacer
		got := ""
		for i, ms := range c.millis {
			got += map[bool]string{false: ".", true: "P"}[p.Observe(ms*time.Millisecond,
				c.copies(uint32(i)), nil) != ""]
		}
		if got != c.want {
			t.Errorf("%s: got %s, want %s", c.name, got, c.want)
		}
	}
}
