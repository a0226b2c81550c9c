package simulate

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// parseAt parses the words after "at": a time, followed by an event or an expectation.
func (s *Scenario) parseAt(words []string, line int) error {
	if len(words) < 2 {
		return errors.New("missing time or event, as in: at 10m fail n4")
	}
	at, err := parseDuration(words[0])
	if err != nil {
		return err
	}
	if words[1] == "expect" {
		return s.parseExpect(words[2:], Expect{At: at, line: line})
	}
	e := Event{At: at, Text: strings.Join(words[1:], " "), line: line}
	if err := e.parse(words[1], words[2:]); err != nil {
		return err
	}
	s.Events = append(s.Events, e)
	return nil
}

// parseThen parses the words after "then": an event or an expectation that waits until the cluster is idle.
func (s *Scenario) parseThen(words []string, line int) error {
	if len(words) == 0 {
		return errors.New("missing event, as in: then fail n4")
	}
	if words[0] == "expect" {
		return s.parseExpect(words[1:], Expect{At: -1, Then: true, Before: len(s.Events), line: line})
	}
	e := Event{Then: true, Text: strings.Join(words, " "), line: line}
	if err := e.parse(words[0], words[1:]); err != nil {
		return err
	}
	s.Events = append(s.Events, e)
	return nil
}

var nodeVerbs = []NodeVerb{
	VerbFail, VerbRecover, VerbDrain, VerbUndrain, VerbCordon, VerbUncordon, VerbDecommission, VerbRecommission,
	VerbSlow, VerbWell,
}

func (e *Event) parse(word string, rest []string) (err error) {
	switch {
	case word == "add":
		e.Kind = EventAdd
		e.Add, err = parseNodes(rest)
		return err
	case slices.Contains(nodeVerbs, NodeVerb(word)):
		e.Kind, e.Verb = EventNodes, NodeVerb(word)
		e.Nodes, err = parseSelectors(rest)
		if err == nil && len(e.Nodes) == 0 {
			err = fmt.Errorf("%s: missing nodes, such as n4 or zone=b", word)
		}
		return err
	case word == "restart" && len(rest) > 0 && rest[0] == "rolling":
		return e.parseRolling(rest[1:])
	case word == "hot" && len(rest) > 1 && rest[0] == "spot" && rest[1] == "wanders":
		return e.parseHotSpot(rest[2:])
	case word == "load":
		return e.parseLoad(rest)
	case word == "keyspace" && len(rest) > 1:
		e.Kind, e.Keyspace = EventKeyspace, rest[0]
		e.Set, err = parseSettings(rest[1:])
		if err != nil {
			return err
		}
		for _, kv := range e.Set {
			if err := applyPlacement(&allocator.Placement{}, kv); err != nil {
				return err
			}
		}
		return nil
	case word == "policy" && len(rest) > 0:
		e.Kind = EventPolicy
		e.Set, err = parseSettings(rest)
		if err != nil {
			return err
		}
		return applyPolicy(&allocator.Policy{}, e.Set)
	}
	return fmt.Errorf(
		"unknown event %q (valid ones: add, fail, recover, drain, undrain, cordon, uncordon, decommission, "+
			"recommission, slow, well, restart rolling, hot spot wanders, load, keyspace, policy, expect)",
		strings.Join(append([]string{word}, rest...), " "))
}

func (e *Event) parseRolling(rest []string) (err error) {
	e.Kind, e.Down = EventRolling, 10*time.Second
	for _, w := range rest {
		if v, found := strings.CutPrefix(w, "down="); found {
			e.Down, err = parsePositiveDuration(v)
			if err != nil {
				return err
			}
			continue
		}
		who, err := parseSelectors([]string{w})
		if err != nil {
			return err
		}
		e.Nodes = append(e.Nodes, who...)
	}
	return nil
}

// parseHotSpot parses words such as "every 1m over keyspace k share=0.3 for 20m". "share" and "for" are optional.
func (e *Event) parseHotSpot(rest []string) (err error) {
	e.Kind, e.Share = EventHot, 0.2
	for i := 0; i < len(rest) && err == nil; i++ {
		w, next := rest[i], ""
		if i+1 < len(rest) {
			next = rest[i+1]
		}
		switch {
		case w == "every":
			e.Every, err = parsePositiveDuration(next)
			i++
		case w == "for":
			e.For, err = parsePositiveDuration(next)
			i++
		case w == "over" && next == "keyspace" && i+2 < len(rest):
			e.Keyspace = rest[i+2]
			i += 2
		case strings.HasPrefix(w, "share="):
			e.Share, err = parseNumber(strings.TrimPrefix(w, "share="))
			if err == nil && (e.Share <= 0 || e.Share > 100) {
				err = fmt.Errorf("%s: must be above 0 and at most 100, as a share of the keyspace's load", w)
			}
		default:
			err = fmt.Errorf("unexpected %q; the form is: hot spot wanders every 1m over keyspace k share=0.3 for 20m",
				w)
		}
	}
	if err == nil && (e.Every == 0 || e.Keyspace == "") {
		err = errors.New("missing interval or keyspace, as in: hot spot wanders every 1m over keyspace k")
	}
	return err
}

// parseLoad parses "k doubles", "k halves" or "k x 1.5", where k is a keyspace.
func (e *Event) parseLoad(rest []string) (err error) {
	e.Kind = EventLoad
	switch {
	case len(rest) == 2 && rest[1] == "doubles":
		e.Factor = 2
	case len(rest) == 2 && rest[1] == "halves":
		e.Factor = 0.5
	case len(rest) == 3 && rest[1] == "x":
		e.Factor, err = parseNumber(rest[2])
	default:
		return errors.New("invalid load event; the forms are: load k doubles, load k halves, load k x 1.5")
	}
	e.Keyspace = rest[0]
	if err == nil && (e.Factor < 0 || e.Factor > 1e6) {
		err = fmt.Errorf("load x %s: must be from 0 to 1000000", rest[2])
	}
	return err
}

// parseSelectors parses node selectors such as "n4" and "zone=b".
func parseSelectors(words []string) (out []Selector, err error) {
	for _, w := range words {
		for _, w := range strings.Split(w, ",") {
			if key, value, found := strings.Cut(w, "="); found && key != "" && value != "" {
				out = append(out, Selector{Tier: allocator.Tier{Key: key, Value: value}})
				continue
			}
			id, err := parseNodeID(w)
			if err != nil {
				return nil, err
			}
			out = append(out, Selector{ID: id})
		}
	}
	return out, nil
}

// metrics maps each metric to the description of its argument, empty if it has none.
var metrics = map[string]string{
	"imbalance":        "count, bytes, load or leaders",
	"violations":       "",
	"unavailable":      "",
	"under-replicated": "",
	"undiverse":        "a tier",
	"moves":            "",
	"transfers":        "",
	"bytes":            "",
	"rest":             "",
	"twice":            "",
	"pingpong":         "",
	"refused":          "",
	"fullness":         "",
	"replicas":         "a node",
	"leaders":          "a node",
	"withheld":         "a goal",
}

var dimensions = []string{"count", "bytes", "load", "leaders"}

// parseExpect parses [worst|total] METRIC [ARG] OP VALUE [x bound].
func (s *Scenario) parseExpect(words []string, x Expect) error {
	x.Text = strings.Join(words, " ")
	if len(words) > 0 && (words[0] == "worst" || words[0] == "total") {
		x.Scope, words = words[0], words[1:]
	}
	if len(words) < 3 {
		return errors.New("incomplete expectation, as in: expect imbalance count <= 1.05")
	}
	arg, known := metrics[words[0]]
	if !known {
		return fmt.Errorf("unknown metric %q (valid ones: imbalance, violations, unavailable, under-replicated, "+
			"undiverse, moves, transfers, bytes, rest, twice, pingpong, refused, fullness, replicas, leaders, "+
			"withheld)", words[0])
	}
	x.Metric, words = words[0], words[1:]
	if arg != "" {
		x.Arg, words = words[0], words[1:]
	}
	if len(words) == 4 && words[2] == "x" && words[3] == "bound" && x.Metric == "moves" {
		x.Bound, words = true, words[:2]
	}
	if len(words) != 2 {
		return fmt.Errorf("%s: missing comparison or value, as in: expect %[1]s%s <= 1", x.Metric, prefixed(" ", arg))
	}
	x.Op = words[0]
	if !slices.Contains([]string{"<", "<=", "=", ">=", ">"}, x.Op) {
		return fmt.Errorf("unknown comparison %q (valid ones: <, <=, =, >=, >)", x.Op)
	}
	return s.addExpect(x, words[1])
}

func (s *Scenario) addExpect(x Expect, value string) (err error) {
	switch x.Metric {
	case "rest":
		var d time.Duration
		d, err = parseDuration(value)
		x.Value = d.Seconds()
	case "bytes":
		var n int64
		n, err = parseSize(value)
		x.Value = float64(n)
	case "imbalance":
		if !slices.Contains(dimensions, x.Arg) {
			return fmt.Errorf("unknown dimension %q (valid ones: %s)", x.Arg, strings.Join(dimensions, ", "))
		}
		x.Value, err = parseNumber(value)
	case "replicas", "leaders":
		if _, err := parseNodeID(x.Arg); err != nil {
			return err
		}
		x.Value, err = parseNumber(value)
	case "withheld":
		if _, known := goalNames[x.Arg]; !known {
			return fmt.Errorf("unknown planner goal %q", x.Arg)
		}
		x.Value, err = parseNumber(value)
	default:
		x.Value, err = parseNumber(value)
	}
	if x.Scope == "worst" &&
		!slices.Contains([]string{"imbalance", "violations", "unavailable", "under-replicated"}, x.Metric) {
		return fmt.Errorf(
			"worst %s is not available: worst applies to imbalance, violations, unavailable and under-replicated",
			x.Metric)
	}
	if x.Scope == "total" && !slices.Contains([]string{"moves", "transfers", "bytes", "twice"}, x.Metric) {
		return fmt.Errorf("total %s is not available: total applies to moves, transfers, bytes and twice", x.Metric)
	}
	if err == nil {
		s.Expects = append(s.Expects, x)
	}
	return err
}

var goalNames = map[string]allocator.Goal{
	"joint":      allocator.GoalJoint,
	"quorum":     allocator.GoalQuorum,
	"wanted":     allocator.GoalRequested,
	"replace":    allocator.GoalReplace,
	"drain":      allocator.GoalDrain,
	"factor":     allocator.GoalFactor,
	"constraint": allocator.GoalConstraint,
	"diversity":  allocator.GoalDiversity,
	"balance":    allocator.GoalBalance,
	"leader":     allocator.GoalLeader,
	"split":      allocator.GoalSplit,
}

func prefixed(prefix, s string) string {
	if s == "" {
		return ""
	}
	return prefix + s
}

// Validate returns all errors that concern more than one line, joined.
func (s *Scenario) Validate() error {
	var errs []error
	addError := func(line int, format string, args ...any) {
		errs = append(errs, fmt.Errorf("line %d: %s", line, fmt.Sprintf(format, args...)))
	}
	nodes := slices.Clone(s.Nodes)
	if len(nodes) == 0 {
		errs = append(errs, errors.New("missing nodes, as in: nodes 3 zone=a,b,c"))
	}
	if len(s.Keyspaces) == 0 {
		errs = append(errs, errors.New("missing ranges, as in: keyspace k ranges=100"))
	}
	if s.Step > s.PlanInterval || s.Step > s.Sample {
		errs = append(errs, errors.New("step must not be longer than ask or sample"))
	}
	for _, k := range s.Keyspaces {
		for _, id := range k.On {
			if !slices.ContainsFunc(nodes, func(n Node) bool { return n.ID == id }) {
				addError(k.line, "on=n%d: the node does not exist at the start", id)
			}
		}
	}
	last := time.Duration(0)
	for i, e := range s.Events {
		last = max(last, e.At)
		if i > 0 && !e.Then && e.At < s.Events[i-1].At {
			addError(e.line, "the event is earlier than the one in line %d: order events by time", s.Events[i-1].line)
		}
		nodes = append(nodes, e.Add...)
		for _, w := range e.Nodes {
			if !slices.ContainsFunc(nodes, func(n Node) bool { return w.selects(&n) }) {
				addError(e.line, "%s: no such node at that time", e.Text)
			}
		}
		if e.Keyspace != "" &&
			!slices.ContainsFunc(s.Keyspaces, func(k Keyspace) bool { return k.Name == e.Keyspace }) {
			addError(e.line, "unknown keyspace %s", e.Keyspace)
		}
	}
	for _, x := range s.Expects {
		last = max(last, x.At)
		if s.For > 0 && x.At > s.For {
			addError(x.line, "the time is after the end of the run (%s)", s.For)
		}
		if x.Metric == "replicas" || x.Metric == "leaders" {
			if id, _ := parseNodeID(x.Arg); !slices.ContainsFunc(nodes, func(n Node) bool { return n.ID == id }) {
				addError(x.line, "unknown node %s", x.Arg)
			}
		}
	}
	if len(nodes) > maxNodes {
		errs = append(errs, fmt.Errorf("a scenario has at most %d nodes", maxNodes))
	}
	idleWaits := time.Duration(1)
	for _, e := range s.Events {
		idleWaits += time.Duration(boolInt(e.Then))
	}
	if end := max(s.For, last+idleWaits*settleTimeout); end/s.Step > maxSteps {
		errs = append(errs, fmt.Errorf("%s in steps of %s: a run must not exceed %d steps", end, s.Step, maxSteps))
	}
	return errors.Join(errs...)
}

// assignNodeIDs assigns ids to the nodes. Nodes that are added later get the next ids.
func (s *Scenario) assignNodeIDs() {
	next := base.NodeID(1)
	for _, n := range s.Nodes {
		next = max(next, n.ID+1)
	}
	assign := func(nodes []Node) {
		for i := range nodes {
			if nodes[i].ID == 0 {
				nodes[i].ID = next
				next++
			}
		}
	}
	assign(s.Nodes)
	for i := range s.Events {
		assign(s.Events[i].Add)
	}
}
