package roles

import (
	"slices"
	"testing"
)

// The conversion from majorities to an in-sync set, and back (docs/design/shards.md)
//
// While the shard uses majorities, its replicas do not change. The model of meta/shards/leadership covers that.

// conversionRules can be removed one at a time.
var conversionRules = []struct {
	name, without string
	progress      bool
}{
	{"convert-all", "writes still need only a majority after the first step", false},
	{"convert-confirms", "the second step does not wait for Confirm", false},
	{"convert-elects", "after the first step, any copy may lead", false},
	{"convert-undoes", "the first step is never undone", true},
	{"revert-in-sync", "majorities return while copies are out", false},
}

var conversionSteps = []step{
	{"open by majority", (*world).openByMajority, aSubset, 30},
	{"convert", (*world).convert, noArg, 20},
	{"undo", (*world).undo, noArg, 6},
	{"revert", (*world).revert, noArg, 8},
	{"add witness", (*world).addWitness, noArg, 6},
}

// converting makes shards start with majorities, and with a copy in place of the witness.
var converting bool

func TestConversionLosesNoWrite(t *testing.T) {
	defer func(usual []step) { converting, steps = false, usual }(steps)
	converting, steps = true, slices.Concat(steps, conversionSteps)
	removed, checkProgress = "none", true
	if violation := search(*runs); violation != "" {
		t.Fatal(violation)
	}
	if *exhaustive {
		b := bounds{terms: 1, generations: 6, records: 1}
		states, violation := exhaust(b, "resize, change role, restart storage, step down")
		t.Logf("%d states", states)
		if violation != "" {
			t.Error(violation)
		}
	}
	for _, r := range conversionRules {
		removed, checkProgress = r.name, r.progress
		violation := search(maxRuns)
		t.Logf("%s: %s", r.without, violation)
		if violation == "" {
			t.Errorf("without %s: got no violation, want one", r.name)
		}
	}
}

func (w *world) startWithMajorities() {
	d, l := &entries[0].descriptor, &w.r[0]
	d.majority, d.witnesses, d.inSync = true, 0, 0
	w.r[w.copies] = w.r[1]
	l.rule = ackRule{voters: d.voters, majority: true}
	l.match[w.copies], l.inForce = 1, l.rule
}

// ahead returns the voters with a higher position than i.
func (w *world) ahead(i int) set {
	l := &w.r[i]
	return l.view().voters & w.those(func(j int, r *replica) bool {
		return !r.lost && w.position(j) > w.position(i)
	})
}

// openByMajority fences a majority whose positions are not higher. The new epoch undoes a conversion that has started.
func (w *world) openByMajority(i, asked int) bool {
	l := &w.r[i]
	d := l.view()
	if !l.ready() || !d.majority || l.log.last().epoch == l.term || l.ended >= l.term || l.lost {
		return false
	}
	fenced := only(i) | d.voters&^w.ahead(i)&w.those(func(j int, r *replica) bool {
		return (set(asked).has(j) || !w.wild) && w.reaches(i, j) && r.term == l.term && !r.lost
	})
	if !d.quorum(fenced) && !(without("convert-elects") && d.joining != 0) ||
		!w.propose(i, func(d *descriptor) { d.epoch, d.leader, d.joining = l.term, uint8(i), 0 }) {
		return false
	}
	for j := range int(w.n) {
		if fenced.has(j) {
			w.r[j].fence(l.term)
		}
	}
	return true
}

// convert takes the first or the second step towards an in-sync set.
func (w *world) convert(i, _ int) bool {
	l := &w.r[i]
	switch d := l.view(); {
	case !d.majority || !l.settled() && !(without("convert-confirms") && l.opened() && l.open):
		return false
	case d.joining == 0:
		return (w.wild || d.voters&^w.reachable(i) == 0) && w.propose(i, func(d *descriptor) { d.joining = d.voters })
	}
	return w.propose(i, func(d *descriptor) { d.majority, d.inSync, d.joining = false, d.joining, 0 })
}

func (w *world) undo(i, _ int) bool {
	d := w.r[i].view()
	return w.r[i].opened() && d.majority && d.joining != 0 && (w.wild || d.voters&^w.reachable(i) != 0) &&
		!without("convert-undoes") &&
		w.propose(i, func(d *descriptor) { d.joining = 0 })
}

// revert returns to majorities.
func (w *world) revert(i, _ int) bool {
	d := w.r[i].view()
	if !w.wild && !w.moves || !w.r[i].settled() || d.majority || d.old|d.witnesses&d.members() != 0 ||
		d.voters.size()/2+1 < w.minCopies {
		return false
	}
	return (d.voters&^d.inSync == 0 || without("revert-in-sync")) &&
		w.propose(i, func(d *descriptor) { d.majority, d.inSync, d.joining = true, 0, 0 })
}

// addWitness adds a witness as a learner, to replace the copy at the third site.
func (w *world) addWitness(i, _ int) bool {
	d, n := w.r[i].view(), int(w.n)
	if !w.moves || w.n >= w.replicas || d.learners|d.old|d.witnesses&d.members() != 0 ||
		!w.change(i, func(d *descriptor) { d.learners, d.witnesses = only(n), d.witnesses|only(n) }) {
		return false
	}
	w.n, w.site[n] = w.n+1, 2
	return true
}

// staleMajority returns the voters that lack an acknowledged write, if they could elect a leader.
func (w *world) staleMajority() set {
	d := w.committed.last()
	stale := d.voters & w.those(func(_ int, r *replica) bool { return !r.lost && !r.data.holds(w.promised) })
	if !d.majority || !d.quorum(stale) {
		return 0
	}
	return stale
}
