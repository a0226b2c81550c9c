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

// A node can be alive but slow. The scheduler then moves its leaders away first, and its replicas later. Slow means far
// slower than the other nodes, not above a fixed limit: if all disks are slow, no other node is better. So by each
// measure, at most half of the nodes are ever slow.

// measures are the values that are compared, each with a floor below which no node is slow.
var measures = [...]struct {
	value      func(*metapb.NodeLoad) int64
	floor      time.Duration
	roundTrips time.Duration // a count: floor grows by this many round trips to the farthest peer
	format     string
}{
	{(*metapb.NodeLoad).GetSyncMicros, slowSync, 0, "disk syncs take %s"},
	{(*metapb.NodeLoad).GetPutMicros, slowPut, 4, "writes that it leads take %s"},
	{(*metapb.NodeLoad).GetLateMicros, slowTimerDelay, 0, "timers fire %s late"},
}

// slowness is the state of a node for each measure.
type slowness [len(measures)]measurement

// measurement is one measure of one node over time.
type measurement struct {
	// overSince is when the value reached the threshold, and underSince when it fell below half of the threshold. Each
	// is Never while its condition does not hold.
	overSince, underSince base.Instant
	slowSince             base.Instant // when the node became slow; 0 if it is not slow
	value, median         int64        // the last values that reached half of the threshold, in microseconds
}

// reason returns why the node counts as slow, or "".
func (s *slowness) reason(now base.Instant) string {
	var parts []string
	for i, w := range s {
		if w.slowSince == 0 {
			continue
		}
		text := fmt.Sprintf(measures[i].format, formatMicros(w.value))
		if w.median > 0 {
			text += fmt.Sprintf(", %d times the median of %s", w.value/w.median, formatMicros(w.median))
		}
		if w.underSince != base.Never { // the node has recovered, or has no work by which to tell
			parts = append(parts, fmt.Sprintf("not at present, but recently (%s)", text))
			continue
		}
		parts = append(parts, fmt.Sprintf("%s, for %s", text, formatDuration(now.Sub(w.slowSince))))
	}
	return strings.Join(parts, "; ")
}

// updateSlow compares the reported values of all nodes.
func (t *Table) updateSlow(now base.Instant) {
	ids := slices.Sorted(maps.Keys(t.nodes))
	for i, m := range measures {
		values := make([]int64, 0, len(ids))
		for _, id := range ids {
			if n := t.nodes[id]; isMember(n.record) && t.hasRecentHeartbeat(now, n) && n.heartbeat.Load != nil {
				values = append(values, m.value(n.heartbeat.Load))
			}
		}
		slices.Sort(values)
		for _, id := range ids {
			n := t.nodes[id]
			switch {
			case !isMember(n.record):
				n.slow[i] = measurement{overSince: base.Never, underSince: base.Never}
			case t.hasRecentHeartbeat(now, n) && n.heartbeat.Load != nil && len(values) > 1:
				value := m.value(n.heartbeat.Load)
				n.slow[i].observe(now, value, medianOfOthers(values, value), m.floor+m.roundTrips*n.maxRoundTrip())
			}
		}
	}
}

// maxRoundTrip returns the round trip to the node's farthest peer.
func (n *node) maxRoundTrip() (d time.Duration) {
	for _, peer := range n.heartbeat.Heard {
		d = max(d, time.Duration(peer.DistanceMicros)*time.Microsecond)
	}
	return d
}

// medianOfOthers returns the lower median of sorted, after removing one occurrence of value.
func medianOfOthers(sorted []int64, value int64) int64 {
	own, _ := slices.BinarySearch(sorted, value)
	at := (len(sorted) - 2) / 2
	if at >= own {
		at++
	}
	return sorted[at]
}

// observe records a new value. Recovering takes longer than becoming slow, so that leaders do not move back and forth.
func (w *measurement) observe(now base.Instant, value, median int64, floor time.Duration) {
	bound := max(floor.Microseconds(), slowFactor*median)
	if value >= bound/2 {
		w.value, w.median = value, median
	}
	w.overSince = heldSince(w.overSince, now, value >= bound)
	w.underSince = heldSince(w.underSince, now, value < bound/2)
	switch {
	case w.slowSince == 0 && value >= bound && now.Sub(w.overSince) >= slowAfter:
		w.slowSince = w.overSince
	case w.slowSince != 0 && value < bound/2 && now.Sub(w.underSince) >= slowClearAfter:
		w.slowSince = 0
	}
}

// heldSince returns the time since which a condition has held without interruption, or Never if it does not hold now.
// since is the previous result.
func heldSince(since, now base.Instant, holds bool) base.Instant {
	switch {
	case !holds:
		return base.Never
	case since == 0 || since == base.Never:
		return now
	}
	return since
}

// formatMicros formats microseconds for display.
func formatMicros(n int64) string {
	d := time.Duration(n) * time.Microsecond
	if d >= 10*time.Millisecond {
		return d.Round(time.Millisecond).String()
	}
	return d.Round(10 * time.Microsecond).String()
}
