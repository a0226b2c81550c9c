package allocator

import (
	"fmt"
	"slices"
)

// Shortfall is a part of a placement that the present nodes cannot meet.
type Shortfall struct {
	What string
	// Constraint is set if the cause is a constraint on replicas. Otherwise the cause is the number of nodes, or a
	// leader preference.
	Constraint bool
}

// CheckPlacement returns the parts of a placement that the present nodes cannot meet. Replicas defaults to the
// policy's.
func CheckPlacement(s *Snapshot, pl Placement) []Shortfall {
	var out []Shortfall
	setDefault(&pl.Replicas, s.policy.Default.Replicas)
	if err := pl.Validate(); err != nil {
		return []Shortfall{{What: err.Error(), Constraint: len(pl.Constraints) > 0}}
	}
	s.refreshTopology()
	r := newRules(pl)
	r.extend(&s.topology)
	if need := r.minVoters(); s.eligibleNodes < need {
		what := fmt.Sprintf("%d voters need as many nodes, and %d are available", need, s.eligibleNodes)
		out = append(out, Shortfall{What: what})
	}
	out = append(out, s.unmetConstraints("constraint", pl.Constraints, r.fewestCopies())...)
	out = append(out, s.unmetConstraints("witness constraint", pl.WitnessConstraints, pl.Witnesses)...)
	for _, k := range pl.Leaders {
		if !slices.ContainsFunc(s.classes, func(c class) bool { return c.matches(k) }) && k.Kind != Forbidden {
			what := fmt.Sprintf("leader preference %s: no node matches", k)
			out = append(out, Shortfall{What: what})
		}
	}
	kinds := slices.Concat(slices.Repeat([]Kind{Witness}, pl.Witnesses), slices.Repeat([]Kind{Copy}, pl.Replicas))
	best := s.bestSeats(&r, s.impactOf(nil).spareNodesByClass(), nil /* stay */, kinds)
	if missed := s.cost(&r, best).violations; len(out) == 0 && missed > 0 {
		what := fmt.Sprintf("the constraints contradict each other: at least %d voters would violate one", missed)
		out = append(out, Shortfall{What: what, Constraint: true})
	}
	if zone := s.zoneSharedByWitness(best); zone != "" {
		out = append(out, Shortfall{
			What: "a witness would share " + zone + " with a copy, so one failure could stop both",
		})
	}
	if n := len(kinds); pl.Witnesses > 0 && n%2 == 0 {
		out = append(out, Shortfall{What: fmt.Sprintf("%d voters survive no more failures than %d", n, n-1)})
	}
	return append(out, s.observerShortfalls(&r)...)
}

// unmetConstraints returns the constraints on a number of replicas that too few available nodes satisfy.
func (s *Snapshot) unmetConstraints(label string, constraints []Constraint, replicas int) (out []Shortfall) {
	for _, k := range constraints {
		matching, need := 0, max(1, k.Replicas)
		for c := range s.classes {
			if s.classes[c].satisfies(k) {
				matching += s.classes[c].eligible
			}
		}
		if k.Kind != Preferred && k.Replicas == 0 {
			need = replicas
		}
		if replicas > 0 && matching < need {
			what := fmt.Sprintf("%s %s: %d available nodes match, and %d are needed", label, k, matching, need)
			out = append(out, Shortfall{What: what, Constraint: true})
		}
	}
	return out
}

// observerShortfalls reports observers that have no place. They do not set Shortfall.Constraint, because the policy
// must remain changeable while the site of the observers is down.
func (s *Snapshot) observerShortfalls(r *rules) []Shortfall {
	if r.Observers == 0 || r.VotersObserve {
		return nil
	}
	forObservers, forData := 0, 0
	for c, traits := range r.classes {
		if traits.admits[Observer] {
			forObservers += s.classes[c].eligible
		}
		if traits.admits[Observer] || traits.admits[Copy] {
			forData += s.classes[c].eligible
		}
	}
	if free := max(0, min(forObservers, forData-r.Replicas, s.eligibleNodes-r.minVoters())); free < r.Observers {
		return []Shortfall{{What: fmt.Sprintf(
			"observers=%d: %d available nodes run the database, meet observer_constraints and need no voter",
			r.Observers, free)}}
	}
	return nil
}

// bestSeats estimates the cheapest set of voters. stay lists the voters that are fixed, kinds the voters to place, and
// room the number of available nodes in each class. The function picks the classes greedily, and then improves the set
// by exchanging one voter at a time, or the places of a copy and a witness. It returns fewer voters if there are too
// few nodes.
func (s *Snapshot) bestSeats(r *rules, room []int, stay []seat, kinds []Kind) []seat {
	chosen, room := slices.Clone(stay), slices.Clone(room)
	take := func(others []seat, k Kind) (best seat) {
		bestCost := worstCost()
		for c := range s.classes {
			if room[c] <= 0 {
				continue
			}
			option := seat{int32(c), k}
			if newCost := s.cost(r, append(slices.Clone(others), option)); newCost.compare(bestCost) < 0 {
				best, bestCost = option, newCost
			}
		}
		room[best.class]--
		return best
	}
	for _, k := range kinds {
		if slices.ContainsFunc(room, func(n int) bool { return n > 0 }) {
			chosen = append(chosen, take(chosen, k))
		}
	}
	var previous []seat
	for range len(chosen) * len(chosen) {
		if slices.Equal(previous, chosen) {
			break
		}
		previous = slices.Clone(chosen)
		for i := len(stay); i < len(chosen); i++ {
			room[chosen[i].class]++
			chosen[i] = take(slices.Delete(slices.Clone(chosen), i, i+1), chosen[i].kind)
			for j := len(stay); j < i && r.Witnesses > 0; j++ {
				swapped := slices.Clone(chosen)
				swapped[i].class, swapped[j].class = chosen[j].class, chosen[i].class
				if s.cost(r, swapped).compare(s.cost(r, chosen)) < 0 {
					chosen = swapped
				}
			}
		}
	}
	return chosen
}
