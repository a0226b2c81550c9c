package txn

const (
	ranges    = 3
	txns      = 3
	noCeiling = 127
)

// A mistake removes one rule from the protocol.
type mistake string

const (
	conflictsShare      mistake = "conflicting intents share a range"
	executesAtOnce      mistake = "an outcome does not wait for lower ceilings"
	sharesRevisions     mistake = "the revision is the highest ceiling, whatever its slot"
	ceilingStays        mistake = "an outcome does not raise the ceiling"
	answersEarly        mistake = "a resolve is answered before its execution"
	abortsCommitted     mistake = "recovery aborts the anchor's intent despite its record"
	queuesWithCeilings  mistake = "a transaction that locks in key order has ceilings"
	waitsForAnyHolder   mistake = "a parallel prepare waits for a higher ceiling"
	ceilingRevives      mistake = "the round of ceilings restores an aborted intent"
	writePassesCeilings mistake = "a plain write ignores ceilings"
)

// config is the constant part of a model.
type config struct {
	keys       [txns][ranges]uint8 // the set of keys that a transaction writes in a range
	revisions  [ranges]int8        // at the start; the differences stand for those of clocks
	recoveries int8                // of intents, while their coordinators continue
	crashes    int8                // of coordinators
	writes     int8                // plain writes of other keys
	mistake    mistake
}

type intent struct {
	ceiling int8 // 0: there is no intent
	decided bool // the ceiling is the transaction's revision
}

type phase uint8

const (
	atAnchor phase = iota
	inParallel
	releasing
	inOrder
	takingCeilings
	committing
	resolving
	ended // answered, failed or crashed: recovery resolves the remaining intents
)

type transaction struct {
	phase                phase
	todo                 uint8 // the set of ranges that have not applied the command of this phase
	busy                 bool
	minCeiling, revision int8
	committed            bool  // the anchor has a record
	executed             uint8 // set of ranges
	intents              [ranges]intent
}

type state struct {
	txns                        [txns]transaction
	revisions                   [ranges]int8
	recoveries, crashes, writes int8
}

// world is a state during one step.
type world struct {
	*config
	state
	violation string
}

func (c *config) rangesOf(t int) (set uint8) {
	for r, keys := range c.keys[t] {
		if keys != 0 {
			set |= 1 << r
		}
	}
	return set
}

func (c *config) anchorOf(t int) (r int) {
	for c.keys[t][r] == 0 {
		r++
	}
	return r
}

// deliver applies the command of t's current phase in range r, unless the command must wait.
func (w *world) deliver(t, r int) {
	x := &w.txns[t]
	if x.todo&(1<<r) == 0 {
		return
	}
	in, blocker := &x.intents[r], w.highestConflict(t, r)
	switch x.phase {
	case atAnchor:
		if blocker > 0 {
			return
		}
		w.takeCeiling(t, r)
		x.minCeiling = in.ceiling
	case inParallel:
		switch {
		case blocker == 0:
			w.takeCeiling(t, r)
		case blocker < x.minCeiling || w.mistake == waitsForAnyHolder:
			return
		default:
			x.busy = true
		}
	case releasing:
		*in = intent{}
	case inOrder:
		if blocker > 0 || x.todo&(1<<r-1) != 0 {
			return
		}
		in.ceiling = noCeiling
		if w.mistake == queuesWithCeilings {
			w.takeCeiling(t, r)
		}
	case takingCeilings:
		if in.ceiling == 0 && w.mistake != ceilingRevives {
			x.end()
			return
		}
		w.takeCeiling(t, r)
	case committing:
		if in.ceiling == 0 {
			x.end()
			return
		}
		w.commit(t, r)
	case resolving:
		w.decide(t, r)
	}
	x.todo &^= 1 << r
	w.executeDecided(r)
	w.advance(t)
}

func (x *transaction) end() { x.phase, x.todo, x.minCeiling, x.busy = ended, 0, 0, false }

// advance starts the next phase of t, if all ranges have answered.
func (w *world) advance(t int) {
	x, all, anchor := &w.txns[t], w.rangesOf(t), uint8(1)<<w.anchorOf(t)
	switch {
	case x.todo != 0:
	case x.phase == atAnchor:
		x.phase, x.todo = inParallel, all&^anchor
	case x.phase == inParallel && !x.busy, x.phase == takingCeilings:
		x.phase, x.todo, x.minCeiling = committing, anchor, 0
		for int(x.revision)%txns != t && w.mistake != sharesRevisions { // equal slots are modeled as a common key
			x.revision++
		}
	case x.phase < takingCeilings:
		x.phase, x.todo, x.minCeiling, x.revision, x.busy = x.phase+1, all, 0, 0, false
	case x.phase == committing:
		x.phase, x.todo = resolving, all&^x.executed
	}
}

// answer responds to the client of t, once all ranges have answered its resolves.
func (w *world) answer(t int) {
	x := &w.txns[t]
	if x.phase != resolving || x.todo != 0 || x.intents != [ranges]intent{} && w.mistake != answersEarly {
		return
	}
	for r, keys := range w.keys[t] {
		if keys != 0 && w.state.revisions[r] < x.revision {
			w.violation = "order: a range has not reached the revision of an answered transaction"
		}
	}
	x.end()
}

// highestConflict returns the highest ceiling among the intents that lock keys of t in range r, or 0.
func (w *world) highestConflict(t, r int) (ceiling int8) {
	for o := range w.txns {
		if o != t && w.keys[o][r]&w.keys[t][r] != 0 && w.mistake != conflictsShare {
			ceiling = max(ceiling, w.txns[o].intents[r].ceiling)
		}
	}
	return ceiling
}

// lowest returns the lowest ceiling in range r among the intents that match.
func (w *world) lowest(r int, matches func(t int, in intent) bool) int8 {
	ceiling := int8(noCeiling)
	for t := range w.txns {
		if in := w.txns[t].intents[r]; in.ceiling > 0 && matches(t, in) {
			ceiling = min(ceiling, in.ceiling)
		}
	}
	return ceiling
}

func (w *world) takeCeiling(t, r int) {
	x := &w.txns[t]
	ceiling := max(w.state.revisions[r]+2, x.minCeiling)
	for _, o := range w.txns {
		if c := o.intents[r].ceiling; c != noCeiling {
			ceiling = max(ceiling, c+1)
		}
	}
	x.intents[r].ceiling, x.revision = ceiling, max(x.revision, ceiling)
}

// commit stores the record of t in its anchor range r. The range executes its part only if it can do so at once.
func (w *world) commit(t, r int) {
	x := &w.txns[t]
	for o, other := range w.txns {
		for r, in := range other.intents {
			if other.committed && in.ceiling > 0 && w.keys[o][r]&w.keys[t][r] != 0 {
				w.violation = "isolation: a transaction has missed a committed write of its keys"
			}
		}
	}
	x.committed = true
	w.decide(t, r)
	x.intents[r].decided = x.revision < w.lowest(r, func(o int, _ intent) bool { return o != t })
}

func (w *world) decide(t, r int) {
	if in := &w.txns[t].intents[r]; in.ceiling > 0 {
		in.decided = true
		if w.mistake != ceilingStays {
			in.ceiling = w.txns[t].revision
		}
	}
}

// executeDecided executes the outcomes below all undecided ceilings of range r, one revision at a time.
func (w *world) executeDecided(r int) {
	limit := w.lowest(r, func(_ int, in intent) bool { return !in.decided && w.mistake != executesAtOnce })
	for {
		next := w.lowest(r, func(_ int, in intent) bool { return in.decided })
		if next >= limit {
			return
		}
		for t := range w.txns {
			if x := &w.txns[t]; x.intents[r] == (intent{next, true}) {
				if x.revision <= w.state.revisions[r] {
					w.violation = "watch: a range has written at a revision that it had reached before"
				}
				x.intents[r], x.executed, w.state.revisions[r] = intent{}, x.executed|1<<r, x.revision
			}
		}
	}
}

// recover resolves the intent of t in range r as the anchor range decides.
func (w *world) recover(t, r int) {
	x, anchor := &w.txns[t], w.anchorOf(t)
	if !x.committed || w.mistake == abortsCommitted {
		x.intents[anchor] = intent{}
		w.executeDecided(anchor)
	}
	w.decide(t, r)
	if !x.committed {
		x.intents[r] = intent{}
	}
	w.executeDecided(r)
}

// write is a plain write of a key that no transaction locks.
func (w *world) write(r int) {
	if w.state.revisions[r]+1 < w.lowest(r, func(int, intent) bool { return w.mistake != writePassesCeilings }) {
		w.state.revisions[r]++
		w.state.writes--
	}
}
