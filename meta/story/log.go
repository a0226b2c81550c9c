package story

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
)

// Log holds the events that a reader has received, and remembers which ones it may have missed. The zero value is an
// empty log.
type Log struct {
	events []*clusterpb.Event // sorted by compareEvents, without duplicates
	gaps   []period           // in which events of any node may be missing
	// readAt is, for each node, when the reader last received its events. unreachable are the nodes that did not answer
	// the last request.
	readAt      map[uint64]int64
	unreachable []uint64
	lastRead    int64
}

// period is a closed interval of Unix microseconds.
type period struct{ from, until int64 }

const (
	ever    = math.MinInt64 / 2 // the halves leave room for adding margins
	forever = math.MaxInt64 / 2
)

// Add adds the responses to one request for all events, which was sent at the given time. The request must continue
// where the previous one has ended. The Log keeps the events, and does not modify them.
func (l *Log) Add(unixMicros int64, responses ...*clusterpb.ListEventsResponse) {
	if l.readAt == nil {
		l.readAt, l.lastRead = map[uint64]int64{}, ever
	}
	since := l.lastRead
	for _, node := range l.unreachable { // its response reaches further back
		since = min(since, l.readUntil(node))
	}
	l.unreachable = nil
	for _, resp := range responses {
		l.unreachable = append(l.unreachable, resp.GetUnreachable()...)
		for node := range resp.GetNext() {
			if !slices.Contains(resp.Unreachable, node) {
				l.readAt[node] = unixMicros
			}
		}
		missingUntil := resp.GetDiscardedUntilUnixMicros()
		if resp.GetOmitted() > 0 && len(resp.Events) > 0 {
			missingUntil = max(missingUntil, resp.Events[0].UnixMicros)
		}
		if missingUntil != 0 {
			l.addGap(period{min(since, missingUntil), missingUntil})
		}
		l.events = append(l.events, resp.GetEvents()...)
	}
	l.lastRead = unixMicros
	slices.SortFunc(l.events, compareEvents)
	l.events = slices.CompactFunc(l.events, func(a, b *clusterpb.Event) bool { return compareEvents(a, b) == 0 })
	if excess := len(l.events) - MaxEvents; excess > 0 {
		l.Forget(l.events[excess-1].UnixMicros)
	}
}

// Forget discards the events up to a time. A reader also calls it if it has not asked for them.
func (l *Log) Forget(unixMicros int64) {
	l.events = slices.DeleteFunc(l.events, func(e *clusterpb.Event) bool { return e.UnixMicros <= unixMicros })
	l.addGap(period{ever, unixMicros})
}

// addGap merges a gap with those that it overlaps, so that their number stays below that of the events.
func (l *Log) addGap(gap period) {
	var others []period
	for _, p := range l.gaps {
		if p.overlaps(gap) {
			gap = period{min(gap.from, p.from), max(gap.until, p.until)}
		} else {
			others = append(others, p)
		}
	}
	l.gaps = append(others, gap)
}

// readUntil returns the time up to which the log has the events of a node.
func (l *Log) readUntil(node uint64) int64 {
	if at, ok := l.readAt[node]; ok {
		return at
	}
	return ever
}

func compareEvents(a, b *clusterpb.Event) int {
	if a.UnixMicros != b.UnixMicros {
		return cmp.Compare(a.UnixMicros, b.UnixMicros)
	}
	return cmp.Or(cmp.Compare(a.NodeId, b.NodeId), cmp.Compare(a.Seq, b.Seq))
}

func (p period) overlaps(q period) bool { return p.from <= q.until && q.from <= p.until }
func (p period) contains(t int64) bool  { return p.from <= t && t <= p.until }
func (p period) widen(by int64) period  { return period{p.from - by, p.until + by} }

// EventID identifies an event in the cluster.
func EventID(e *clusterpb.Event) string { return fmt.Sprint(e.NodeId, "/", e.Seq) }
