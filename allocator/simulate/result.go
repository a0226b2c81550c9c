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

// Result is the result of a run.
type Result struct {
	Scenario   string
	Seed       uint64
	Seconds    float64 // simulated time
	Nodes      int     // at the end, including nodes that have left
	Ranges     int
	Schedulers int
	Events     []Phase // the first phase begins at the start of the run
	Total      Totals
	Worst      Worst
	Last       Health        // at the end
	Withheld   []BlockedGoal // goals that the planners could not reach at the end
	Expected   []Check
}

// Phase is the time from an event to the next one.
type Phase struct {
	Event     string
	Seconds   float64 // time of the event
	Moves     int     // replicas added to nodes
	Bound     int     // minimum that any planner would have needed to reach the same balance
	Transfers int
	Bytes     int64
	Rest      float64 // from the event to the last activity
	Resting   bool    // whether the cluster was idle when the next event came
	Twice     int     // replicas that were added to a node and removed again
	Refused   int
	Imbalance Imbalance // at the end
}

// Imbalance is the usage of the fullest node divided by the mean usage, in each dimension. Usage is relative to a
// node's weight, and 1 means perfect balance.
type Imbalance struct {
	Count   float64
	Bytes   float64
	Load    float64
	Leaders float64
}

func (i Imbalance) of(dimension string) float64 {
	return map[string]float64{"count": i.Count, "bytes": i.Bytes, "load": i.Load, "leaders": i.Leaders}[dimension]
}

// Totals are counted over the whole run.
type Totals struct {
	Moves     int
	Bound     int
	Transfers int
	Bytes     int64
	Twice     int
	PingPong  int
	Refused   int
}

// Worst has the maximum of each value over all steps.
type Worst struct {
	Imbalance       Imbalance
	Violations      int
	Unavailable     int
	UnderReplicated int
}

// Health counts the ranges that have a problem.
type Health struct {
	Violations      int
	Unavailable     int
	UnderReplicated int
}

// BlockedGoal is a goal that a planner could not reach for some ranges.
type BlockedGoal struct {
	Goal   string
	Reason string
	Ranges int
}

// Check is the outcome of an expectation.
type Check struct {
	Line int
	Text string
	Was  string
	OK   bool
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
	r.Worst = c.worst
	r.Last = Health{Violations: c.violations, Unavailable: c.unavailable, UnderReplicated: c.underReplicated}
	r.Withheld = c.blockedGoals()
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
