package roles

import "math/bits"

// The node

func (w *world) mayLead(i int) bool {
	r := &w.r[i]
	d := r.view()
	if d.majority {
		return r.ended < r.term && !r.lost && (r.opened() || w.reachable(i)&w.ahead(i) == 0)
	}
	eligible := d.inSync.has(i) || without("joining-waits") && d.joining.has(i) ||
		without("in-sync-leads") && d.copies().has(i)
	return eligible && r.ended < r.term && (!r.lost || without("lost-waits"))
}

// propose changes the descriptor. A proposal behind a pending one names an old generation, and is refused.
func (w *world) propose(i int, change func(*descriptor)) bool {
	l := &w.r[i]
	d := l.log.last().descriptor
	if l.log != l.applied && !l.inherited() && (!without("generation") || l.log.last().previous != l.applied) ||
		d.generation >= w.generations {
		return false
	}
	change(&d)
	d.generation++
	l.log = l.log.add(l.term, d)
	return true
}

// inherited reports whether a new leader has applied its whole log, except for the empty entry of its term.
func (r *replica) inherited() bool {
	return r.leads && !r.ready() && r.log.last().previous == r.applied
}

// open fences only the local copy. It need not wait until the empty entry of the term has committed.
func (w *world) open(i, _ int) bool {
	l := &w.r[i]
	if !l.ready() && !l.inherited() || l.log.last().epoch == l.term || l.view().majority || !w.mayLead(i) {
		return false
	}
	if !w.propose(i, func(d *descriptor) { d.epoch, d.leader, d.inSync = l.term, uint8(i), d.inSync|only(i) }) {
		return false
	}
	l.fence(l.term)
	return true
}

func (w *world) enough(counted set) bool {
	return counted.size() >= w.minCopies || without("min-copies")
}

func (w *world) remove(i, j int) bool {
	l := &w.r[i]
	if !l.opened() || l.view().majority || i == j || !l.view().counted().has(j) ||
		!w.enough(l.view().counted()&^only(j)) ||
		without("interrupt") && !l.settled() {
		return false
	}
	if !w.wild && (w.reaches(i, j) || !w.leased(i)) {
		return false
	}
	return w.propose(i, func(d *descriptor) { d.inSync, d.joining = d.inSync&^only(j), d.joining&^only(j) })
}

func (w *world) join(i, j int) bool {
	l := &w.r[i]
	d := l.view()
	if !l.opened() || d.majority || !(d.copies() &^ d.observers &^ d.counted()).has(j) {
		return false
	}
	caughtUp, needed := l.open && l.match[j].holds(l.acked), (d.counted()&w.reachable(i)).size() < w.minCopies
	return (w.wild || w.reaches(i, j) && (caughtUp || needed)) &&
		w.propose(i, func(d *descriptor) { d.joining |= only(j) })
}

func (w *world) admit(i, j int) bool {
	l := &w.r[i]
	if !l.opened() || l.view().majority || !l.view().joining.has(j) ||
		!l.settled() && !(without("confirm-first") && l.open && l.match[j].holds(l.acked)) {
		return false
	}
	return w.propose(i, func(d *descriptor) { d.inSync, d.joining = d.inSync|only(j), d.joining&^only(j) })
}

// change changes the replicas. Unlike in a group with majorities, it does not wait for Confirm.
func (w *world) change(i int, f func(*descriptor)) bool {
	l := &w.r[i]
	if l.view().majority || !l.opened() && !(without("opened-changes") && l.ready()) ||
		l.log != l.applied || without("repair") && !l.settled() {
		return false
	}
	d := l.view()
	f(&d)
	counted := d.counted()
	d.inSync, d.joining = d.inSync&d.copies(), d.joining&d.copies()
	if !(d.voters | d.old).has(i) || d.counted() != counted && !w.enough(d.counted()) {
		return false
	}
	return w.propose(i, func(next *descriptor) { *next = d })
}

// addLearner adds a replica with the role and site of j, or the copy that min_copies lacks.
func (w *world) addLearner(i, j int) bool {
	d, n := w.r[i].view(), int(w.n)
	repair := !w.wild && (d.copies()&^d.observers&w.reachable(i)).size() < w.minCopies
	if w.n >= w.replicas || !repair && (!w.moves || d.learners|d.old != 0 || !d.voters.has(j)) {
		return false
	}
	if !w.change(i, func(d *descriptor) {
		d.learners |= only(n)
		if d.witnesses.has(j) && !repair {
			d.witnesses |= only(n)
		}
	}) {
		return false
	}
	w.n, w.site[n] = w.n+1, w.site[j]
	if repair {
		w.site[n] = 2
	}
	return true
}

// swap enters a joint configuration in which the learner replaces j.
func (w *world) swap(i, j int) bool {
	d := w.r[i].view()
	in := bits.TrailingZeros8(uint8(d.learners))
	if without("observer-no-block") && d.observers&^w.reachable(i) != 0 {
		return false
	}
	if !w.moves || d.learners == 0 || d.old != 0 || !d.voters.has(j) {
		return false
	}
	if !(w.wild && w.reshape) &&
		(w.site[in] != w.site[j] || !(d.inSync|d.witnesses).has(in) && !without("replace-first")) {
		return false
	}
	return w.change(i, func(d *descriptor) {
		d.old, d.voters, d.learners = d.voters, d.voters&^only(j)|only(in), d.learners&^only(in)
	})
}

// promote makes a learner that is in sync a voter. Any Raft leader may do that, if it reaches no voter that can lead.
func (w *world) promote(i, j int) bool {
	l := &w.r[i]
	d := l.view()
	canLead := d.inSync & w.reachable(i) & w.those(func(_ int, r *replica) bool { return !r.lost })
	if !l.ready() || l.log != l.applied || d.old != 0 || !(d.learners & canLead).has(j) ||
		!w.wild && canLead&d.voters != 0 || without("learner-promoted") {
		return false
	}
	if !w.propose(i, func(d *descriptor) { d.voters, d.learners = d.voters|only(j), d.learners&^only(j) }) {
		return false
	}
	w.reshape = true // no step of the model removes the surplus voter
	return true
}

func (w *world) leaveJoint(i, _ int) bool {
	return w.r[i].view().old != 0 && w.change(i, func(d *descriptor) { d.old = 0 })
}

// resize promotes a learner, or removes a voter.
func (w *world) resize(i, j int) bool {
	d := w.r[i].view()
	return w.wild && w.reshape && d.old == 0 && (d.members() &^ d.observers).has(j) &&
		w.change(i, func(d *descriptor) { d.voters, d.learners = d.voters^only(j), d.learners&^only(j) })
}

func (w *world) changeRole(i, j int) bool {
	d := w.r[i].view()
	return w.wild && w.reshape && i != j && d.members().has(j) &&
		(d.witnesses.has(j) || without("no-demotion") && !d.counted().has(j)) &&
		w.change(i, func(d *descriptor) { d.witnesses ^= only(j) })
}
