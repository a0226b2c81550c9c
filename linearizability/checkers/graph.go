package checkers

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/linearizability"
)

// graph records which operations must precede which others, because of the caller's edges or because of real time. A
// valid order exists if the graph has no cycle.
type graph struct {
	ops    []*linearizability.Op
	nodeOf map[*linearizability.Op]int
	next   [][]dependency // outgoing edges by node: first the operations, then the moments (see addRealTime)
}

type dependency struct {
	to  int
	why string
}

func newGraph() *graph { return &graph{nodeOf: map[*linearizability.Op]int{}} }

func (g *graph) node(op *linearizability.Op) int {
	i, ok := g.nodeOf[op]
	if !ok {
		i = len(g.ops)
		g.nodeOf[op], g.ops, g.next = i, append(g.ops, op), append(g.next, nil)
	}
	return i
}

// addEdge records that one operation precedes another. why completes the message "A precedes B, ...", for example with
// "which started after its response".
func (g *graph) addEdge(before, after *linearizability.Op, why string) {
	if before != after {
		a, b := g.node(before), g.node(after)
		g.next[a] = append(g.next[a], dependency{b, why})
	}
}

// addRealTime adds the real-time order. Each response is a moment. Moments are ordered, and an operation follows the
// moments before its invocation. An operation without a response may take effect at any later time.
func (g *graph) addRealTime() {
	var answered []int
	for i, op := range g.ops {
		if op.Returned > 0 {
			answered = append(answered, i)
		}
	}
	slices.SortFunc(answered, func(a, b int) int { return cmp.Compare(g.ops[a].Returned, g.ops[b].Returned) })
	n := len(g.ops)
	for m, i := range answered {
		g.next = append(g.next, nil)
		g.next[i] = append(g.next[i], dependency{n + m, ""})
		if m > 0 {
			g.next[n+m-1] = append(g.next[n+m-1], dependency{n + m, ""})
		}
	}
	for i, op := range g.ops {
		m, _ := slices.BinarySearchFunc(answered, op.Invoked, func(j int, at int64) int {
			return cmp.Compare(g.ops[j].Returned, at)
		})
		if m > 0 {
			g.next[n+m-1] = append(g.next[n+m-1], dependency{i, "which started after its response"})
		}
	}
}

// orderCycle is a cycle: each operation must precede the next, and the last must precede the first.
type orderCycle struct {
	ops []*linearizability.Op
	why []string // why each operation must precede the next
}

func (c *orderCycle) String() string {
	var b strings.Builder
	b.WriteString("no valid order: ")
	for i, op := range c.ops {
		if i > 0 {
			b.WriteString("; ")
		}
		next := c.ops[(i+1)%len(c.ops)]
		fmt.Fprintf(&b, "%s precedes %s, %s", describeOp(op), describeOp(next), c.why[i])
	}
	return b.String()
}

// describeOp describes an operation briefly.
func describeOp(op *linearizability.Op) string {
	what := ""
	switch r := op.Request.(type) {
	case *pb.PutRequest:
		what = fmt.Sprintf("put %q", r.Key)
	case *pb.TxnRequest:
		what = fmt.Sprintf("txn on %q", firstKey(proto.Message(r)))
	case *pb.RangeRequest:
		what = fmt.Sprintf("read of %q", r.Key)
		if len(r.RangeEnd) > 0 {
			what = fmt.Sprintf("read of [%q, %q)", r.Key, r.RangeEnd)
		}
	}
	if op.Outcome != linearizability.OK {
		return what + " (no response)"
	}
	return fmt.Sprintf("%s (revision %d)", what, revisionOf(op))
}

// findCycle returns a short cycle, or nil if there is none.
func (g *graph) findCycle() *orderCycle {
	g.addRealTime()
	remaining := g.cyclicNodes()
	if remaining == nil {
		return nil
	}
	// Every remaining node has a remaining successor, so following successors leads to a cycle.
	at := slices.Index(remaining, true)
	for seen := make([]bool, len(g.next)); !seen[at] || at >= len(g.ops); {
		seen[at] = true
		at = g.next[at][slices.IndexFunc(g.next[at], func(a dependency) bool { return remaining[a.to] })].to
	}
	return g.shortest(at, remaining)
}

// cyclicNodes returns the nodes on cycles or between two cycles; nil if there are none. It repeatedly removes nodes
// without predecessors and nodes without successors.
func (g *graph) cyclicNodes() []bool {
	reversed := make([][]dependency, len(g.next))
	for i, edges := range g.next {
		for _, a := range edges {
			reversed[a.to] = append(reversed[a.to], dependency{to: i})
		}
	}
	remaining, n := make([]bool, len(g.next)), len(g.next)
	for i := range remaining {
		remaining[i] = true
	}
	strip := func(from, to [][]dependency) {
		degree, removable := make([]int, len(from)), []int{}
		for i := range from {
			for _, a := range from[i] {
				if remaining[a.to] && remaining[i] {
					degree[i]++
				}
			}
			if remaining[i] && degree[i] == 0 {
				removable = append(removable, i)
			}
		}
		for len(removable) > 0 {
			i := removable[len(removable)-1]
			removable = removable[:len(removable)-1]
			remaining[i], n = false, n-1
			for _, a := range to[i] {
				degree[a.to]--
				if remaining[a.to] && degree[a.to] == 0 {
					removable = append(removable, a.to)
				}
			}
		}
	}
	strip(reversed, g.next)
	strip(g.next, reversed)
	if n == 0 {
		return nil
	}
	return remaining
}

// shortest returns the shortest cycle through a node.
func (g *graph) shortest(start int, remaining []bool) *orderCycle {
	type step struct {
		from int
		why  string
	}
	reachedBy := map[int]step{}
	for queue := []int{start}; len(queue) > 0; queue = queue[1:] {
		for _, a := range g.next[queue[0]] {
			if _, seen := reachedBy[a.to]; !seen && remaining[a.to] {
				reachedBy[a.to] = step{queue[0], a.why}
				queue = append(queue, a.to)
			}
		}
	}
	c := &orderCycle{}
	for at, why := start, ""; ; {
		s := reachedBy[at]
		at = s.from
		if s.why != "" {
			why = s.why
		}
		if at < len(g.ops) {
			c.ops, c.why, why = append(c.ops, g.ops[at]), append(c.why, why), ""
		}
		if at == start {
			break
		}
	}
	slices.Reverse(c.ops)
	slices.Reverse(c.why)
	return c
}
