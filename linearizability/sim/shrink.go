package sim

import (
	"encoding/json"
	"fmt"
	"runtime/debug"
	"slices"
	"time"

	"github.com/cairndb/cairn/linearizability"
)

// RunSafely is like Run, but reports a panic as a violation with its stack.
func RunSafely(p *Plan) (r *Result) {
	defer func() {
		if v := recover(); v != nil {
			what := fmt.Sprintf("%v\n%s", v, debug.Stack())
			r = &Result{Plan: p, Violations: []linearizability.Violation{{Checker: "no panic", What: what}}}
		}
	}()
	return Run(p, nil /* trace */)
}

// Shrink reduces a failing plan while the same checker reports a violation: first faults (delta debugging, Zeller and
// Hildebrandt 2002), then operations, clients, ranges and duration. It executes plans with run, which is usually
// RunSafely: once for p, and at most budget times for smaller plans. It calls progress, unless nil, for each smaller
// plan.
func Shrink(p *Plan, budget int, run func(*Plan) *Result, progress func(*Plan)) (*Plan, *Result) {
	s := &shrinker{run: run, runsLeft: budget, progress: progress}
	first := run(p)
	if first.Passed() {
		return p, first
	}
	s.best, s.result, s.checker = p, first, first.Violations[0].Checker
	for before := -1; before != len(s.best.Faults) && s.runsLeft > 0; {
		before = len(s.best.Faults)
		s.shrinkFaults()
	}
	s.shrinkSizes()
	return s.best, s.result
}

type shrinker struct {
	run      func(*Plan) *Result
	runsLeft int
	progress func(*Plan)
	best     *Plan
	result   *Result
	checker  string
}

// try applies change to the best plan, and keeps the result if the same checker still fails.
func (s *shrinker) try(change func(*Plan)) bool {
	if s.runsLeft <= 0 {
		return false
	}
	s.runsLeft--
	p := clonePlan(s.best)
	change(p)
	r := s.run(p)
	if r.Passed() || r.Violations[0].Checker != s.checker {
		return false
	}
	s.best, s.result = p, r
	if s.progress != nil {
		s.progress(p)
	}
	return true
}

func clonePlan(p *Plan) *Plan {
	raw, err := json.Marshal(p)
	c := &Plan{}
	if err == nil {
		err = json.Unmarshal(raw, c)
	}
	if err != nil {
		panic(err) // a plan can always be encoded
	}
	return c
}

// shrinkFaults removes smaller and smaller parts of the schedule.
func (s *shrinker) shrinkFaults() {
	for size := (len(s.best.Faults) + 1) / 2; size >= 1 && s.runsLeft > 0; size /= 2 {
		for at := 0; at < len(s.best.Faults); {
			if !s.try(func(p *Plan) { p.Faults = slices.Delete(p.Faults, at, min(at+size, len(p.Faults))) }) {
				at += size
			}
		}
	}
}

// shrinkSizes reduces the other parts of the plan.
func (s *shrinker) shrinkSizes() {
	s.try(func(p *Plan) { p.Network = NetworkPlan{Delay: p.Network.Delay} })
	s.try(func(p *Plan) { p.Disk.Jitter, p.Disk.Apply = 0, 0 })
	s.try(func(p *Plan) { p.Clock = nil })
	s.try(func(p *Plan) { p.Pebble = false })
	for s.best.Ranges > 1 && s.try(func(p *Plan) { p.Ranges--; p.Workload = p.Workload[:p.Ranges] }) {
	}
	for s.best.Ops > 10 && s.try(func(p *Plan) { p.Ops /= 2 }) {
	}
	for s.best.Clients > 1 && s.try(func(p *Plan) { p.Clients-- }) {
	}
	for s.best.Length > 2*time.Second && s.try(func(p *Plan) { p.Length = p.Length * 3 / 4 }) {
	}
	for s.best.Nodes > 3 && s.try(removeLastNode) {
	}
}

// removeLastNode removes the node with the highest index, and moves the faults that refer to it to other nodes.
func removeLastNode(p *Plan) {
	p.Nodes--
	p.Clock = p.Clock[:min(len(p.Clock), p.Nodes)]
	removed := p.Nodes
	for i := range p.Faults {
		f := &p.Faults[i]
		if f.Node >= removed {
			f.Node = unusedNode(f, p.Nodes)
		}
		for j, peer := range f.Peers {
			if peer == removed {
				f.Peers[j] = unusedNode(f, p.Nodes)
			}
		}
	}
}

// unusedNode returns a node index below nodes that is not among the peers of f, so that the ends of a link and the
// targets of a move stay distinct. It returns f.Node only if there is no other choice.
func unusedNode(f *Fault, nodes int) int {
	for i := range nodes {
		if i != f.Node && !slices.Contains(f.Peers, i) {
			return i
		}
	}
	return max(f.Node, 0) % nodes
}
