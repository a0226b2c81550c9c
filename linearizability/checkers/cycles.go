package checkers

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/linearizability"
)

// Cycles checks that operations on lists are strictly serializable, in nearly linear time. Appends, reads and real time
// determine which operation precedes which. These dependencies must have no cycle. Cycles are named as in Adya's thesis
// (Weak Consistency, 1999):
//   - G0 has only write-write dependencies.
//   - G1c also has write-read dependencies.
//   - G-single has exactly one read that missed a write, and G2 has several.
//   - The suffix -realtime marks a cycle that includes a real-time dependency.
//
// The checker also finds reads of failed writes (G1a), reads of a part of an operation's appends (G1b), and lost
// updates.
//
// An operation without a response counts as still running, even if its effect was seen. Reads that may be stale are not
// ordered by real time. Use Lists as well: this checker ignores reads that contradict each other.
func Cycles(prefix string) linearizability.Checker {
	return linearizability.Checker{
		Name: cyclesName,
		Check: func(h *linearizability.History) []linearizability.Violation {
			found, _ := cycles(h, prefix)
			return found
		},
	}
}

const (
	cyclesName = "cycles"
	// maxCyclesReported limits the number of reported cycles: a broken store produces thousands.
	maxCyclesReported = 10
)

// cycles implements Cycles. It also returns the number of steps that it took, so that tests can check its complexity.
func cycles(h *linearizability.History, prefix string) (found []linearizability.Violation, work int) {
	a := gatherLists(h, prefix)
	if a.deletes != nil {
		return []linearizability.Violation{
			{
				Checker: cyclesName,
				What:    "a list may have been deleted: the order of its appends is unknown",
				Ops:     []*linearizability.Op{a.deletes},
			},
		}, 0
	}
	found = a.directAnomalies()
	g := a.graph()
	componentOf, cyclic := g.components()
	slices.SortFunc(cyclic, func(x, y []int32) int { return cmp.Compare(slices.Min(x), slices.Min(y)) })
	s := newSearch(g, componentOf)
	for i, c := range cyclic {
		if i == maxCyclesReported {
			found = append(found, linearizability.Violation{
				Checker: cyclesName,
				What:    fmt.Sprintf("and %d more cycles of other operations", len(cyclic)-i),
			})
			break
		}
		found = append(found, a.describeCycle(g, s.smallest(c)))
	}
	return found, a.work + g.work
}

// directAnomalies finds the anomalies that need no search for cycles.
func (a *listHistory) directAnomalies() (found []linearizability.Violation) {
	add := func(what string, ops ...*linearizability.Op) {
		found = append(found, linearizability.Violation{Checker: cyclesName, What: what, Ops: ops})
	}
	for _, d := range a.duplicates {
		add(fmt.Sprintf("two operations append %q to %q", d.element, a.lists[d.list].name), d.ops[0], d.ops[1])
	}
	for _, l := range a.lists {
		for _, e := range l.order {
			if appender, ok := l.owner[e]; ok && a.txns[appender].op.Outcome == linearizability.Failed {
				add(fmt.Sprintf("G1a: %q is in the list %q, but its append failed", e, l.name),
					a.txns[appender].op, a.txns[l.longestOp].op)
			}
		}
	}
	for i := range a.txns {
		t := &a.txns[i]
		if !t.executed {
			continue
		}
		for _, v := range t.observations {
			l := a.lists[v.list]
			_, e := cutLast(v.value)
			if appender, ok := l.owner[string(e)]; ok && int(appender) != i &&
				a.txns[appender].op.Outcome != linearizability.Failed &&
				!a.txns[appender].endsWith(v.list, e) {
				add(fmt.Sprintf("G1b: %q is read up to %q, which is not the last element of its operation", l.name, e),
					a.txns[appender].op, t.op)
			}
		}
		for _, p := range t.puts {
			if l := a.lists[p.list]; t.op.Outcome == linearizability.OK && !beginsWith(l.longest, p.value) {
				add(fmt.Sprintf("lost update: %q was written as %q, and later is %q, which does not extend it",
					l.name, p.value, l.longest),
					t.op, a.txns[l.longestOp].op)
			}
		}
	}
	return found
}

// endsWith reports whether t has written a value of the list whose last element is e.
func (t *txn) endsWith(list int32, e []byte) bool {
	return slices.ContainsFunc(t.puts, func(p listPut) bool {
		_, last := cutLast(p.value)
		return p.list == list && string(last) == string(e)
	})
}

// graph returns the dependencies between executed operations.
func (a *listHistory) graph() *digraph {
	g := &digraph{ops: len(a.txns), nodes: len(a.txns)}
	add := func(kind dep, from, to, list, place int32) {
		if from >= 0 && to >= 0 && from != to {
			g.edges = append(g.edges, edge{from: from, to: to, list: list, position: place, kind: kind})
		}
	}
	for i, l := range a.lists {
		for p, appender := range l.appenders {
			if next := l.nextKnown[p]; appender >= 0 && next > 0 {
				add(depWW, appender, l.appenders[next], int32(i), next)
			}
		}
	}
	for i := range a.txns {
		t := &a.txns[i]
		if !t.executed {
			continue
		}
		for _, v := range t.observations {
			l := a.lists[v.list]
			p := l.position(v)
			if p < 0 {
				continue
			}
			add(depWR, l.appenders[p], int32(i), v.list, p)
			if next := l.nextKnown[p]; next > 0 {
				add(depRW, int32(i), l.appenders[next], v.list, next)
			}
		}
	}
	a.realTime(g)
	g.index()
	return g
}

// realTime adds the real-time order. Between the ends of some operations and the next start of another, it inserts a
// node called a moment. An operation points to the first moment after its end, and each moment to the next one and to
// the operations that start after it. So the number of edges is linear in the number of operations, not quadratic.
func (a *listHistory) realTime(g *digraph) {
	type event struct {
		at, txn int64
		begins  bool
	}
	var events []event
	for i := range a.txns {
		t := &a.txns[i]
		if !t.executed || !t.mustBeCurrent {
			continue
		}
		events = append(events, event{at: t.op.Invoked, txn: int64(i), begins: true})
		if t.op.Returned != 0 {
			events = append(events, event{at: t.op.Returned, txn: int64(i)})
		}
	}
	slices.SortFunc(events, func(x, y event) int { return cmp.Compare(x.at, y.at) })
	moment := int32(-1) // the last moment
	var ended []int64   // operations that ended since then
	add := func(from, to int32) { g.edges = append(g.edges, edge{from: from, to: to, list: -1, kind: depTime}) }
	for _, e := range events {
		if !e.begins {
			ended = append(ended, e.txn)
			continue
		}
		if len(ended) > 0 {
			last := moment
			moment = int32(g.nodes)
			g.nodes++
			if last >= 0 {
				add(last, moment)
			}
			for _, t := range ended {
				add(int32(t), moment)
			}
			ended = ended[:0]
		}
		if moment >= 0 {
			add(moment, int32(e.txn))
		}
	}
}

// cycleKinds lists the kinds of cycles, worst first. A cycle of a kind has one edge of the required type, and all its
// other edges have allowed types.
var cycleKinds = []struct {
	name              string
	required, allowed dep
}{
	{"G0", depWW, depWW},
	{"G1c", depWR, depWW | depWR},
	{"G-single", depRW, depWW | depWR},
	{"G2", depRW, depWW | depWR | depRW},
	{"G0-realtime", depWW, depWW | depTime},
	{"G1c-realtime", depWR, depWW | depWR | depTime},
	{"G-single-realtime", depRW, depWW | depWR | depTime},
	{"G2-realtime", depRW, depWW | depWR | depRW | depTime},
}

// dependencyCycle is a cycle, as a list of edges.
type dependencyCycle struct {
	name  string
	edges []int32
}

// searchFactor limits the search for one kind of cycle, in multiples of the component's edges. The search finds the
// smallest cycle of a small component and a small cycle of a large one, in time linear in the history.
const searchFactor = 64

// smallest returns a smallest cycle of the worst kind in a component.
func (s *search) smallest(component []int32) (best dependencyCycle) {
	size := 0
	for _, n := range component {
		size += len(s.graph.edgesFrom(n))
	}
	for _, k := range cycleKinds {
		limit, maxWork := len(component)+1, s.graph.work+searchFactor*size
		for _, n := range component {
			for _, i := range s.graph.edgesFrom(n) {
				e := &s.graph.edges[i]
				if e.kind != k.required || s.component[e.to] != s.component[n] || s.graph.work > maxWork {
					continue
				}
				if back := s.path(e.to, e.from, k.allowed, limit); back != nil {
					best = dependencyCycle{k.name, append([]int32{i}, back...)}
					limit = s.graph.length(best.edges)
				}
			}
		}
		if best.edges != nil {
			return best
		}
	}
	return best
}

// describeCycle describes a cycle, starting with its first operation.
func (a *listHistory) describeCycle(g *digraph, c dependencyCycle) linearizability.Violation {
	first := 0
	for i, e := range c.edges {
		if g.edges[e].from < g.edges[c.edges[first]].from {
			first = i
		}
	}
	edges := slices.Concat(c.edges[first:], c.edges[:first])
	v := linearizability.Violation{Checker: cyclesName}
	number := make(map[int32]int)
	for _, i := range edges {
		if from := g.edges[i].from; int(from) < g.ops {
			v.Ops = append(v.Ops, a.txns[from].op)
			number[from] = len(v.Ops)
		}
	}
	var why []string
	for at := 0; at < len(edges); at++ {
		e := g.edges[edges[at]]
		from := number[e.from]
		for int(e.to) >= g.ops { // skip moments
			at++
			e.to = g.edges[edges[at]].to
		}
		why = append(why, a.explain(e, from, number[e.to]))
	}
	v.What = fmt.Sprintf("%s, a cycle of %d operations: %s", c.name, len(v.Ops), strings.Join(why, "; "))
	return v
}

// explain describes the dependency between two operations.
func (a *listHistory) explain(e edge, from, to int) string {
	if e.kind == depTime {
		return fmt.Sprintf("#%d ended before #%d started", from, to)
	}
	l := a.lists[e.list]
	element := l.order[e.position-1]
	switch e.kind {
	case depWW:
		return fmt.Sprintf("#%d appended to %q before #%d appended %q", from, l.name, to, element)
	case depWR:
		return fmt.Sprintf("#%d appended %q to %q, which #%d saw", from, element, l.name, to)
	default:
		return fmt.Sprintf("#%d saw %q without %q, which #%d appended", from, l.name, element, to)
	}
}
