package checkers

// A directed graph of operations. An edge leads from an operation to one that it precedes. Operations on cycles are
// found as strongly connected components (Tarjan, Depth-First Search and Linear Graph Algorithms, 1972). Then a
// shortest cycle through an edge is searched. Both take linear time.

// dep is a set of reasons why one operation precedes another.
type dep uint8

const (
	depWW   dep = 1 << iota // write-write: the target appended the next element after the source's
	depWR                   // write-read: the target read an element that the source appended
	depRW                   // read-write: the source did not see an element that the target appended
	depTime                 // real time: the source ended before the target started
)

// edge is a dependency: the source operation (from) precedes the target (to). list and position identify the element
// that proves the dependency. For depWW and depRW the target appended that element, and for depWR the source did.
type edge struct {
	from, to       int32
	list, position int32
	kind           dep
}

// digraph is a directed graph. The nodes in [0, ops) are operations. The nodes in [ops, nodes) are moments, which stand
// for points in real time (see listHistory.realTime) and do not count towards the length of a path.
type digraph struct {
	ops, nodes int
	edges      []edge
	first      []int32 // by node: index of its first edge in out
	out        []int32 // indexes of edges, sorted by from
	work       int     // number of steps, for tests of the complexity
}

// index prepares the lookup of a node's edges. No edges may be added afterwards.
func (g *digraph) index() {
	g.first = make([]int32, g.nodes+1)
	for i := range g.edges {
		g.first[g.edges[i].from+1]++
	}
	for i := range g.nodes {
		g.first[i+1] += g.first[i]
	}
	g.out = make([]int32, len(g.edges))
	next := append([]int32{}, g.first[:g.nodes]...)
	for i := range g.edges {
		from := g.edges[i].from
		g.out[next[from]] = int32(i)
		next[from]++
	}
	g.work += g.nodes + 2*len(g.edges)
}

func (g *digraph) edgesFrom(n int32) []int32 { return g.out[g.first[n]:g.first[n+1]] }

// components returns the component of each node, and the components with more than one node.
func (g *digraph) components() (componentOf []int32, cyclic [][]int32) {
	componentOf = make([]int32, g.nodes)
	var (
		order      = make([]int32, g.nodes) // order of discovery, from 1; 0 if undiscovered
		low        = make([]int32, g.nodes)
		next       = append([]int32{}, g.first[:g.nodes]...)
		discovered int32
		count      int32
		stack      []int32 // nodes without a component
		path       []int32 // path from the root to the current node: an explicit stack instead of recursion
	)
	enter := func(n int32) {
		discovered++
		order[n], low[n] = discovered, discovered
		stack, path = append(stack, n), append(path, n)
	}
	for root := range int32(g.nodes) {
		if order[root] != 0 {
			continue
		}
		for enter(root); len(path) > 0; g.work++ {
			n := path[len(path)-1]
			if next[n] < g.first[n+1] {
				to := g.edges[g.out[next[n]]].to
				next[n]++
				if order[to] == 0 {
					enter(to)
				} else if componentOf[to] == 0 {
					low[n] = min(low[n], order[to])
				}
				continue
			}
			path = path[:len(path)-1]
			if len(path) > 0 {
				parent := path[len(path)-1]
				low[parent] = min(low[parent], low[n])
			}
			if low[n] != order[n] {
				continue
			}
			count++
			at := len(stack) - 1
			for stack[at] != n {
				at--
			}
			for _, m := range stack[at:] {
				componentOf[m] = count
			}
			if len(stack)-at > 1 {
				cyclic = append(cyclic, append([]int32{}, stack[at:]...))
			}
			stack = stack[:at]
		}
	}
	return componentOf, cyclic
}

// search finds shortest paths within a component. Its memory is reused.
type search struct {
	graph        *digraph
	component    []int32
	reachedBy    []int32 // edge by which each node was reached
	round        []int32 // the round in which each node was reached
	currentRound int32
}

func newSearch(g *digraph, componentOf []int32) *search {
	return &search{graph: g, component: componentOf, reachedBy: make([]int32, g.nodes), round: make([]int32, g.nodes)}
}

// path returns the edges of a shortest path between two nodes of a component, using only edges of the given kinds. The
// search is breadth-first, and counts operations but not moments. It returns nil unless a path has fewer than limit
// operations, including both ends.
func (s *search) path(from, to int32, kinds dep, limit int) []int32 {
	s.currentRound++
	s.round[from] = s.currentRound
	level, next := []int32{from}, []int32(nil)
	for length := 2; len(level) > 0 && length < limit; length++ {
		for len(level) > 0 {
			n := level[len(level)-1]
			level = level[:len(level)-1]
			for _, i := range s.graph.edgesFrom(n) {
				s.graph.work++
				e := &s.graph.edges[i]
				if e.kind&kinds == 0 || s.round[e.to] == s.currentRound || s.component[e.to] != s.component[from] {
					continue
				}
				s.round[e.to], s.reachedBy[e.to] = s.currentRound, i
				switch {
				case e.to == to:
					return s.tracePath(from, to)
				case int(e.to) >= s.graph.ops:
					level = append(level, e.to)
				default:
					next = append(next, e.to)
				}
			}
		}
		level, next = next, level
	}
	return nil
}

// tracePath returns the path to a node that the search has reached.
func (s *search) tracePath(from, to int32) (path []int32) {
	for n := to; n != from; n = s.graph.edges[s.reachedBy[n]].from {
		path = append(path, s.reachedBy[n])
	}
	for i, j := 0, len(path)-1; i < j; i, j = i+1, j-1 {
		path[i], path[j] = path[j], path[i]
	}
	return path
}

// length returns the number of operations on a cycle.
func (g *digraph) length(cycle []int32) (n int) {
	for _, i := range cycle {
		if int(g.edges[i].from) < g.ops {
			n++
		}
	}
	return n
}
