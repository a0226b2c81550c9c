package retention

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Ages is what a Keeper needs to continue after a restart: for each range, its past revisions, oldest first. The time
// during which the node is down does not count, so no clock can make a compaction early.
type Ages map[base.RangeID][]Age

// Age states that a range reached a revision at least that long ago.
type Age struct {
	Revision base.Revision `json:"revision"`
	Age      time.Duration `json:"age"`
}

// Ages returns the ages of the revisions that are not compacted yet.
func (k *Keeper) Ages(now base.Instant, ranges []Range) Ages {
	out := Ages{}
	for _, r := range ranges {
		s := k.ranges[r.ID]
		if s == nil {
			continue
		}
		last := r.Compacted
		for _, x := range s.samples {
			if x.rev > last {
				out[r.ID], last = append(out[r.ID], Age{x.rev, now.Sub(x.takenAt)}), x.rev
			}
		}
	}
	return out
}

// Restore continues from the result of Ages. Call it before the first Step.
func (k *Keeper) Restore(now base.Instant, ages Ages) {
	for id, revisions := range ages {
		s := &rangeState{since: now}
		for _, a := range revisions {
			s.since = min(s.since, now.Add(-a.Age))
			s.samples = append(s.samples, sample{now.Add(-a.Age), a.Revision})
		}
		k.ranges[id] = s
	}
}
