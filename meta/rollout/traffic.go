package rollout

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/traffic"
)

// The gate for traffic compares the latency and the errors of the clients' requests with two kinds of baseline:
//
//   - That of a whole group dates from before the first batch. The group's leaders are judged together, wherever they
//     run. So the gate follows a primary through its hand-overs, and sees a standby that slows its primary down.
//   - That of a node dates from just before the node's batch. It shows harm to a canary that serves only a small share
//     of the group's requests.
//
// A new workload looks like a harmful change. So the gate keeps measuring after a rollback. If the rollback has not
// helped, the rollout starts once more, with new baselines.

// score is the result of one baseline in the windows of a batch.
type score struct {
	passed, bad int           // numbers of windows; one that was not measured has passed too
	served      bool          // the last window that was measured was good
	fastestBad  time.Duration // the lowest latency of a bad window
	last        observation
	lastWasBad  bool
	verdict     string // on the last window that was measured or bad; "" if there is none
}

func windowLength(r *metapb.Rollout) time.Duration { return millis(r.Policy.BakeMillis) / goodWindows }

// toleratedWindows returns the number of bad windows that fail a rollout.
func toleratedWindows(r *metapb.Rollout) int {
	if r.Kind == restart {
		return badWindowsOfRestart
	}
	return badWindows
}

// judgedGroups returns the groups whose traffic the rollout may affect, sorted. A document with the name of a group
// affects only that group.
func (s *step) judgedGroups() []string {
	if s.rollout.Policy.MaxSlowdown < 0 {
		return nil
	}
	groups := map[string]bool{}
	for from := range s.meters {
		groups[from.group] = true
	}
	if s.rollout.Kind == config && groups[s.rollout.Document] {
		return []string{s.rollout.Document}
	}
	return slices.Sorted(maps.Keys(groups))
}

// needsLongerBaseline reports whether clients are busy, but have not been observed for long enough.
func (s *step) needsLongerBaseline() bool {
	if s.rollout.Reverting || s.now.Sub(s.volatile.window.since) >= minBaseline {
		return false
	}
	groups := s.judgedGroups()
	for from, m := range s.meters {
		if s.now < m.busyUntil && slices.Contains(groups, from.group) {
			return true
		}
	}
	return false
}

// takeBaselines returns the baselines for a batch that is about to change. Those of its nodes come first. A baseline
// never includes a node that has the change already.
func (s *step) takeBaselines() (all []*metapb.TrafficLevel) {
	if s.rollout.Reverting {
		return nil
	}
	w := s.volatile.window
	take := func(from source, except []uint64) *metapb.TrafficLevel {
		o := w.observe(s.now, from, except)
		if s.now.Sub(w.since) < minBaseline || !o.isMeasured() || o.Requests < from.minRate()*uint64(o.seconds) {
			return nil
		}
		l := o.level(from)
		l.Steady = o.isSteady()
		return l
	}
	groups := s.judgedGroups()
	for _, group := range groups {
		for _, id := range s.record.Nodes {
			if l := take(source{group, id}, nil /* except */); l != nil {
				l.Leaders = s.survey.LeadersOf(group, id)
				all = append(all, l)
			}
		}
	}
	for _, earlier := range s.rollout.Baselines {
		l := proto.CloneOf(earlier)
		l.Steady = take(sourceOf(l), nil /* except */).GetSteady()
		all = append(all, l)
		groups = slices.DeleteFunc(groups, func(group string) bool { return group == l.Group })
	}
	for _, group := range groups {
		if l := take(source{group, allNodes}, s.rollout.Passed); l != nil {
			all = append(all, l)
		}
	}
	return all
}

// closeWindow scores the window against each baseline, and starts the next window.
func (s *step) closeWindow() {
	for _, b := range s.rollout.Baselines {
		from := sourceOf(b)
		sc := s.volatile.scores[from]
		sc.last, sc.lastWasBad = s.volatile.window.observe(s.now, from, nil /* except */), false
		switch {
		case sc.last.isMeasured():
			sc.verdict, sc.lastWasBad = s.compare(b, sc.last.Summary)
			sc.served = !sc.lastWasBad
		case !sc.served && s.expectsRequests(b):
			sc.verdict, sc.lastWasBad = from.String()+" serves hardly any requests any more", true
		}
		if !sc.lastWasBad || !s.mayBlameOtherRollout(b) {
			sc.count()
		}
		s.volatile.scores[from] = sc
	}
	s.volatile.windows++
	s.volatile.window = newWindow(s.now)
}

// mayBlameOtherRollout reports whether a group's bad window is bad only on the nodes that another rollout is changing.
// The batch then waits for that rollout's verdict, but at most until its deadline.
func (s *step) mayBlameOtherRollout(b *metapb.TrafficLevel) bool {
	w := s.volatile.window
	if b.NodeId != allNodes || len(w.contested) == 0 ||
		s.now.Sub(s.volatile.since) > millis(s.rollout.Policy.DeadlineMillis) {
		return false
	}
	_, bad := s.compare(b, w.observe(s.now, sourceOf(b), w.contested).Summary)
	return !bad
}

// count counts the last window. A bad window does not count while the latency keeps falling, because a server that has
// restarted must first fill its caches.
func (sc *score) count() {
	switch latency := sc.last.Latency; {
	case !sc.lastWasBad:
		sc.passed++
	case sc.last.isMeasured() && float64(latency) < fallingFactor*float64(sc.fastestBad):
		sc.fastestBad = latency
	default:
		sc.bad++
		sc.fastestBad = cmp.Or(sc.fastestBad, latency)
	}
}

// compare describes some traffic, and reports whether it is worse than the policy allows.
func (s *step) compare(baseline *metapb.TrafficLevel, now traffic.Summary) (verdict string, bad bool) {
	before, limit := summaryOf(baseline), s.rollout.Policy.MaxSlowdown
	if now.ErrorGrowth(before) > limit {
		return fmt.Sprintf("%s fails %.1f %% of its requests (%.1f %% before)",
			sourceOf(baseline), 100*now.ErrorShare, 100*before.ErrorShare), true
	}
	slowdown := now.Slowdown(before)
	return fmt.Sprintf("%s has %.1f × its former latency (%s, %s before)",
		sourceOf(baseline), slowdown, formatLatency(now.Latency), formatLatency(before.Latency)), slowdown > limit
}

func formatLatency(d time.Duration) time.Duration {
	if d < time.Millisecond {
		return d.Round(time.Microsecond)
	}
	return d.Round(100 * time.Microsecond)
}

// expectsRequests reports whether the absence of requests counts against the change. A node may simply have passed its
// leadership on. After a restart, it may also lead other shards than before, all of which may be idle. If a whole group
// falls silent, its clients may have finished; that is no reason to stop a restart, which changes nothing for them.
func (s *step) expectsRequests(b *metapb.TrafficLevel) bool {
	switch {
	case !b.Steady || s.now.Sub(s.volatile.since) < minSilence:
		return false
	case b.NodeId == allNodes:
		return s.rollout.Kind != restart
	case s.rollout.Kind == config && b.Leaders > 0:
		return s.survey.LeadersOf(b.Group, b.NodeId) >= min(b.Leaders, manyLeaders)
	}
	return s.survey.LeadersOf(b.Group, b.NodeId) >= manyLeaders
}

// mayLackRequests reports whether expectsRequests may need a survey at the end of the present window.
func (m *volatileState) mayLackRequests(r *metapb.Rollout) bool {
	return slices.ContainsFunc(r.Baselines, func(b *metapb.TrafficLevel) bool {
		samples := float64(len(m.window.samples[sourceOf(b)]))
		return b.NodeId != allNodes && b.Steady && !m.scores[sourceOf(b)].served &&
			samples < measuredShare*windowLength(r).Seconds()
	})
}

// trafficVerdict describes the traffic of each group since the batch has changed. It prefers a bad window to a good
// one, and a node of the batch to the whole group.
func (s *step) trafficVerdict() string {
	switch {
	case s.rollout.Policy.MaxSlowdown < 0:
		return "not measured: the limit is turned off"
	case s.volatile.windows == 0:
		return "no verdict yet"
	}
	var verdicts []string
	for _, group := range s.judgedGroups() {
		var shown score
		for _, b := range s.rollout.Baselines {
			sc := s.volatile.scores[sourceOf(b)]
			if b.Group == group && (shown.verdict == "" || sc.lastWasBad && !shown.lastWasBad) {
				shown = sc
			}
		}
		verdicts = append(verdicts, cmp.Or(shown.verdict, "not measured: "+s.whyNotMeasured(group)))
	}
	return cmp.Or(strings.Join(verdicts, "; "), "not measured: no node reports its traffic")
}

func (s *step) whyNotMeasured(group string) string {
	for from, m := range s.meters {
		if from.group == group && m.measures {
			return source{group, allNodes}.String() + " has too few requests"
		}
	}
	return "the storage of " + group + " does not report its traffic"
}

// raiseAlarm fails the rollout because of its traffic. If the rollout may try again, it records what judgeRollback
// needs. It may not after a silence: clients that the change has driven away may never return, and the second attempt
// would then pass unobserved.
func (s *step) raiseAlarm(baseline *metapb.TrafficLevel, sc score) *Change {
	c := s.fail("%s", sc.verdict)
	if r := c.Op.Rollout; r.Reverting && r.Kind != restart && r.Retried == "" && sc.last.isMeasured() {
		r.Alarm = &metapb.TrafficAlarm{Before: baseline, During: sc.last.level(sourceOf(baseline))}
	}
	return c
}

// judgeRollback observes the traffic after a complete rollback. If that stays as bad for the whole bake time, the
// change was not the cause, and the rollout starts again. Otherwise, and without traffic, the rollout ends as failed.
func (s *step) judgeRollback() *Change {
	alarm, w := s.rollout.Alarm, s.volatile.window
	from := sourceOf(alarm.Before)
	sc := s.volatile.scores[from]
	if s.now.Sub(w.since) >= max(windowLength(s.rollout), minSilence) {
		s.volatile.window = newWindow(s.now)
		sc.last = w.observe(s.now, from, nil /* except */)
		if !sc.last.isMeasured() { // the node may have handed over
			sc.last = w.observe(s.now, source{from.group, allNodes}, nil /* except */)
		}
		_, sc.lastWasBad = s.compare(alarm.Before, sc.last.Summary)
		_, helped := s.compare(sc.last.level(from), summaryOf(alarm.During))
		if !sc.last.isMeasured() || !sc.lastWasBad || helped {
			return s.end(nil /* down */)
		}
		sc.count()
		s.volatile.scores[from] = sc
	}
	if sc.bad < goodWindows {
		return s.wait("rolled back; measuring whether that has helped")
	}
	verdict := "the rollback has not helped, so the change was not the cause; trying once more with a new baseline"
	return s.change(verdict, func(op *metapb.Operation) {
		r := op.Rollout
		r.Retried, r.Verdict = r.Failure, verdict
		r.Reverting, r.Failure, r.Stage = false, "", ""
		r.Alarm, r.Baselines = nil, nil
	})
}
