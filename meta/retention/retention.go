// Package retention implements etcd's automatic compaction, with the same modes and intervals, separately for each
// range. It does no I/O: it takes the state of a node's ranges, and returns the compactions that are due. Each node
// notes for itself when a range reached which revision, so a node that has just received its replica keeps the history
// for another whole retention period.
package retention

import (
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Mode is the unit of the retention.
type Mode string

// The modes of etcd.
const (
	Off      Mode = ""
	Periodic Mode = "periodic" // time
	Revision Mode = "revision" // revisions
)

// Policy is the amount of history to keep. The zero value keeps everything.
type Policy struct {
	Mode      Mode
	Period    time.Duration
	Revisions int64
}

// Parse parses etcd's --auto-compaction-mode and --auto-compaction-retention. In periodic mode a plain number means
// hours. 0 turns compaction off.
func Parse(mode, retention string) (Policy, error) {
	p := Policy{Mode: Mode(mode)}
	if p.Mode == Off {
		p.Mode = Periodic
	}
	n, err := strconv.ParseInt(retention, 10, 64)
	switch {
	case p.Mode != Periodic && p.Mode != Revision:
		return Policy{}, fmt.Errorf("unknown mode %q: use periodic or revision", mode)
	case retention == "" || err == nil && n == 0:
		return Policy{}, nil
	case err == nil && n < 0 || err != nil && p.Mode == Revision:
		return Policy{}, fmt.Errorf(
			"invalid retention %q: use a number of revisions or hours, or a duration such as 30m", retention)
	case err == nil && p.Mode == Revision:
		p.Revisions = n
		return p, nil
	case err == nil && n > int64(retentionMax/time.Hour):
		return Policy{}, fmt.Errorf("retention of %d hours is too long", n)
	case err == nil:
		p.Period = time.Duration(n) * time.Hour
	default:
		p.Period, err = time.ParseDuration(retention)
		if err != nil {
			return Policy{}, fmt.Errorf("invalid duration %q: use a number of hours, or a duration such as 30m",
				retention)
		}
	}
	if p.Period == 0 {
		return Policy{}, nil
	}
	if p.Period < RetentionMin || p.Period > retentionMax {
		return Policy{}, fmt.Errorf("retention must be between %s and %s, got %s", RetentionMin, retentionMax, p.Period)
	}
	return p, nil
}

// Range is the state of a range on this node.
type Range struct {
	ID                  base.RangeID
	TimestampRevisions  bool // revisions are microseconds since the cluster was created
	Follower            bool // another node leads the range, and compacts it
	Converted           bool // the keyspace was converted: only its newer revisions are timestamps
	Revision, Compacted base.Revision
}

// Ahead reports whether a timestamp revision is well ahead of micros, the time since the cluster was created. The range
// then increments its revision by one per write until the clock has caught up, so the age of a write cannot be derived
// from its revision.
func Ahead(rev base.Revision, micros int64) bool {
	return int64(rev)-micros > aheadSlack.Microseconds()
}

// Decision is a compaction that is due.
type Decision struct {
	ID       base.RangeID
	Revision base.Revision
}

// Keeper decides when to compact the ranges of one node. Create it with New.
type Keeper struct {
	policy Policy
	ranges map[base.RangeID]*rangeState
}

// rangeState is the state of a range between steps.
type rangeState struct {
	since           base.Instant  // time of the last compaction, or of the first step
	hasCompacted    bool          // a decision of this Keeper has been carried out
	samples         []sample      // past revisions, oldest first, reaching back one period
	pendingRevision base.Revision // the revision of the pending compaction; 0 if none
	pendingSince    base.Instant
	visited         bool // seen in this step
}

// sample is the revision of a range at a time.
type sample struct {
	takenAt base.Instant
	rev     base.Revision
}

// New returns a Keeper.
func New(p Policy) (*Keeper, error) {
	if p.Mode != Periodic && p.Mode != Revision || p.Mode == Periodic && p.Period <= 0 ||
		p.Mode == Revision && p.Revisions <= 0 {
		return nil, errors.New("retention: no policy")
	}
	return &Keeper{policy: p, ranges: make(map[base.RangeID]*rangeState)}, nil
}

// stepsPerPeriod is the number of steps per period, as in etcd.
const stepsPerPeriod = 10

// Interval returns the time between steps.
func (k *Keeper) Interval() time.Duration {
	if k.policy.Mode == Revision {
		return retentionRevisionInterval
	}
	return k.compactionInterval() / stepsPerPeriod
}

// compactionInterval returns the time between two compactions of a range.
func (k *Keeper) compactionInterval() time.Duration { return min(k.policy.Period, time.Hour) }

// Step returns the compactions that are due. micros is the time since the cluster was created. A compaction that fails
// or is not carried out is returned again by the next step.
func (k *Keeper) Step(now base.Instant, micros int64, ranges []Range) (due []Decision) {
	for i := range ranges {
		r := &ranges[i]
		rev := base.Revision(0)
		switch {
		case r.TimestampRevisions && k.policy.Mode == Periodic && Ahead(r.Revision, micros):
			rev = k.targetBySamples(now, r)
		case r.TimestampRevisions && k.policy.Mode == Periodic:
			rev = k.targetByTime(now, micros, r)
		case r.TimestampRevisions, r.Converted && k.policy.Mode == Revision:
			// A number of revisions has no useful meaning here.
		case k.policy.Mode == Periodic:
			rev = k.targetBySamples(now, r)
		default:
			rev = r.Revision - base.Revision(k.policy.Revisions)
		}
		if rev > 0 && rev > r.Compacted && !r.Follower {
			due = append(due, Decision{r.ID, rev})
		}
	}
	for id, s := range k.ranges {
		if !s.visited {
			delete(k.ranges, id) // it is no longer listed
		}
		s.visited = false
	}
	return due
}

// observe returns the state of a range in this step, after noting whether the last decision was carried out.
func (k *Keeper) observe(now base.Instant, r *Range) *rangeState {
	s := k.ranges[r.ID]
	if s == nil {
		s = &rangeState{since: now}
		k.ranges[r.ID] = s
	}
	s.visited = true
	if s.pendingRevision > 0 && r.Compacted >= s.pendingRevision {
		s.since, s.hasCompacted, s.pendingRevision = s.pendingSince, true, 0
	}
	return s
}

// targetByTime returns the revision at which to compact a range whose revisions are timestamps, or 0 if nothing is due.
// The compacted revision shows when the range was last compacted, even to a new leader. The exception is an idle range,
// whose compacted revision is that of its last write and may be much older. So targetByTime also checks the time of the
// last compaction that it remembers.
func (k *Keeper) targetByTime(now base.Instant, micros int64, r *Range) base.Revision {
	s := k.observe(now, r)
	s.samples = nil
	horizon := base.Revision(micros - (k.policy.Period + time.Microsecond - 1).Microseconds())
	if horizon-r.Compacted < base.Revision(k.compactionInterval().Microseconds()) ||
		s.hasCompacted && now.Sub(s.since) < k.compactionInterval() {
		return 0
	}
	rev := min(horizon, r.Revision) // an idle range is compacted up to its last write
	if rev > r.Compacted {
		s.pendingRevision, s.pendingSince = rev, now
	}
	return rev
}

// targetBySamples returns the revision at which to compact a range whose revisions count writes, or 0 if nothing is
// due. That is the revision that the range had one period ago.
func (k *Keeper) targetBySamples(now base.Instant, r *Range) base.Revision {
	s := k.observe(now, r)
	wait := k.policy.Period
	if s.hasCompacted {
		wait = k.compactionInterval()
	}
	s.samples = append(s.samples, sample{now, r.Revision})
	old := 0
	for old+1 < len(s.samples) && now.Sub(s.samples[old+1].takenAt) >= k.policy.Period {
		old++
	}
	s.samples = s.samples[old:]
	first := s.samples[0]
	if now.Sub(s.since) < wait || now.Sub(first.takenAt) < k.policy.Period || first.rev <= r.Compacted {
		return 0
	}
	s.pendingRevision, s.pendingSince = first.rev, now
	return first.rev
}
