package reshard

import (
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/policy"
)

// TriggerFacts is one measurement of a shard by its leader.
type TriggerFacts struct {
	Now    base.Instant
	Limits policy.SplitLimits
	Bytes  int64
	// Load is the average number of requests per second, and LatestLoad the number in the last second.
	Load, LatestLoad float64
	// SiblingLoad is the Load of the other result of the split that has created this shard. It counts only if
	// HasSibling is set, which means that this node leads that shard too.
	SiblingLoad float64
	HasSibling  bool
}

// TriggerAction is what the leader of a shard should attempt.
type TriggerAction int

// The actions.
const (
	NoAction TriggerAction = iota
	SplitByLoad
	SplitBySize
	MergeCold // offer a merge to each neighbor, and carry it out if one accepts
	numActions
)

// TriggerResult is the result of a TriggerAction.
type TriggerResult int

// The outcomes. Only after TriggerDone and TriggerFailed can clients have noticed the attempt.
const (
	TriggerDone     TriggerResult = iota
	TriggerBlocked                // a copy lags or moves, or another change is in progress
	TriggerDeclined               // the group has max_shards shards, or no neighbor accepts the merge
	TriggerNoKey                  // the storage knows no key at which a split helps
	TriggerFailed
)

// LoadSummary sums up the triggers of the shards of a group that one node leads.
type LoadSummary struct {
	SplitsBySize, SplitsByLoad, Merges uint64   // since the node has started
	Hot                                []uint32 // in ascending order
	Overdue                            int      // not counting the hot shards
}

// Triggers is the state of the triggers of one shard. Call OnLeading first. It is not safe for concurrent use.
type Triggers struct {
	facts    TriggerFacts
	triggers [numActions]trigger
	running  TriggerAction
	failures int // failed attempts so far

	promisedUntil base.Instant // a neighbor is about to merge with this shard
	overloadedAt  base.Instant // when the load was last above its limit
	hotReason     string       // why splits cannot spread the load, or ""
	splitByLoad   bool         // the latest attempt was SplitByLoad
	futileSplits  int          // consecutive futile splits that have led to this shard
	unjudged      bool         // a split has created this shard, and futileSplits does not include it yet
	fromLoadSplit bool         // that split was by load
}

// trigger is the state of one TriggerAction.
type trigger struct {
	since    base.Instant // since when its condition holds; base.Never if it does not
	retryAt  base.Instant
	obstacle string // why the latest attempt has changed nothing
}

// Successor returns the state for a result of this shard's split.
func (s *Triggers) Successor() Triggers {
	next := Triggers{futileSplits: s.futileSplits, unjudged: true, overloadedAt: s.overloadedAt}
	next.fromLoadSplit = s.splitByLoad
	return next
}

// OnLeading restarts the measurement at the start of an epoch. It keeps the pauses, because a failed attempt may itself
// end an epoch.
func (s *Triggers) OnLeading() {
	for a := range s.triggers {
		s.triggers[a].since = base.Never
	}
}

// Observe records a measurement, and returns the action that is due.
func (s *Triggers) Observe(f TriggerFacts) TriggerAction {
	s.facts = f
	overloaded := f.Limits.ByLoad && f.Load > f.Limits.Load
	s.triggers[SplitByLoad].observe(f.Now, overloaded)
	s.triggers[SplitBySize].observe(f.Now, f.Limits.BySize && f.Bytes > f.Limits.Bytes)
	s.triggers[MergeCold].observe(f.Now, f.Limits.Merge && f.isCold())
	switch {
	case overloaded:
		s.overloadedAt = f.Now
	case f.Now.Sub(s.overloadedAt) >= calmAfter:
		s.hotReason, s.futileSplits, s.unjudged, s.triggers[SplitByLoad].retryAt = "", 0, false, 0
	}
	if s.unjudged && s.remaining(SplitByLoad) <= 0 {
		s.judgeSplit()
	}
	if s.isBusy() {
		return NoAction
	}
	for a := SplitByLoad; a < numActions; a++ {
		if s.remaining(a) <= 0 && f.Now >= s.triggers[a].retryAt && (a != SplitByLoad || !f.peakIsOver()) {
			return a
		}
	}
	return NoAction
}

// Precedes reports whether a due action of this shard goes before that of another. First attempts come first, the most
// urgent one ahead. Repeated attempts take turns, so shards that cannot change never keep the others waiting.
func (s *Triggers) Precedes(a TriggerAction, other *Triggers, b TriggerAction) bool {
	if own, others := s.triggers[a].retryAt, other.triggers[b].retryAt; own != others {
		return own < others
	}
	return s.urgency() > other.urgency()
}

func (s *Triggers) urgency() float64 {
	return max(s.facts.Load/s.facts.Limits.Load, float64(s.facts.Bytes)/float64(s.facts.Limits.Bytes))
}

// Begin records the start of an action that Observe has returned, and returns its reason.
func (s *Triggers) Begin(a TriggerAction) (reason string) {
	s.running, s.splitByLoad = a, a == SplitByLoad
	if a == MergeCold {
		return "both shards were below a quarter of split_size and split_load for " +
			policy.FormatDuration(s.facts.Limits.MergeAfter)
	}
	return s.condition(a)
}

// End records the outcome of the running action, and the obstacle unless the outcome is TriggerDone.
func (s *Triggers) End(now base.Instant, o TriggerResult, obstacle string) {
	a, pause := s.running, recheck
	switch {
	case o == TriggerBlocked:
		pause = blockedRetry
	case o == TriggerFailed:
		pause = base.Backoff{Min: failureRetry, Max: failureRetry << maxDoublings}.After(s.failures + 1)
		s.failures++
	case o == TriggerNoKey && a == SplitByLoad:
		s.hotReason = obstacle
	case a == MergeCold:
		pause = 0
	}
	if a == MergeCold {
		pause = max(pause, s.facts.Limits.MergeAfter/offersPerPeriod)
	}
	s.running, s.triggers[a].retryAt, s.triggers[a].obstacle = NoAction, now.Add(pause), obstacle
}

// AcceptMerge answers the offer of a cold neighbor with the given size. It returns the reason if it declines. The
// smaller shard moves to the nodes of the larger one, whose leader runs the merge. Of two equal shards, the right one
// moves.
func (s *Triggers) AcceptMerge(bytes int64, fromLeft bool) error {
	switch {
	case s.triggers[MergeCold].since == base.Never:
		return errors.New("it is too large or too busy")
	case s.remaining(MergeCold) > 0:
		return errors.New("it has not been small and quiet for long enough")
	case s.facts.Bytes > bytes || s.facts.Bytes == bytes && !fromLeft:
		return errors.New("its own leader will start the merge")
	case s.isBusy():
		return errors.New("it is about to merge with another shard")
	}
	s.promisedUntil = s.facts.Now.Add(promiseTime)
	return nil
}

// Hot reports whether the load is above split_load, and splits cannot spread it.
func (s *Triggers) Hot() bool { return s.hotReason != "" }

// Overdue reports whether the shard is above a limit, and the latest attempt to split it has changed nothing.
func (s *Triggers) Overdue() bool {
	return s.triggers[SplitBySize].obstacle != "" || s.triggers[SplitByLoad].obstacle != ""
}

// Explain returns a sentence for operators about what will happen to the shard, and why.
func (s *Triggers) Explain() string {
	f := s.facts
	if f.Limits == (policy.SplitLimits{}) {
		return "the leader has not measured the shard yet"
	}
	for a := SplitByLoad; a < numActions; a++ {
		verb := "split"
		if a == MergeCold {
			verb = "merge"
		}
		switch t := s.triggers[a]; {
		case t.since == base.Never:
		case a == SplitByLoad && s.Hot():
			return s.condition(a) + ", but " + s.hotReason
		case a == SplitByLoad && f.peakIsOver():
			return s.condition(a) + ", but it is falling"
		case t.obstacle != "":
			return fmt.Sprintf("%s, but the shard cannot %s: %s", s.condition(a), verb, t.obstacle)
		case s.remaining(a) > 0:
			return fmt.Sprintf("%s: the shard may %s in %s", s.condition(a), verb,
				policy.FormatDuration(max(time.Second, s.remaining(a).Round(time.Second))))
		default:
			return fmt.Sprintf("%s: a %s is due", s.condition(a), verb)
		}
	}
	if s.Hot() {
		return "the load was recently above split_load, but " + s.hotReason
	}
	return fmt.Sprintf("size %s and load %.0f/s call for no split or merge (%s)",
		formatBytes(f.Bytes), f.Load, f.Limits)
}

func (f TriggerFacts) isCold() bool {
	return f.Bytes < f.Limits.Bytes/coldFraction && f.Load < f.Limits.Load/coldFraction
}

// peakIsOver reports whether the load has fallen. Its average stays high for a while after that.
func (f TriggerFacts) peakIsOver() bool { return f.LatestLoad < f.Limits.Load/2 }

func (t *trigger) observe(now base.Instant, holds bool) {
	t.since = min(t.since, now)
	if !holds {
		t.since, t.obstacle = base.Never, ""
	}
}

func (s *Triggers) isBusy() bool { return s.running != NoAction || s.facts.Now < s.promisedUntil }

// remaining returns for how much longer the condition of an action must hold.
func (s *Triggers) remaining(a TriggerAction) time.Duration {
	switch since := s.triggers[a].since; {
	case since == base.Never:
		return math.MaxInt64
	case a == MergeCold && s.fromLoadSplit:
		return max(s.facts.Limits.MergeAfter, judgedWithin) - s.facts.Now.Sub(since)
	case a == MergeCold:
		return max(s.facts.Limits.MergeAfter, splitAfter) - s.facts.Now.Sub(since)
	default:
		return splitAfter - s.facts.Now.Sub(since)
	}
}

// judgeSplit finds out whether the split that has created this shard has spread the load. No split does if the keys
// only grow, or if the storage proposes keys without knowing the requests.
func (s *Triggers) judgeSplit() {
	s.unjudged = false
	switch {
	case !s.facts.HasSibling: // the split counts neither way
	case s.facts.SiblingLoad >= s.facts.Load/futileFraction:
		s.futileSplits = 0
	case s.fromLoadSplit:
		s.futileSplits++
	}
	if extra := s.futileSplits - maxFutileSplits; extra >= 0 {
		s.hotReason = fmt.Sprintf(
			"the last %d splits have not spread it: the requests go to one key, or to the newest keys",
			s.futileSplits)
		backoff := base.Backoff{Min: futilePause, Max: futilePause << maxDoublings}
		s.triggers[SplitByLoad].retryAt = s.facts.Now.Add(backoff.After(extra + 1))
	}
}

// condition describes the condition of an action. It rounds up, so that a figure above its limit also looks so.
func (s *Triggers) condition(a TriggerAction) string {
	switch f := s.facts; a {
	case SplitByLoad:
		return fmt.Sprintf("load %.0f/s is above split_load=%.0f", math.Ceil(f.Load), f.Limits.Load)
	case SplitBySize:
		return fmt.Sprintf("size %s is above split_size=%s",
			formatBytes(f.Bytes), policy.FormatSize(uint64(f.Limits.Bytes)))
	default:
		return fmt.Sprintf("size %s and load %.0f/s are below a quarter of their limits", formatBytes(f.Bytes), f.Load)
	}
}

// formatBytes rounds a size up to one decimal place.
func formatBytes(n int64) string {
	size, unit := float64(n), "B"
	for _, larger := range []string{"KiB", "MiB", "GiB"} {
		if size >= 1024 {
			size, unit = size/1024, larger
		}
	}
	return fmt.Sprintf("%g%s", math.Ceil(size*10)/10, unit)
}
