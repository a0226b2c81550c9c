package allocator

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Trials learns from the outcome of repairs how many more the guard may allow, and tells a Snapshot.
//
// If too many nodes of a group fail, or a new copy has failed, the group gets one repair as a trial. Each new copy that
// works for TrialPeriod doubles the allowance. Each failure resets it to one, and doubles the delay before the next
// trial. While the nodes of a wide outage return one by one, no repair starts.
//
// Trials reads no clock: the caller passes the time. It is not safe for concurrent use.
type Trials struct {
	snap      *Snapshot
	scopes    map[scope]*trialState
	newCopies []newCopy
	ranges    map[base.RangeID]*rangeDelay
	nextRange base.Instant // when the next delay of a range ends or is forgotten
	nodes     int          // the number of nodes that the snapshot has ever had
}

// trialState is the history of the repairs in one scope.
type trialState struct {
	limit      int    // repairs that may be in flight, or wait for the end of their TrialPeriod
	isLimited  bool   // limit applies
	failure    string // why the latest new copy has failed; empty if the trials have since succeeded
	failures   int    // failures in a row
	failedAt   base.Instant
	lastOutage base.Instant
	// awaited has the nodes and storages of a wide outage. The value is true until one returns or is repaired.
	awaited    map[base.NodeID]bool
	returned   base.NodeID // the latest of them to return
	returnedAt base.Instant
}

// newCopy is the result of a repair that has not worked for TrialPeriod yet.
type newCopy struct {
	scope   scope
	id      base.RangeID
	node    base.NodeID
	since   base.Instant
	isTrial bool // it counts against the allowance
}

// rangeDelay postpones the repairs of one range.
type rangeDelay struct {
	until    base.Instant
	failures int
}

// NewTrials returns the Trials of a snapshot.
func NewTrials(s *Snapshot) *Trials {
	return &Trials{snap: s, scopes: map[scope]*trialState{}, ranges: map[base.RangeID]*rangeDelay{}}
}

// Update judges the new copies, and sets the allowances of the snapshot. Call it before each Decide.
func (t *Trials) Update(now base.Instant) {
	if len(t.snap.nodes) > t.nodes { // a new node may be a better target than those that have failed
		t.nodes = len(t.snap.nodes)
		t.endDelays()
	}
	t.judgeNewCopies(now)
	t.updateRanges(now)
	for _, group := range t.snap.failingGroups() {
		t.state(scope{group, false})
		if slices.ContainsFunc(t.snap.rules, func(r rules) bool { return r.Group == group && r.Observers > 0 }) {
			t.state(scope{group, true})
		}
	}
	var allowances []allowance
	for _, sc := range slices.SortedFunc(maps.Keys(t.scopes), scope.compare) {
		st := t.scopes[sc]
		st.observe(t.snap.measureOutage(sc), now)
		quietFor := now.Sub(max(st.lastOutage, st.failedAt.Add(st.delay())))
		if quietFor > max(t.snap.policy.Default.FailedAfter, TrialPeriod) {
			delete(t.scopes, sc)
			continue
		}
		allowances = append(allowances, t.allowance(sc, st, now))
	}
	if !slices.Equal(allowances, t.snap.allowances) {
		t.snap.allowances = allowances
		t.snap.onGuardChanged()
	}
}

// OnBegun records that a decision is being carried out.
func (t *Trials) OnBegun(d *Decision) {
	if st := t.stateOf(d); st != nil && st.awaited[d.Repairs] {
		st.awaited[d.Repairs] = false // the end of its faults would not show that the outage ends
	}
}

// OnDone records that a decision was carried out.
func (t *Trials) OnDone(d *Decision, now base.Instant) {
	if st := t.stateOf(d); st != nil {
		sc := t.snap.scopeOf(t.snap.byRange[d.Range], d.Goal)
		t.newCopies = append(t.newCopies, newCopy{sc, d.Range, d.Adds[0], now, st.isLimited})
	}
}

// OnFailed records that the new copy of a decision has failed. The decision began at the time since.
func (t *Trials) OnFailed(d *Decision, why string, since, now base.Instant) {
	if t.stateOf(d) != nil {
		t.fail(newCopy{scope: t.snap.scopeOf(t.snap.byRange[d.Range], d.Goal), id: d.Range, since: since}, why, now)
	}
}

// Postpone lets no repair of the range's voters start before the given time.
func (t *Trials) Postpone(id base.RangeID, why string, until base.Instant) {
	if t.ranges[id] == nil {
		t.ranges[id] = &rangeDelay{}
	}
	t.ranges[id].until = max(t.ranges[id].until, until)
	t.nextRange = min(t.nextRange, until)
	t.snap.postponed[id] = why
}

// IsRunning reports whether the end of a TrialPeriod may allow more repairs.
func (t *Trials) IsRunning() bool {
	return slices.ContainsFunc(t.newCopies, func(c newCopy) bool { return c.isTrial })
}

// stateOf returns the state of the decision's scope, or nil if the decision is no repair.
func (t *Trials) stateOf(d *Decision) *trialState {
	at, ok := t.snap.byRange[d.Range]
	if !ok || d.Repairs == 0 {
		return nil
	}
	return t.state(t.snap.scopeOf(at, d.Goal))
}

func (t *Trials) state(sc scope) *trialState {
	if t.scopes[sc] == nil {
		t.scopes[sc] = &trialState{limit: 1}
	}
	return t.scopes[sc]
}

func (t *Trials) endDelays() {
	for _, st := range t.scopes {
		st.failures = 0
	}
	for _, r := range t.ranges {
		if r.failures > 0 {
			*r, t.nextRange = rangeDelay{}, 0
		}
	}
}

// judgeNewCopies ends the trial of the copies that have failed, or have worked for TrialPeriod. A node that stops is
// no evidence against the repair, unless nodes fail in numbers.
func (t *Trials) judgeNewCopies(now base.Instant) {
	s, remaining := t.snap, t.newCopies[:0]
	for _, c := range t.newCopies {
		at, ok := s.byRange[c.id]
		if !ok {
			continue
		}
		var v view
		s.fillView(at, &v)
		switch n := s.byID[c.node]; {
		case !v.holds(n), !s.nodes[n].alive() && !c.isTrial:
		case !s.nodes[n].alive():
			t.fail(c, fmt.Sprintf("%s has stopped", c.node), now)
		case s.isStuck(&v, n) && now.Sub(c.since) >= trialGrace:
			t.fail(c, s.describeFault(&v, n), now)
		case s.hasFault(&v, n, Unfit) && !s.isStuck(&v, n): // the period starts when the work on the copy has ended
			c.since = now
			remaining = append(remaining, c)
		case now.Sub(c.since) < TrialPeriod:
			remaining = append(remaining, c)
		default:
			t.succeed(c)
		}
	}
	t.newCopies = remaining
}

func (t *Trials) succeed(c newCopy) {
	st := t.state(c.scope)
	st.limit, st.failures = min(2*st.limit, t.snap.policy.Moves), 0
	if st.limit == t.snap.policy.Moves {
		st.failure = ""
	}
}

// fail records a failure. Copies that were under way together count as one failure of their scope. The range waits
// longer than its scope, so that a range that can never be copied does not get all trials.
func (t *Trials) fail(c newCopy, why string, now base.Instant) {
	st := t.state(c.scope)
	st.limit, st.failure = 1, why
	if c.since >= st.failedAt {
		st.failures, st.failedAt = st.failures+1, now
	}
	if c.scope.Observers {
		return
	}
	failures := 1
	if r := t.ranges[c.id]; r != nil {
		failures += r.failures
	}
	delay := trialDelay(failures + 1)
	t.Postpone(c.id, fmt.Sprintf("its new copy has failed: %s; the next trial starts %s after that", why, delay),
		now.Add(delay))
	t.ranges[c.id].failures = failures
}

// trialDelay returns the delay after a number of failures in a row.
func trialDelay(failures int) (delay time.Duration) {
	for ; failures > 0 && delay < maxTrialDelay; failures-- {
		delay = max(firstTrialDelay, 2*delay)
	}
	return min(delay, maxTrialDelay)
}

func (st *trialState) delay() time.Duration { return trialDelay(st.failures) }

// updateRanges ends the delays of ranges. It remembers the failures of a range for another forgetTrialsAfter.
func (t *Trials) updateRanges(now base.Instant) {
	if now < t.nextRange {
		return
	}
	t.nextRange = base.Never
	for id, r := range t.ranges {
		if now < r.until {
			t.nextRange = min(t.nextRange, r.until)
			continue
		}
		if t.snap.postponed[id] != "" {
			delete(t.snap.postponed, id)
			t.snap.onGuardChanged()
		}
		if forgetAt := r.until.Add(forgetTrialsAfter); r.failures > 0 && now < forgetAt {
			t.nextRange = min(t.nextRange, forgetAt)
		} else {
			delete(t.ranges, id)
		}
	}
}

// observe updates the state with the present outage. Only the first return of each node counts, so that a node that
// keeps failing cannot postpone all repairs.
func (st *trialState) observe(o *outage, now base.Instant) {
	st.isLimited = o.stop || st.failure != ""
	if !st.isLimited {
		st.limit = 1
	}
	if o.failing == 0 {
		st.awaited, st.returned = nil, 0
		return
	}
	st.lastOutage = now
	for _, id := range slices.Sorted(maps.Keys(st.awaited)) {
		if st.awaited[id] && slices.Contains(o.working, id) {
			st.awaited[id], st.returned, st.returnedAt = false, id, now
		}
	}
	if !o.isWide() {
		return
	}
	if st.awaited == nil {
		st.awaited = map[base.NodeID]bool{}
	}
	for _, id := range o.down {
		if _, known := st.awaited[id]; !known {
			st.awaited[id] = true
		}
	}
}

func (t *Trials) allowance(sc scope, st *trialState, now base.Instant) allowance {
	a := allowance{Scope: sc, Limit: st.limit, Failure: st.failure}
	for _, c := range t.newCopies {
		if c.scope == sc && c.isTrial && st.limit < t.snap.policy.Moves {
			a.Limit--
		}
	}
	if now < st.failedAt.Add(st.delay()) {
		a.Delay = st.delay()
	}
	if now.Sub(st.returnedAt) < t.snap.policy.Default.FailedAfter {
		a.Returned = st.returned
	}
	return a
}

// onGuardChanged makes the next pass look at the ranges that the guard has blocked.
func (s *Snapshot) onGuardChanged() { s.retryParked, s.quietAt = true, 0 }
