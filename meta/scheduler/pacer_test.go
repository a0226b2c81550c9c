package scheduler_test

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/meta/scheduler"
)

func TestPacerPausesOnlyWhileCopyingIsTheCause(t *testing.T) {
	for _, c := range []struct {
		name    string
		copying bool
		millis  []time.Duration
		want    string // P: paused
	}{
		{"copying slows the clients", true, []time.Duration{20, 90, 20, 20, 20, 90}, ".PPP.P"},
		{"something else slows them", true, []time.Duration{20, 90, 90, 90, 90, 90}, ".PPP.."},
		{"the clients leave", true, []time.Duration{20, 90, 0}, ".P."},
		{"slower, but still fast", true, []time.Duration{1, 10}, ".."},
		{"nothing is copied", false, []time.Duration{20, 90}, ".."},
	} {
		var p scheduler.Pacer
		got := ""
		for _, ms := range c.millis {
			got += map[bool]string{false: ".", true: "P"}[p.Observe(ms*time.Millisecond, c.copying, nil) != ""]
		}
		if got != c.want {
			t.Errorf("%s: got %s, want %s", c.name, got, c.want)
		}
	}
}
