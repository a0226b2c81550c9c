package liveness

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// ClockOffset is a wall clock minus this node's monotonic clock, in microseconds. It stays the same while both run, so
// an offset that was measured earlier shows at once that a wall clock has jumped.
type ClockOffset int64

// OffsetOf returns the offset of a wall clock that showed unixMicros at now.
func OffsetOf(unixMicros int64, now base.Instant) ClockOffset {
	return ClockOffset(unixMicros - int64(now)/1000)
}

// At returns what the wall clock shows at now, in Unix microseconds.
func (o ClockOffset) At(now base.Instant) int64 { return int64(o) + int64(now)/1000 }

func (o ClockOffset) near(other ClockOffset) bool {
	return int64(max(o-other, other-o)) <= clockTolerance.Microseconds()
}

// ClockRound is a comparison of this node's clock with those of some other nodes.
type ClockRound struct {
	Own    ClockOffset
	Others []ClockOffset // the clocks of the nodes that have answered
	Agreed []ClockOffset // ClusterTime.Agreed of those nodes, where they have one
	Silent int           // the number of nodes that have not answered
}

// ClusterTime is a node's knowledge of the time that a majority of the clocks show. It keeps the wrong clock of one
// node out of revisions, certificates and all other stored times (docs/design/ranges.md). The zero value knows nothing.
type ClusterTime struct {
	state  timeState
	offset ClockOffset
}

type timeState uint8

const (
	timeUnknown  timeState = iota // no other node has answered since the start
	timeAlone                     // there is no other clock to compare with
	timeDisputed                  // no majority is known; offset is that of the earliest clock
	timeAgreed                    // offset is that of the last majority
)

// Observe returns t updated with a round of comparisons. Not all nodes need have answered yet.
func (t ClusterTime) Observe(r ClockRound) ClusterTime {
	if len(r.Others) == 0 {
		if r.Silent == 0 {
			return ClusterTime{state: timeAlone}
		}
		return t
	}
	clocks := append([]ClockOffset{r.Own}, r.Others...)
	slices.Sort(clocks)
	median, votes := clocks[(len(clocks)-1)/2], 0
	for _, c := range clocks {
		if c.near(median) {
			votes++
		}
	}
	switch {
	case 2*votes > len(clocks)+r.Silent:
		return ClusterTime{timeAgreed, median}
	case t.state == timeAgreed:
		return t
	case len(r.Agreed) > 0:
		return ClusterTime{timeAgreed, slices.Min(r.Agreed)}
	case t.state == timeDisputed && r.Silent > 0: // the earliest clock may be one of the silent ones
		return ClusterTime{timeDisputed, min(t.offset, clocks[0])}
	}
	return ClusterTime{timeDisputed, clocks[0]}
}

// Known reports whether a round has had a result.
func (t ClusterTime) Known() bool { return t.state != timeUnknown }

// Agreed returns the offset of the last majority, if there was one.
func (t ClusterTime) Agreed() (ClockOffset, bool) { return t.offset, t.state == timeAgreed }

// Now returns this node's wall clock, unless a majority contradicts it. Then it returns the time of that majority.
func (t ClusterTime) Now(unixMicros int64, now base.Instant) int64 {
	if t.state == timeAgreed && !t.offset.near(OffsetOf(unixMicros, now)) {
		return t.offset.At(now)
	}
	return unixMicros
}

// Earliest is like Now, but errs towards the past while no majority is known: it returns the earliest of the disputed
// clocks, or 0 before any node has answered. Use it for decisions that cannot be undone, because a time that is too
// early merely delays them.
func (t ClusterTime) Earliest(unixMicros int64, now base.Instant) int64 {
	switch {
	case t.state == timeUnknown:
		return 0
	case t.state == timeDisputed && !t.offset.near(OffsetOf(unixMicros, now)):
		return min(unixMicros, t.offset.At(now))
	}
	return t.Now(unixMicros, now)
}

// Confirmed is like Now, but returns 0 unless a majority has agreed on the time, or there is no other clock. Use it to
// delete what has expired. Earliest does not suffice for that, because all clocks that have answered may be ahead.
func (t ClusterTime) Confirmed(unixMicros int64, now base.Instant) int64 {
	if t.state != timeAgreed && t.state != timeAlone {
		return 0
	}
	return t.Now(unixMicros, now)
}
