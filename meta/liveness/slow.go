package liveness

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// A node can be alive but slow. Its leaders move first, its replicas later. Slow means far slower than the other nodes,
// not above a fixed limit: if all disks are slow, no other place is better. So by each measure, at most half of the
// nodes are ever slow.

// measures are the values that are compared, each with a floor below which no node is slow.
var measures = [...]struct {
	of         func(*metapb.NodeLoad) int64
	floor      time.Duration
	roundTrips time.Duration // to the farthest peer, which raise the floor
	format     string
}{
	{(*metapb.NodeLoad).GetSyncMicros, slowSync, 0, "disk syncs take %s"},
	{(*metapb.NodeLoad).GetPutMicros, slowPut, 4, "writes that it leads take %s"},
	{(*metapb.NodeLoad).GetLateMicros, slowLate, 0, "timers fire %s late"},
}

// slowness is the state of a node for each measure.
type slowness [len(measures)]measurement

// measurement is one measure of one node over time.
type measurement struct {
	over, under   base.Instant // since when the value is above the bound, or below half of it; Never if it is not
	since         base.Instant // since when the node is slow; 0 if it is not
	value, median int64        // the last values, in microseconds
}

// reason returns why the node counts as slow, or "".
func (s *slowness) reason(now base.Instant) string {
	var parts []string
	for i, w := range s {
		if w.since == 0 {
			continue
		}
		text := fmt.Sprintf(measures[i].format, micros(w.value))
		if w.median > 0 && w.value >= 2*w.median { // it may be recovering
			text += fmt.Sprintf(", %d times the median of %s", w.value/w.median, micros(w.median))
		}
		parts = append(parts, fmt.Sprintf("%s, for %s", text, formatDuration(now.Sub(w.since))))
	}
	return strings.Join(parts, "; ")
}

// updateSlow compares the reported values of all nodes.
func (t *Table) updateSlow(now base.Instant) {
	ids := slices.Sorted(maps.Keys(t.nodes))
	for i, m := range measures {
		values := make([]int64, 0, len(ids))
		for _, id := range ids {
			if n := t.nodes[id]; member(n.record) && t.fresh(now, n) && n.beat.Load != nil {
				values = append(values, m.of(n.beat.Load))
			}
		}
		slices.Sort(values)
		for _, id := range ids {
			n := t.nodes[id]
			switch {
			case !member(n.record):
				n.slow[i] = measurement{over: base.Never, under: base.Never}
			case t.fresh(now, n) && n.beat.Load != nil && len(values) > 1:
				value := m.of(n.beat.Load)
				n.slow[i].look(now, value, medianOfOthers(values, value), m.floor+m.roundTrips*n.farthest())
			}
		}
	}
}

// farthest returns the round trip to the node's farthest peer.
func (n *node) farthest() (d time.Duration) {
	for _, peer := range n.beat.Heard {
		d = max(d, time.Duration(peer.DistanceMicros)*time.Microsecond)
	}
	return d
}

// medianOfOthers returns the lower median of the sorted values, without one that equals value.
func medianOfOthers(sorted []int64, value int64) int64 {
	own, _ := slices.BinarySearch(sorted, value)
	at := (len(sorted) - 2) / 2
	if at >= own {
		at++
	}
	return sorted[at]
}

// look records a new value. Recovering takes longer than becoming slow, so that leaders do not move back and forth.
func (w *measurement) look(now base.Instant, value, median int64, floor time.Duration) {
	bound := max(floor.Microseconds(), slowFactor*median)
	w.value, w.median = value, median
	w.over = unbroken(w.over, now, value >= bound)
	w.under = unbroken(w.under, now, value < bound/2)
	switch {
	case w.since == 0 && value >= bound && now.Sub(w.over) >= slowAfter:
		w.since = w.over
	case w.since != 0 && value < bound/2 && now.Sub(w.under) >= slowClear:
		w.since = 0
	}
}

// unbroken returns since when a condition has held, or Never.
func unbroken(since, now base.Instant, is bool) base.Instant {
	switch {
	case !is:
		return base.Never
	case since == 0 || since == base.Never:
		return now
	}
	return since
}

// micros formats microseconds for display.
func micros(n int64) string {
	d := time.Duration(n) * time.Microsecond
	if d >= 10*time.Millisecond {
		return d.Round(time.Millisecond).String()
	}
	return d.Round(10 * time.Microsecond).String()
}
