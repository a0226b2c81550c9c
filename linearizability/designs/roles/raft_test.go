package roles

// Raft and the lease

// withholds reports whether a replica neither votes nor campaigns.
func (w *world) withholds(j int) bool {
	return w.leases && w.those(func(i int, l *replica) bool {
		return l.leads && l.term == w.r[j].term && (l.fortified.has(j) || !w.wild && w.reaches(i, j))
	}) != 0
}

func (w *world) campaign(i, voters int) bool {
	if w.r[i].leads || w.patient || w.withholds(i) {
		return false
	}
	return w.elect(i, set(voters), false)
}

func (w *world) elect(i int, asked set, transfer bool) bool {
	c := &w.r[i]
	d, term := c.view(), c.term
	if !(d.voters | d.old).has(i) || without("witness-campaigns") && d.witnesses.has(i) {
		return false
	}
	votes := only(i) | w.those(func(j int, r *replica) bool {
		return (asked.has(j) || !w.wild) && w.reaches(i, j) && !r.log.newer(c.log) && (transfer || !w.withholds(j))
	})
	for j := range int(w.n) {
		if votes.has(j) {
			term = max(term, w.r[j].term)
		}
	}
	if !d.quorum(votes) || term >= w.terms {
		return false
	}
	for j := range int(w.n) {
		if votes.has(j) {
			w.r[j].term = term + 1
			w.r[j].stepDown()
		}
	}
	c.leads, c.log = true, c.log.add(c.term, c.log.last().descriptor)
	return true
}

func (w *world) appendLog(i, j int) bool {
	l, f := &w.r[i], &w.r[j]
	switch {
	case !l.leads || i == j || !w.reaches(i, j) || !(l.view().members() &^ w.stalledLogs).has(j):
		return false
	case f.term > l.term:
		l.stepDown()
		return true
	}
	behind := f.applied.last().index < l.applied.last().index
	if f.log == l.log && !behind {
		return false
	}
	f.stepDown()
	f.term, f.log = l.term, l.log
	if behind {
		f.applied = l.applied
	}
	return true
}

func (w *world) commit(i, _ int) bool {
	l := &w.r[i]
	if !l.leads || l.log == l.applied {
		return false
	}
	next := l.log // the first entry of this term that is not applied
	for p := next.last().previous; p != l.applied && p.last().term == l.term; p = p.last().previous {
		next = p
	}
	if !l.view().quorum(w.those(func(_ int, r *replica) bool {
		return r.term == l.term && r.log.upTo(next.last().index) == next
	})) {
		return false
	}
	l.applied = next
	if next.last().index > w.committed.last().index {
		w.committed = next
	}
	if d := l.view(); !(d.voters | d.old).has(i) {
		l.stepDown()
	}
	return true
}

func (w *world) fortify(i, j int) bool {
	l := &w.r[i]
	if !w.leases || !l.leads || i == j || l.fortified.has(j) || !w.reaches(i, j) ||
		w.r[j].term != l.term && !without("same-term") {
		return false
	}
	l.fortified |= only(j)
	return true
}

func (w *world) expire(i, j int) bool {
	if !w.r[i].fortified.has(j) || !w.wild && w.reaches(i, j) {
		return false
	}
	w.r[i].fortified &^= only(j)
	return true
}

func (w *world) giveUp(i, _ int) bool {
	l := &w.r[i]
	if !l.leads || !w.wild && l.view().quorum(w.reachable(i)) || w.patient && !without("leader-stays") {
		return false
	}
	l.stepDown()
	return true
}

// transfer is a planned hand-over, or the step of a Raft leader whose copy cannot lead. A sole voter starts a new term.
func (w *world) transfer(i, j int) bool {
	l := &w.r[i]
	d := l.view()
	if !l.ready() || i == j && d.voters|d.old != only(i) || !w.reaches(i, j) ||
		w.r[j].term > l.term || !(d.voters | d.old).has(j) {
		return false
	}
	planned := w.moves && l.settled() && (d.inSync & d.voters).has(j)
	unable := !w.mayLead(i) && !without("pass-on") && (d.inSync.has(j) || !without("relay"))
	if !w.wild && !planned && !unable {
		return false
	}
	w.appendLog(i, j)
	l.stepDown()
	w.elect(j, ^set(0), true)
	return true
}

// passOn makes the transfers to in-sync copies more frequent than others. Two lost copies would only pass the
// leadership to each other.
func (w *world) passOn(i, j int) bool {
	return !w.wild && !w.mayLead(i) && !w.r[i].lost && w.r[i].view().inSync.has(j) && w.transfer(i, j)
}
