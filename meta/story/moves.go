package story

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
)

// move is one decision of a scheduler. Either of its events may be missing.
type move struct {
	started, ended *clusterpb.Event
	running        bool // it has not ended, and its scheduler still runs
	// arrival is the new leader's own event. It is set only for a hand-over whose scheduler has recorded no end.
	arrival *clusterpb.Event
}

// moves are the decisions of one story, in the order of their first events.
type moves []*move

// tally counts moves by their outcome.
type tally struct{ done, running, abandoned, unknown int }

// moveDraft is a story about the moves of one purpose.
type moveDraft struct {
	*draft
	moves moves
	until int64 // the end of the latest move
}

// takeMoves takes the events of the schedulers.
func (f *folder) takeMoves(events []*clusterpb.Event) (rest []*clusterpb.Event) {
	slices.Sort(f.turns)
	var all moves
	open := map[uint64]*move{} // by range
	blocked := map[clusterpb.Move_Purpose]*blockage{}
	rest = take(events, func(e *clusterpb.Event) bool {
		switch {
		case e.Kind != clusterpb.Kind_KIND_PLACEMENT:
			return false
		case e.Detail == clusterpb.Detail_DETAIL_BLOCKED || e.Detail == clusterpb.Detail_DETAIL_UNBLOCKED:
			f.takeBlockage(blocked, e)
		case e.Move.GetPurpose() == clusterpb.Move_PURPOSE_CLEANUP:
			return false // it is a consequence of an earlier move
		case e.Move == nil || !e.UserRange && e.OperationId == 0:
			f.routine = append(f.routine, e)
		case e.Detail == clusterpb.Detail_DETAIL_BEGUN:
			open[e.RangeId] = &move{started: e}
			all = append(all, open[e.RangeId])
		case open[e.RangeId] != nil && open[e.RangeId].started.NodeId == e.NodeId:
			open[e.RangeId].ended = e
			delete(open, e.RangeId)
		default:
			all = append(all, &move{ended: e})
		}
		return true
	})
	for _, m := range open {
		m.running = f.schedulerRuns(m.started)
	}
	all.findArrivals(rest)
	latest := map[clusterpb.Move_Purpose]*moveDraft{}
	for _, m := range all {
		f.addMove(m, latest)
	}
	return rest
}

// findArrivals looks among events for the outcomes of the hand-overs that have outlasted their scheduler.
func (ms moves) findArrivals(events []*clusterpb.Event) {
	orphans := map[subject]*move{}
	for _, m := range ms {
		if m.ended == nil && !m.running && m.isHandOver() {
			orphans[subject{aspect: handOverOf, part: partOf(m.started), node: m.started.Move.ToNodeId}] = m
		}
	}
	for _, e := range events {
		if e.Kind != clusterpb.Kind_KIND_LEADER_CHANGED || e.Detail != clusterpb.Detail_DETAIL_HANDED_OVER {
			continue
		}
		m := orphans[subject{aspect: handOverOf, part: partOf(e), node: e.NodeId}]
		if m != nil && m.span().widen(skew).contains(e.UnixMicros) {
			m.arrival = e
		}
	}
}

// schedulerRuns reports whether the scheduler that has recorded an event still runs. Otherwise, nothing will record the
// end of what it has started.
func (f *folder) schedulerRuns(e *clusterpb.Event) bool {
	since := period{e.UnixMicros + 1, forever}
	hasEnded := func(o *outage) bool {
		return since.contains(o.last) && (o.ongoing || o.seen[clusterpb.Detail_DETAIL_RESTARTED])
	}
	return !slices.ContainsFunc(f.elections[e.Move.GetIndexRangeId()], since.contains) &&
		!slices.ContainsFunc(f.outages[e.NodeId], hasEnded)
}

func (f *folder) addMove(m *move, latest map[clusterpb.Move_Purpose]*moveDraft) {
	e, span := m.first(), m.span()
	purpose, d := e.Move.Purpose, f.operationOf(m)
	if d == nil {
		d = latest[purpose]
		if d == nil || span.from > d.until+aftermath || f.hasTurn(period{d.until, span.from}) {
			d = &moveDraft{until: ever}
			d.draft = f.newDraft(func(*draft) Story { return f.tellMoves(d, purpose) })
			latest[purpose] = d
		}
	}
	d.moves, d.until = append(d.moves, m), max(d.until, span.until)
	for _, step := range []*clusterpb.Event{m.started, m.ended} {
		if step != nil {
			d.add(step)
		}
	}
	handOver := subject{aspect: handOverOf, part: partOf(e)}
	if m.isHandOver() {
		handOver.node = e.Move.ToNodeId
	} else {
		f.claim(subject{aspect: deletionOf, part: partOf(e)}, period{span.from, forever}, d.draft)
	}
	f.claim(handOver, span.widen(skew), d.draft)
}

// operationOf returns the story of the operation that has caused a move, or nil.
func (f *folder) operationOf(m *move) *moveDraft {
	e := m.first()
	if e.OperationId != 0 {
		return &f.operation(e.OperationId).moveDraft
	}
	if e.Move.Purpose != clusterpb.Move_PURPOSE_DRAIN {
		return nil
	}
	d := f.claimant(m.span().from, subject{aspect: movesFrom, node: e.Move.FromNodeId})
	for _, op := range f.operations {
		if op.draft == d {
			return &op.moveDraft
		}
	}
	return nil
}

// hasTurn reports whether one of f.turns lies in a period.
func (f *folder) hasTurn(p period) bool {
	i, _ := slices.BinarySearch(f.turns, p.from)
	return i < len(f.turns) && f.turns[i] <= p.until
}

func (m *move) first() *clusterpb.Event { return cmp.Or(m.started, m.ended) }
func (m *move) isHandOver() bool        { return m.first().Move.Added+m.first().Move.Removed == 0 }

func (m *move) span() period {
	switch {
	case m.running:
		return period{m.started.UnixMicros, forever}
	case m.ended != nil:
		return around(m.ended, 0)
	}
	return around(m.started, 0)
}

// split separates the moves of copies from those that only change the leader.
func (ms moves) split() (copies, leaders moves) {
	for _, m := range ms {
		if m.isHandOver() {
			leaders = append(leaders, m)
		} else {
			copies = append(copies, m)
		}
	}
	return copies, leaders
}

// tally counts copies, or leaders for hand-overs. It ignores an abandoned move that another has followed up.
func (ms moves) tally() (t tally) {
	retried := map[uint64]bool{}
	for _, m := range slices.Backward(ms) {
		e := m.first()
		n := int(max(1, cmp.Or(e.Move.Added, e.Move.Removed)))
		switch {
		case m.running:
			t.running += n
		case m.ended.GetDetail() == clusterpb.Detail_DETAIL_DONE, m.arrival != nil:
			t.done += n
		case retried[e.RangeId]:
		case m.ended == nil:
			t.unknown += n
		default:
			t.abandoned += n
		}
		retried[e.RangeId] = true
	}
	return t
}

// remainder describes the moves that are not done.
func (t tally) remainder() string {
	clause := func(n int, what string) string {
		if n == 0 {
			return ""
		}
		return fmt.Sprint(", ", n, " ", what)
	}
	return clause(t.running, "under way") + clause(t.abandoned, "abandoned") +
		clause(t.unknown, "with an unknown outcome")
}

// mayLackMoves reports whether events of moves may be missing. If one scheduler was responsible for all ranges all the
// time, only its own log matters.
func (f *folder) mayLackMoves(ms moves, span period) bool {
	if len(ms) == 0 {
		return f.mayLack(span, anyNode)
	}
	first := ms[0].first()
	isAlone := !slices.ContainsFunc(f.elections[first.Move.IndexRangeId], span.widen(skew).contains)
	for _, m := range ms {
		isAlone = isAlone && m.first().Move.SoleScheduler && m.first().NodeId == first.NodeId
		if m.started == nil {
			return true
		}
	}
	return f.mayLack(span, func(node uint64) bool { return !isAlone || node == first.NodeId })
}

func (f *folder) tellMoves(d *moveDraft, purpose clusterpb.Move_Purpose) Story {
	copies, leaders := d.moves.split()
	s := Story{Topic: TopicCopies}
	counted, noun := copies, "copy"
	if len(copies) == 0 {
		var events []*clusterpb.Event
		for _, m := range leaders {
			events = append(events, m.first())
		}
		counted, noun, s.Topic = leaders, f.leaderTerm(events), TopicLeaders
	}
	span := period{forever, ever}
	for _, m := range d.moves {
		last := cmp.Or(m.ended, m.arrival, m.started)
		span = period{min(span.from, m.first().UnixMicros), max(span.until, last.UnixMicros)}
		s.Ongoing = s.Ongoing || m.running
	}
	t := counted.tally()
	s.Incomplete = f.mayLackMoves(d.moves, span)
	s.Warning = purpose == clusterpb.Move_PURPOSE_REPAIR && t.abandoned > 0
	doing, did, object := f.describeMoves(counted, purpose)
	if s.Ongoing || t.done == 0 {
		s.Text = fmt.Sprintf("%s %s%s: %s%d done", doing, plural(noun), object, atLeast(s.Incomplete), t.done)
	} else {
		s.Text = fmt.Sprintf("%s %s%s%s", did, atLeast(s.Incomplete), count(t.done, noun), object)
		if !s.Incomplete && t.unknown == 0 {
			s.Text += prefixed(" in ", duration(span.until-span.from))
		}
	}
	s.Text += t.remainder()
	return s
}

// describeMoves returns the verb for moves in two tenses, and the words after its object.
func (f *folder) describeMoves(ms moves, purpose clusterpb.Move_Purpose) (doing, did, object string) {
	var from, to []uint64
	adds, removes := false, false
	for _, m := range ms {
		move := m.first().Move
		from, to = append(from, move.FromNodeId), append(to, move.ToNodeId)
		adds, removes = adds || move.Added > 0, removes || move.Removed > 0
	}
	switch {
	case purpose == clusterpb.Move_PURPOSE_REPAIR && (adds || removes):
		return "replacing", "replaced", prefixed(" lost on ", f.nameNodes(from))
	case purpose == clusterpb.Move_PURPOSE_REPAIR, purpose == clusterpb.Move_PURPOSE_DRAIN:
		return "moving", "moved", prefixed(" off ", f.nameNodes(from))
	case purpose == clusterpb.Move_PURPOSE_BALANCE, purpose == clusterpb.Move_PURPOSE_LEADERS:
		return "moving", "moved", prefixed(" to ", f.nameNodes(to)) + " for balance"
	case adds && !removes:
		return "adding", "added", prefixed(" on ", f.nameNodes(to)) + " to meet the policy"
	case removes && !adds:
		return "removing", "removed", prefixed(" from ", f.nameNodes(from)) + " to meet the policy"
	}
	return "moving", "moved", prefixed(" to ", f.nameNodes(to)) + " to meet the policy"
}

// blockage is a story about changes of one purpose that the schedulers cannot make.
type blockage struct {
	*draft
	open map[uint64]*clusterpb.Event // by index range: the report of a scheduler that is blocked
}

func (f *folder) takeBlockage(latest map[clusterpb.Move_Purpose]*blockage, e *clusterpb.Event) {
	purpose, index := e.Move.GetPurpose(), e.Move.GetIndexRangeId()
	b := latest[purpose]
	if b == nil || e.Detail == clusterpb.Detail_DETAIL_BLOCKED && e.UnixMicros > b.last+aftermath {
		b = &blockage{open: map[uint64]*clusterpb.Event{}}
		b.draft = f.newDraft(func(*draft) Story { return f.tellBlockage(b, purpose) })
		latest[purpose] = b
	}
	b.add(e)
	delete(b.open, index)
	if e.Detail == clusterpb.Detail_DETAIL_BLOCKED {
		b.open[index] = e
	}
}

func (f *folder) tellBlockage(b *blockage, purpose clusterpb.Move_Purpose) Story {
	reports := b.with(clusterpb.Detail_DETAIL_BLOCKED)
	if len(reports) == 0 {
		return Story{}
	}
	s := Story{
		Topic:   TopicCopies,
		Warning: purpose != clusterpb.Move_PURPOSE_BALANCE && purpose != clusterpb.Move_PURPOSE_LEADERS,
	}
	for _, e := range b.open {
		s.Ongoing = s.Ongoing || f.schedulerRuns(e)
	}
	message := reports[len(reports)-1].Message // starts with "blocked"
	switch {
	case s.Ongoing:
		s.Text = "moves are " + message
	case len(b.open) == 0:
		s.Text = "moves were " + message + "; that ended" + prefixed(" after ", duration(b.last-reports[0].UnixMicros))
	default:
		s.Text = "moves were " + message
	}
	return s
}
