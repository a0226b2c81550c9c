package simulate

import (
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/cairndb/cairn/allocator"
)

// Result is the result of a run. Scripts rely on its JSON: fields may only be added.
type Result struct {
	Scenario   string        `json:"scenario"`
	Seed       uint64        `json:"seed"`
	Seconds    float64       `json:"seconds"` // simulated time
	Nodes      int           `json:"nodes"`   // at the end, including nodes that have left
	Ranges     int           `json:"ranges"`
	Schedulers int           `json:"schedulers"`
	Events     []Phase       `json:"events"` // the first phase begins at the start of the run
	Total      Totals        `json:"total"`
	Worst      Worst         `json:"worst"`
	Last       Sample        `json:"last"`
	Withheld   []BlockedGoal `json:"withheld"` // goals that the planners could not reach at the end
	Expected   []Check       `json:"expected"`
	Names      []string      `json:"node_names"`
	Weights    []float64     `json:"node_weights"`
	Samples    []Sample      `json:"samples"`
}

// Phase is the time from an event to the next one.
type Phase struct {
	Event     string    `json:"event"`
	Seconds   float64   `json:"seconds"` // time of the event
	Moves     int       `json:"moves"`   // replicas added to nodes
	Bound     int       `json:"bound"`   // minimum that any planner would have needed to reach the same balance
	Transfers int       `json:"transfers"`
	Bytes     int64     `json:"bytes"`
	Rest      float64   `json:"rest_seconds"` // from the event to the last activity
	Resting   bool      `json:"resting"`      // whether the cluster was idle when the next event came
	Twice     int       `json:"moved_twice"`  // replicas that were added to a node and removed again
	Refused   int       `json:"refused"`
	Imbalance Imbalance `json:"imbalance"` // at the end
}

// Imbalance is the usage of the fullest node divided by the mean usage, in each dimension. Usage is relative to a
// node's weight, and 1 means perfect balance.
type Imbalance struct {
	Count   float64 `json:"count"`
	Bytes   float64 `json:"bytes"`
	Load    float64 `json:"load"`
	Leaders float64 `json:"leaders"`
}

func (i Imbalance) of(dimension string) float64 {
	return map[string]float64{"count": i.Count, "bytes": i.Bytes, "load": i.Load, "leaders": i.Leaders}[dimension]
}

// Totals are counted over the whole run.
type Totals struct {
	Moves     int   `json:"moves"`
	Bound     int   `json:"bound"`
	Transfers int   `json:"transfers"`
	Bytes     int64 `json:"bytes"`
	Twice     int   `json:"moved_twice"`
	PingPong  int   `json:"pingpong"`
	Refused   int   `json:"refused"`
}

// Worst has the maximum of each value over all steps.
type Worst struct {
	Imbalance       Imbalance `json:"imbalance"`
	Violations      int       `json:"violations"`
	Unavailable     int       `json:"unavailable"`
	UnderReplicated int       `json:"under_replicated"`
}

// Sample is the state of the cluster at a time.
type Sample struct {
	Seconds         float64      `json:"seconds"`
	Moves           int          `json:"moves"` // so far
	UnderWay        int          `json:"under_way"`
	Bytes           int64        `json:"bytes"` // moved so far
	Violations      int          `json:"violations"`
	Unavailable     int          `json:"unavailable"`
	UnderReplicated int          `json:"under_replicated"`
	Fullness        float64      `json:"fullness"` // used fraction of the fullest disk
	Imbalance       Imbalance    `json:"imbalance"`
	PerNode         []NodeSample `json:"per_node,omitempty"`
}

// NodeSample is the usage of a node. The replicas of a dead node count until they are removed from their ranges.
type NodeSample struct {
	Count     int     `json:"count"`
	Leaders   int     `json:"leaders"`
	Bytes     int64   `json:"bytes"`
	Load      float64 `json:"load"`
	InBalance bool    `json:"counts"` // whether the node takes part in balancing
}

// BlockedGoal is a goal that a planner could not reach for some ranges.
type BlockedGoal struct {
	Goal   string `json:"goal"`
	Reason string `json:"reason"`
	Ranges int    `json:"ranges"`
}

// Check is the outcome of an expectation.
type Check struct {
	Line int    `json:"line"`
	Text string `json:"expected"`
	Was  string `json:"was"`
	OK   bool   `json:"ok"`
}

// OK reports whether all expectations hold.
func (r *Result) OK() bool {
	return !slices.ContainsFunc(r.Expected, func(c Check) bool { return !c.OK })
}

// finish returns the result of the run.
func (c *cluster) finish() *Result {
	c.endPhase()
	r := c.result
	r.Scenario, r.Seed, r.Seconds = c.scenario.Name, c.scenario.Seed, c.now.Seconds()
	r.Nodes, r.Ranges, r.Schedulers = len(c.nodes), len(c.groups), len(c.schedulers)
	for _, p := range c.phases {
		r.Events = append(r.Events, p.Phase)
		r.Total.Bound += p.Bound
	}
	r.Total = Totals{
		Moves:     c.moved,
		Bound:     r.Total.Bound,
		Transfers: c.transfers,
		Bytes:     c.bytesMoved,
		Twice:     c.movedTwice,
		PingPong:  c.pingpong,
		Refused:   c.refused,
	}
	r.Worst, r.Samples, r.Last = c.worst, c.samples, c.currentSample()
	r.Withheld = c.blockedGoals()
	for i := range c.nodes {
		r.Names = append(r.Names, nodeName(&c.nodes[i].Node))
		r.Weights = append(r.Weights, c.nodes[i].weight())
	}
	return r
}

// blockedGoals sums up the blocked goals of all planners, by goal and reason.
func (c *cluster) blockedGoals() (out []BlockedGoal) {
	for d := range c.schedulers {
		for _, w := range c.schedulers[d].blocked {
			goal := goalName(w.Goal)
			i := slices.IndexFunc(out, func(h BlockedGoal) bool { return h.Goal == goal && h.Reason == w.Reason })
			if i < 0 {
				i, out = len(out), append(out, BlockedGoal{Goal: goal, Reason: w.Reason})
			}
			out[i].Ranges += max(1, w.Count)
		}
	}
	return out
}

func goalName(g allocator.Goal) string {
	for name, goal := range goalNames {
		if goal == g {
			return name
		}
	}
	return "none"
}

// nodeName returns the id and locality of a node: n4 region=eu zone=a.
func nodeName(n *Node) string {
	name := fmt.Sprintf("n%d", n.ID)
	for _, t := range n.Locality {
		name += " " + t.Key + "=" + t.Value
	}
	return name
}

// Print writes the result as text.
func (r *Result) Print(w io.Writer) error {
	fmt.Fprintf(w, "%s: %d nodes, %d ranges, %s, seed %d, %s\n\n", r.Scenario, r.Nodes, r.Ranges,
		pluralize(r.Schedulers, "scheduler"), r.Seed, formatSeconds(r.Seconds))
	tw := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintln(tw,
		"AT\tEVENT\tMOVES\tBOUND\tRATIO\tBYTES\tLEADERS\tIDLE AFTER\tIMBALANCE count\tbytes\tload\tleaders")
	for _, p := range r.Events {
		rest := formatSeconds(p.Rest)
		if !p.Resting {
			rest = "never"
		}
		fmt.Fprintf(tw, "%s\t%s\t%d\t%d\t%s\t%s\t%d\t%s\t%.3f\t%.3f\t%.3f\t%.3f\n",
			formatSeconds(p.Seconds), p.Event, p.Moves, p.Bound,
			ratio(p.Moves, p.Bound), Bytes(p.Bytes), p.Transfers, rest, p.Imbalance.Count,
			p.Imbalance.Bytes, p.Imbalance.Load, p.Imbalance.Leaders)
	}
	if err := tw.Flush(); err != nil {
		return err
	}
	fmt.Fprintf(w,
		"\nRanges that violate a constraint: %d (worst %d); without a quorum: %d (%d); "+
			"with too few live replicas: %d (%d).\n",
		r.Last.Violations, r.Worst.Violations, r.Last.Unavailable, r.Worst.Unavailable,
		r.Last.UnderReplicated, r.Worst.UnderReplicated)
	fmt.Fprintf(w, "%s moved back, %d moved twice, %s refused.\n",
		pluralize(r.Total.PingPong, "replica"), r.Total.Twice, pluralize(r.Total.Refused, "reservation"))
	for _, h := range r.Withheld {
		fmt.Fprintf(w, "Withheld (%s), %s: %s\n", h.Goal, pluralize(h.Ranges, "range"), h.Reason)
	}
	if len(r.Expected) > 0 {
		fmt.Fprintln(w)
	}
	for _, x := range r.Expected {
		verdict := "as expected"
		if !x.OK {
			verdict = "NOT AS EXPECTED"
		}
		fmt.Fprintf(w, "%s: %s: %s (line %d)\n", verdict, x.Text, x.Was, x.Line)
	}
	return nil
}

func pluralize(n int, what string) string {
	if n == 1 {
		return "1 " + what
	}
	return fmt.Sprintf("%d %ss", n, what)
}

func ratio(moves, bound int) string {
	if bound == 0 {
		return "-"
	}
	return fmt.Sprintf("%.3f", float64(moves)/float64(bound))
}

func formatSeconds(s float64) string {
	text := (time.Duration(math.Round(s)) * time.Second).String()
	if short := strings.TrimSuffix(text, "m0s"); short != text {
		text = short + "m"
	}
	if short := strings.TrimSuffix(text, "h0m"); short != text {
		text = short + "h"
	}
	return text
}

// Bytes formats a size with a unit.
func Bytes(n int64) string {
	for _, u := range units {
		if float64(n) >= u.bytes && u.bytes > 1 {
			return fmt.Sprintf("%.1f %s", float64(n)/u.bytes, u.suffix)
		}
	}
	return fmt.Sprintf("%d B", n)
}
