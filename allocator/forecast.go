package allocator

import (
	"maps"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Outcome is what becomes of a range once the planner has nothing left to do.
type Outcome struct {
	Before, After Range
	Unavailable   bool   // it has no quorum
	Blocked       string // why it does not get a change that it needs
}

// Forecast changes the snapshot as if every decision were carried out at once, until none is left or more returns
// false. It returns the ranges that changed, are blocked or have no quorum, ordered by id, and reports whether the
// planner has finished.
func Forecast(s *Snapshot, more func() bool) (outcomes []Outcome, finished bool) {
	before := map[base.RangeID]Range{}
	for seed := uint64(0); !finished && more(); seed++ {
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
	p := newPass(s, 0, 0)
	for _, id := range slices.Sorted(maps.Keys(s.byRange)) {
		var v view
		s.fillView(s.byRange[id], &v)
		o := Outcome{Unavailable: v.caughtUp.n < quorum(v.voters.n)}
		if v.e.reason != reasonNone && v.e.goal <= GoalConstraint {
			o.Blocked = p.reasonText(v.e.goal, v.e.reason)
		}
		was, changed := before[id]
		if !changed && !o.Unavailable && o.Blocked == "" {
			continue
		}
		if o.After, _ = s.Range(id); !changed {
			was = o.After
		}
		o.Before = was
		outcomes = append(outcomes, o)
	}
	return outcomes, finished
}

// carryOut gives a range the voters and the leader of a decision.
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
