package allocator

import (
	"cmp"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Totals of verdicts
//
// The tally groups the ranges by keyspace and verdict. A change of a range or of a node only marks it as outdated, in
// constant time. Totals then judges the marked ranges. So idle ranges cost nothing, and neither does a cluster whose
// status is never requested.

// Total counts the ranges of a keyspace that have the same verdict, and for which the planner is blocked alike.
type Total struct {
	Keyspace base.KeyspaceID
	Verdict
	Count    int
	Examples []base.RangeID // ascending; at most MaxExamples, or MaxStuckExamples if MayBeStuck is set
	// MissingBytes is the size of the copies that do not work.
	MissingBytes int64
	// Waiting is the reason why the last pass of the planner did not change the ranges. It is set only if they need a
	// change. MayBeStuck reports that waiting does not remove that reason, which Explain can confirm.
	Waiting    string
	MayBeStuck bool
}

type tally struct {
	allOutdated   bool
	outdated      []row
	outdatedNodes map[slot]struct{}
	rows          []tallyRow // by row; shorter than Snapshot.entries if the last rows were never marked
	groups        map[tallyKey]*tallyGroup
	judged        int // number of verdicts so far
}

type tallyKey struct {
	keyspace base.KeyspaceID
	verdict  Verdict
	goal     Goal
	reason   reason
}

type tallyGroup struct {
	key   tallyKey
	rows  []row
	bytes int64 // the sum of tallyRow.bytes
}

type tallyRow struct {
	group    *tallyGroup // nil if the row is not counted
	bytes    int64
	index    int32 // in group.rows
	outdated bool
}

// markRange records that the verdict on a range may have changed.
func (t *tally) markRange(at row) {
	if t.allOutdated {
		return
	}
	t.grow(int(at) + 1)
	if !t.rows[at].outdated {
		t.rows[at].outdated = true
		t.outdated = append(t.outdated, at)
	}
}

func (t *tally) grow(rows int) {
	t.rows = append(t.rows, make([]tallyRow, max(0, rows-len(t.rows)))...)
}

// noteNodeChange marks the verdicts that depend on a node's change. before is the node's former state.
func (s *Snapshot) noteNodeChange(at slot, before node) {
	n := &s.nodes[at]
	if (n.State == Failed) != (before.State == Failed) {
		s.promises.forgone = nil
	}
	switch {
	case n.class != before.class || n.isStaying() != before.isStaying() || (n.State == Left) != (before.State == Left):
		s.forgetPromises()
	case n.State != before.State || n.Draining != before.Draining || n.overdue != before.overdue ||
		n.hasRecord != before.hasRecord || faultsDiffer(n.Faults, before.Faults):
		if s.tally.outdatedNodes == nil {
			s.tally.outdatedNodes = map[slot]struct{}{}
		}
		s.tally.outdatedNodes[at] = struct{}{}
	}
}

// SetService changes Range.Service. Unlike Put, it gives the planner nothing to do.
func (s *Snapshot) SetService(id base.RangeID, service Service) {
	if at, ok := s.byRange[id]; ok && s.entries[at].service != service {
		s.entries[at].service = service
		s.tally.markRange(at)
	}
}

// Totals returns the totals of the verdicts on all ranges, ordered by keyspace and first example. It takes time in
// proportion to the ranges that have changed since the previous call, or that lie on a node that has changed.
func (s *Snapshot) Totals() []Total {
	s.updateTally()
	var totals []Total
	var p *pass
	for _, g := range s.tally.groups {
		k := g.key
		t := Total{Keyspace: k.keyspace, Verdict: k.verdict, Count: len(g.rows)}
		t.MissingBytes = g.bytes * int64(t.Wanted-t.Working)
		examples := MaxExamples
		if k.reason != reasonNone {
			if p == nil {
				p = newPass(s, 0 /* seed */, 0 /* limit */)
			}
			t.Waiting, t.MayBeStuck = p.reasonText(k.goal, k.reason), k.reason.isPermanent() && t.Motive != NoMotive
		}
		if t.MayBeStuck {
			examples = MaxStuckExamples
		}
		for _, at := range g.rows[:min(len(g.rows), examples)] {
			t.Examples = append(t.Examples, s.entries[at].id)
		}
		slices.Sort(t.Examples)
		totals = append(totals, t)
	}
	slices.SortFunc(totals, func(a, b Total) int {
		return cmp.Or(cmp.Compare(a.Keyspace, b.Keyspace), cmp.Compare(a.Examples[0], b.Examples[0]))
	})
	return totals
}

func (s *Snapshot) updateTally() {
	t := &s.tally
	t.grow(len(s.entries))
	if t.allOutdated {
		*t = tally{rows: make([]tallyRow, len(s.entries)), groups: map[tallyKey]*tallyGroup{}, judged: t.judged}
		for i := range s.entries {
			s.recount(row(i))
		}
		return
	}
	for at := range t.outdatedNodes {
		for _, held := range s.nodes[at].held {
			t.markRange(held)
		}
	}
	slices.Sort(t.outdated) // the examples must not depend on the order of a map
	for _, at := range t.outdated {
		s.recount(at)
	}
	t.outdated, t.outdatedNodes = t.outdated[:0], nil
}

// recount judges a row, and moves it to the group of its verdict.
func (s *Snapshot) recount(at row) {
	t, e := &s.tally, &s.entries[at]
	t.remove(at)
	if e.flags&inUse == 0 {
		return
	}
	var v view
	s.fillView(at, &v)
	t.judged++
	key := tallyKey{keyspace: e.keyspace, verdict: s.judge(&v, 0 /* lost */)}
	isNecessary := e.goal <= GoalDiversity || e.goal == GoalObserver
	if isNecessary && (!key.verdict.Kept() || key.verdict.Motive != NoMotive) {
		key.goal, key.reason = e.goal, e.reason
	}
	g := t.groups[key]
	if g == nil {
		g = &tallyGroup{key: key}
		t.groups[key] = g
	}
	t.rows[at] = tallyRow{group: g, bytes: e.bytes, index: int32(len(g.rows))}
	g.rows, g.bytes = append(g.rows, at), g.bytes+e.bytes
}

func (t *tally) remove(at row) {
	r := t.rows[at]
	if g := r.group; g != nil {
		last := g.rows[len(g.rows)-1]
		g.rows[r.index], t.rows[last].index = last, r.index
		g.rows, g.bytes = g.rows[:len(g.rows)-1], g.bytes-r.bytes
		if len(g.rows) == 0 {
			delete(t.groups, g.key)
		}
	}
	t.rows[at] = tallyRow{}
}
