package simulate

import (
	"fmt"
	"strconv"
)

// expectAt checks the expectations that are due in the current step. It runs before the step's events.
func (c *cluster) expectAt() {
	for _, x := range c.scenario.Expects {
		if x.At >= 0 && x.At > c.now-c.scenario.Step && x.At <= c.now {
			c.result.Expected = append(c.result.Expected, c.checkOne(x))
		}
	}
}

// expectLast checks the expectations for the end of the run.
func (c *cluster) expectLast() {
	for _, x := range c.scenario.Expects {
		if x.At > c.now || x.At < 0 && (!x.Then || x.Before == len(c.scenario.Events)) {
			c.result.Expected = append(c.result.Expected, c.checkOne(x))
		}
	}
}

// expectBefore checks the expectations that precede an event.
func (c *cluster) expectBefore(event int) {
	for _, x := range c.scenario.Expects {
		if x.Then && x.Before == event {
			c.result.Expected = append(c.result.Expected, c.checkOne(x))
		}
	}
}

func (c *cluster) checkOne(x Expect) Check {
	p := c.phases[len(c.phases)-1]
	c.measure(p)
	value, want := c.value(x, &p.Phase), x.Value
	out := Check{Line: x.line, Text: x.Text}
	if x.At >= 0 {
		out.Text = fmt.Sprintf("at %s: %s", formatSeconds(x.At.Seconds()), x.Text)
	} else if x.Then && x.Before > 0 {
		out.Text = fmt.Sprintf("after %s: %s", c.scenario.Events[x.Before-1].Text, x.Text)
	}
	out.Was = format(x, value)
	if x.Bound {
		bound := p.Bound
		if x.Scope == "total" {
			bound = 0
			for _, p := range c.phases {
				bound += p.Bound
			}
		}
		want *= float64(bound)
		out.Was = fmt.Sprintf("%s, with a lower bound of %d", out.Was, bound)
	}
	if x.Metric == "rest" && !p.Resting {
		out.Was = "moves are still in progress"
		return out
	}
	out.OK = compare(value, x.Op, want)
	return out
}

func format(x Expect, v float64) string {
	switch x.Metric {
	case "rest":
		return formatSeconds(v)
	case "bytes":
		return Bytes(int64(v))
	case "imbalance", "fullness":
		return strconv.FormatFloat(v, 'f', 3, 64)
	}
	return strconv.FormatFloat(v, 'f', -1, 64)
}

func compare(v float64, op string, want float64) bool {
	switch op {
	case "<":
		return v < want
	case "<=":
		return v <= want
	case "=":
		return v == want
	case ">=":
		return v >= want
	}
	return v > want
}

// value returns the current value of a metric.
func (c *cluster) value(x Expect, p *Phase) float64 {
	worst := x.Scope == "worst"
	switch x.Metric {
	case "imbalance":
		if worst {
			return c.worst.Imbalance.of(x.Arg)
		}
		return c.imbalance().of(x.Arg)
	case "violations":
		return ifElse(worst, c.worst.Violations, c.violations)
	case "unavailable":
		return ifElse(worst, c.worst.Unavailable, c.unavailable)
	case "under-replicated":
		return ifElse(worst, c.worst.UnderReplicated, c.underReplicated)
	case "undiverse":
		return float64(c.countUndiverse(x.Arg))
	case "fullness":
		return c.fullness()
	case "rest":
		return p.Rest
	case "pingpong":
		return float64(c.pingpong)
	case "refused":
		return float64(c.refused)
	case "withheld":
		n := 0
		for _, h := range c.blockedGoals() {
			n += h.Ranges * boolInt(h.Goal == x.Arg)
		}
		return float64(n)
	case "replicas", "leaders":
		id, _ := parseNodeID(x.Arg)
		if i, known := c.nodeIndex[id]; known {
			return ifElse(x.Metric == "leaders", c.nodes[i].leaders, c.nodes[i].replicas)
		}
		return 0
	}
	return c.counterValue(x, p)
}

// counterValue returns the value of a metric that is counted per phase or over the whole run.
func (c *cluster) counterValue(x Expect, p *Phase) float64 {
	total := x.Scope == "total"
	switch x.Metric {
	case "moves":
		return ifElse(total, c.moved, p.Moves)
	case "transfers":
		return ifElse(total, c.transfers, p.Transfers)
	case "twice":
		return ifElse(total, c.movedTwice, p.Twice)
	}
	return ifElse(total, int(c.bytesMoved), int(p.Bytes))
}

func ifElse(first bool, a, b int) float64 {
	if first {
		return float64(a)
	}
	return float64(b)
}
