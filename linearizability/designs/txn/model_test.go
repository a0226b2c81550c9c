package txn

import (
	"flag"
	"strings"
	"testing"
)

var large = flag.Bool("large", false, "also visit the configurations with three transactions")

type keySets = [txns][ranges]uint8

var (
	disjoint = config{
		keys: keySets{{1, 1, 0}, {2, 2, 2}}, revisions: [ranges]int8{0, 2, 1}, recoveries: 1, crashes: 1, writes: 1,
	}
	conflicting = config{
		keys: keySets{{1, 1, 1}, {2, 1, 1}}, revisions: [ranges]int8{0, 2, 1}, recoveries: 1, crashes: 1,
	}
	withWrites = config{keys: keySets{{1, 1, 0}, {2, 2, 0}}, writes: 3}
	// The third transaction conflicts with neither of the others, but its ceilings delay them.
	bystander = config{keys: keySets{{1, 1, 1}, {2, 1, 1}, {0, 2, 2}}, revisions: [ranges]int8{0, 2, 1}}
	// Each pair conflicts in one range, and shares the other two.
	ring = config{keys: keySets{{1, 2, 1}, {1, 1, 2}, {2, 1, 1}}, revisions: [ranges]int8{0, 0, 3}}
	// Each pair meets in one range.
	triangle = config{
		keys: keySets{{1, 1, 0}, {2, 0, 1}, {0, 2, 1}}, revisions: [ranges]int8{1, 0, 2}, recoveries: 1, crashes: 1,
	}
)

func TestProtocolHoldsInEveryState(t *testing.T) {
	configs := []config{disjoint, conflicting, withWrites}
	if *large {
		configs = append(configs, bystander, ring, triangle)
	}
	for _, c := range configs {
		last, states := explore(&c)
		t.Logf("keys %v: %d states", c.keys, states)
		if last.violation != "" {
			t.Errorf("%s: %+v", last.violation, last.state)
		}
	}
}

func TestEveryRuleIsNeeded(t *testing.T) {
	for _, test := range []struct {
		mistake mistake
		config  config
		want    string
	}{
		{conflictsShare, conflicting, "isolation"},
		{executesAtOnce, disjoint, "watch"},
		{sharesRevisions, disjoint, "watch"},
		{ceilingStays, disjoint, "watch"},
		{answersEarly, disjoint, "order"},
		{abortsCommitted, disjoint, ""},
		{queuesWithCeilings, ring, "stuck"},
		{waitsForAnyHolder, conflicting, "stuck"},
		{ceilingRevives, conflicting, ""},
		{writePassesCeilings, withWrites, "watch"},
	} {
		test.config.mistake = test.mistake
		last, states := explore(&test.config)
		t.Logf("%s: after %d states: %s", test.mistake, states, last.violation)
		if last.violation == "" || !strings.HasPrefix(last.violation, test.want) {
			t.Errorf("%s: got violation %q, want one that starts with %q", test.mistake, last.violation, test.want)
		}
	}
}

// explore visits all states of a configuration, until one has a violation.
func explore(c *config) (last world, states int) {
	first := state{revisions: c.revisions, recoveries: c.recoveries, crashes: c.crashes, writes: c.writes}
	for t := range first.txns {
		first.txns[t].end()
		if c.rangesOf(t) != 0 {
			first.txns[t] = transaction{todo: 1 << c.anchorOf(t)}
		}
	}
	seen := map[state]bool{first: true}
	for stack := []state{first}; len(stack) > 0; {
		now := world{config: c, state: stack[len(stack)-1]}
		stack = stack[:len(stack)-1]
		next := now.steps()
		if len(next) == 0 {
			now.checkEnd()
			next = append(next, now)
		}
		for _, w := range append(next, now.disturbances()...) {
			if w.violation != "" {
				return w, len(seen)
			}
			if !seen[w.state] {
				seen[w.state], stack = true, append(stack, w.state)
			}
		}
	}
	return world{}, len(seen)
}

// try appends the world after a step to list, if the step changes it.
func (w world) try(list []world, step func(*world)) []world {
	before := w.state
	step(&w)
	if w.state != before {
		list = append(list, w)
	}
	return list
}

// steps returns the results of the steps on which progress may rely. No timeout ends a living transaction.
func (w world) steps() (next []world) {
	for t, x := range w.txns {
		next = w.try(next, func(w *world) { w.answer(t) })
		for r, in := range x.intents {
			if x.phase != ended {
				next = w.try(next, func(w *world) { w.deliver(t, r) })
			} else if in.ceiling > 0 {
				next = w.try(next, func(w *world) { w.recover(t, r) })
			}
		}
	}
	return next
}

// disturbances returns the results of the steps that may or may not happen.
func (w world) disturbances() (next []world) {
	for t, x := range w.txns {
		if x.phase != ended && w.state.crashes > 0 {
			next = w.try(next, func(w *world) { w.txns[t].end(); w.state.crashes-- })
		}
		if x.phase == inParallel { // the store may declare any range busy, for the sake of waiting requests
			next = w.try(next, func(w *world) { w.txns[t].busy, w.txns[t].todo = true, 0; w.advance(t) })
		}
		for r, in := range x.intents {
			if in.ceiling > 0 && w.state.recoveries > 0 {
				next = w.try(next, func(w *world) { w.recover(t, r); w.state.recoveries-- })
			}
		}
	}
	for r := 0; r < ranges && w.state.writes > 0; r++ {
		next = w.try(next, func(w *world) { w.write(r) })
	}
	return next
}

// checkEnd checks a state in which no step is possible.
func (w *world) checkEnd() {
	for t, x := range w.txns {
		switch {
		case x.phase != ended || x.intents != [ranges]intent{}:
			w.violation = "stuck: a transaction waits forever"
		case x.committed && x.executed != w.rangesOf(t):
			w.violation = "half: a committed transaction is missing in a range"
		}
	}
}
