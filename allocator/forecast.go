package allocator

import (
	"maps"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Outcome is what becomes of a range once the planner has nothing left to do.
type Outcome struct {
	Before, After Range
	Unavailable   bool   // the range has no quorum
	Blocked       string // why a necessary change is impossible; empty if none is blocked
}

// Forecast runs the planner repeatedly, and applies each decision to the snapshot at once. It stops when the planner
// has finished, or when keepGoing returns false. It returns the ranges that have changed, are blocked or have no
// quorum, ordered by ID.
func Forecast(s *Snapshot, keepGoing func() bool) (outcomes []Outcome, finished bool) {
	before := map[base.RangeID]Range{}
	for seed := uint64(0); !finished && keepGoing(); seed++ {
		quiet := s.Quiet()
		decisions, _ := Decide(s, seed, s.policy.Moves)
		finished = quiet && len(decisions) == 0
		for _, d := range decisions {
			if _, ok := before[d.Range]; !ok {
				before[d.Range], _ = s.Range(d.Range)
			}
			s.carryOut(d)
		}
	}
	p := newPass(s, 0 /* seed */, 0 /* limit */)
	for _, id := range slices.Sorted(maps.Keys(s.byRange)) {
		var v view
		s.fillView(s.byRange[id], &v)
		o := Outcome{Unavailable: v.caughtUp.size < quorum(v.voters.size)}
		if v.entry.reason != reasonNone && v.entry.goal <= GoalConstraint {
			o.Blocked = p.reasonText(v.entry.goal, v.entry.reason)
		}
		initial, changed := before[id]
		if !changed && !o.Unavailable && o.Blocked == "" {
			continue
		}
		if o.After, _ = s.Range(id); !changed {
			initial = o.After
		}
		o.Before = initial
		outcomes = append(outcomes, o)
	}
	return outcomes, finished
}

// carryOut updates the snapshot as if the decision had been executed.
func (s *Snapshot) carryOut(d Decision) {
	r, _ := s.Range(d.Range)
	voters := d.Voters
	if voters == nil {
		var v view
		s.fillView(s.byRange[d.Range], &v)
		voters = s.ids(v.voters.slice())
	}
	r.Replicas = nil
	for _, n := range voters {
		r.Replicas = append(r.Replicas, Replica{Node: n})
	}
	if d.Leader != 0 {
		r.Leader = d.Leader
	}
	s.Begin(d)
	s.Put(r)
	s.End(d.Range)
}
