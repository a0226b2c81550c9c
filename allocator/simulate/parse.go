package simulate

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// defaults returns the scenario before its first line is parsed.
func defaults(name string) *Scenario {
	return &Scenario{
		Name:         name,
		Seed:         1,
		Step:         time.Second,
		PlanInterval: time.Second,
		Sample:       10 * time.Second,
		Suspect:      3 * time.Second,
		CatchUp:      5 * time.Second,
		Window:       30 * time.Minute,
		Schedulers:   1,
		Rate:         base.SnapshotBytesPerSecond,
		Slots:        4,
		Limit:        1000,
		Policy:       allocator.DefaultPolicy(),
	}
}

// maxParseErrors is the maximum number of reported errors.
const maxParseErrors = 20

// Parse parses a scenario. It reports every invalid line with its number. Errors that concern several lines, such as an
// event for an unknown node, are found by Validate.
func Parse(name, text string) (*Scenario, error) {
	s := defaults(name)
	var errs []error
	for i, line := range strings.Split(text, "\n") {
		if i >= maxStatements {
			errs = append(errs, fmt.Errorf("line %d: a scenario has at most %d lines", i+1, maxStatements))
			break
		}
		words, err := fields(line)
		if err == nil && len(words) > 0 {
			err = s.parseStatement(words, i+1)
		}
		if err == nil {
			continue
		}
		errs = append(errs, fmt.Errorf("line %d: %w", i+1, err))
		if len(errs) == maxParseErrors {
			errs = append(errs, errors.New("too many errors"))
			break
		}
	}
	if len(errs) > 0 {
		return nil, errors.Join(errs...)
	}
	return s, nil
}

// fields splits a line at blanks outside of quotes, and removes the quotes. # starts a comment.
func fields(line string) (out []string, err error) {
	var word strings.Builder
	inWord, quoted := false, false
	for _, c := range strings.TrimSuffix(line, "\r") {
		switch {
		case c == '"':
			quoted, inWord = !quoted, true
		case quoted:
			word.WriteRune(c)
		case c == '#':
			if inWord {
				out = append(out, word.String())
			}
			return out, nil
		case c == ' ' || c == '\t':
			if inWord {
				out = append(out, word.String())
				word.Reset()
			}
			inWord = false
		default:
			word.WriteRune(c)
			inWord = true
		}
	}
	if quoted {
		return nil, errors.New("unbalanced quote")
	}
	if inWord {
		out = append(out, word.String())
	}
	return out, nil
}

// durations maps the keyword of each statement that sets a duration to the field that it sets.
func (s *Scenario) durations() map[string]*time.Duration {
	return map[string]*time.Duration{
		"for":     &s.For,
		"step":    &s.Step,
		"ask":     &s.PlanInterval,
		"sample":  &s.Sample,
		"suspect": &s.Suspect,
		"catchup": &s.CatchUp,
		"window":  &s.Window,
	}
}

func (s *Scenario) numbers() map[string]*int {
	return map[string]*int{"schedulers": &s.Schedulers, "slots": &s.Slots, "limit": &s.Limit}
}

func (s *Scenario) parseStatement(words []string, line int) error {
	word, rest := words[0], words[1:]
	if d := s.durations()[word]; d != nil {
		return setSingleValue(rest, func(v string) (err error) { *d, err = parsePositiveDuration(v); return err })
	}
	if n := s.numbers()[word]; n != nil {
		return setSingleValue(rest, func(v string) (err error) { *n, err = parseCount(v, 1_000_000); return err })
	}
	switch word {
	case "seed":
		return setSingleValue(rest, func(v string) (err error) {
			s.Seed, err = strconv.ParseUint(v, 10, 64)
			return err
		})
	case "rate":
		return setSingleValue(rest, func(v string) (err error) { s.Rate, err = parseSize(v); return err })
	case "policy":
		set, err := parseSettings(rest)
		if err != nil {
			return err
		}
		return applyPolicy(&s.Policy, set)
	case "nodes":
		nodes, err := parseNodes(rest)
		s.Nodes = append(s.Nodes, nodes...)
		if len(s.Nodes) > maxNodes {
			s.Nodes = nil
			return fmt.Errorf("a scenario has at most %d nodes", maxNodes)
		}
		return err
	case "keyspace":
		return s.parseKeyspace(rest, line)
	case "at":
		return s.parseAt(rest, line)
	case "then":
		return s.parseThen(rest, line)
	case "expect":
		return s.parseExpect(rest, Expect{At: -1, line: line})
	}
	return fmt.Errorf("unknown statement %q (valid ones: nodes, keyspace, policy, at, then, expect, seed, for, "+
		"schedulers, rate, slots, limit, suspect, catchup, ask, step, sample, window)", word)
}

func setSingleValue(rest []string, set func(string) error) error {
	if len(rest) != 1 {
		return fmt.Errorf("got %d values, want 1", len(rest))
	}
	return set(rest[0])
}

// parseSettings parses key=value words.
func parseSettings(words []string) (out []setting, err error) {
	for _, w := range words {
		key, value, found := strings.Cut(w, "=")
		if !found || key == "" || value == "" {
			return nil, fmt.Errorf("%q does not have the form key=value", w)
		}
		out = append(out, setting{key, value})
	}
	return out, nil
}

// parseNodes parses a number of nodes and their settings, such as "3 zone=a,b,c disk=1TB".
func parseNodes(words []string) ([]Node, error) {
	if len(words) == 0 {
		return nil, errors.New("missing number of nodes")
	}
	n, err := parseCount(words[0], maxNodes)
	if err != nil {
		return nil, err
	}
	if len(words) > 1 && (words[1] == "nodes" || words[1] == "node") {
		words = words[1:] // skip the noun in "add 3 nodes"
	}
	set, err := parseSettings(words[1:])
	if err != nil {
		return nil, err
	}
	nodes := make([]Node, n)
	for _, kv := range set {
		values, err := parseList(kv.value)
		if err != nil {
			return nil, err
		}
		for i := range nodes {
			if err := nodes[i].set(kv.key, values[i%len(values)]); err != nil {
				return nil, err
			}
		}
	}
	return nodes, nil
}

func (n *Node) set(key, value string) (err error) {
	switch key {
	case "disk":
		n.Disk, err = parseSize(value)
	case "weight":
		n.Weight, err = parseNumber(value)
		if err == nil && n.Weight <= 0 {
			err = fmt.Errorf("weight=%s: must be above 0", value)
		}
	case "attributes":
		n.Attributes = nil
		if value != "-" {
			n.Attributes = strings.Split(value, "+")
		}
	default:
		n.Locality = append(n.Locality, allocator.Tier{Key: key, Value: value})
	}
	return err
}

// parseKeyspace parses the name and the settings of a keyspace, such as "k ranges=100".
func (s *Scenario) parseKeyspace(words []string, line int) error {
	if len(words) == 0 || strings.Contains(words[0], "=") {
		return errors.New("missing keyspace name, as in: keyspace k ranges=100")
	}
	for _, k := range s.Keyspaces {
		if k.Name == words[0] {
			return fmt.Errorf("keyspace %s is already defined in line %d", k.Name, k.line)
		}
	}
	k := Keyspace{
		Name:      words[0],
		ID:        base.KeyspaceID(base.FirstFreeID + len(s.Keyspaces)),
		Ranges:    1,
		Placement: s.Policy.Default,
		line:      line,
		Size:      Distribution{A: 64 << 20},
		Load:      Distribution{A: 10},
	}
	set, err := parseSettings(words[1:])
	if err != nil {
		return err
	}
	for _, kv := range set {
		if err := k.set(kv); err != nil {
			return err
		}
	}
	total := k.Ranges
	for _, other := range s.Keyspaces {
		total += other.Ranges
	}
	if total > maxRanges {
		return fmt.Errorf("a scenario has at most %d ranges", maxRanges)
	}
	s.Keyspaces = append(s.Keyspaces, k)
	return nil
}

func (k *Keyspace) set(kv setting) (err error) {
	switch kv.key {
	case "ranges":
		k.Ranges, err = parseCount(kv.value, maxRanges)
	case "size":
		k.Size, err = parseDistribution(kv.value, func(v string) (float64, error) {
			n, err := parseSize(v)
			return float64(n), err
		})
	case "load":
		k.Load, err = parseDistribution(kv.value, parseNumber)
	case "noise":
		k.Noise, err = parseNumber(kv.value)
		if err == nil && (k.Noise < 0 || k.Noise > 1) {
			err = fmt.Errorf("noise=%s: must be from 0 to 1", kv.value)
		}
	case "on":
		for _, w := range strings.Split(kv.value, ",") {
			id, err := parseNodeID(w)
			if err != nil {
				return err
			}
			k.On = append(k.On, id)
		}
	default:
		return applyPlacement(&k.Placement, kv)
	}
	return err
}

// applyPlacement applies one placement setting of a keyspace.
func applyPlacement(p *allocator.Placement, kv setting) (err error) {
	switch kv.key {
	case "replicas":
		p.Replicas, err = parseCount(kv.value, base.MaxReplicas)
	case "constraints":
		p.Constraints, err = parseConstraints(kv.value)
	case "leaders":
		p.Leaders, err = parseConstraints(kv.value)
	case "failed-after":
		p.FailedAfter, err = parsePositiveDuration(kv.value)
	default:
		err = fmt.Errorf("unknown keyspace setting %q "+
			"(valid ones: ranges, replicas, size, load, noise, on, constraints, leaders, failed-after)", kv.key)
	}
	return err
}

// applyPolicy applies settings of the cluster policy.
func applyPolicy(p *allocator.Policy, set []setting) (err error) {
	for _, kv := range set {
		switch kv.key {
		case "moves-per-node":
			p.MovesPerNode, err = parseCount(kv.value, 1_000_000)
		case "moves":
			p.Moves, err = parseCount(kv.value, 1_000_000)
		case "imbalance":
			p.Imbalance, err = parseNumber(kv.value)
		case "balance":
			if kv.value != "on" && kv.value != "off" {
				return fmt.Errorf("balance=%s: must be on or off", kv.value)
			}
			p.NoBalance = kv.value == "off"
		case "failed-share":
			p.FailedShare, err = parseNumber(kv.value)
		case "failed-tier":
			p.FailedTier = kv.value
		case "replicas", "constraints", "leaders", "failed-after":
			err = applyPlacement(&p.Default, kv)
		default:
			err = fmt.Errorf("unknown policy setting %q (valid ones: moves-per-node, moves, imbalance, balance, "+
				"failed-share, failed-tier, failed-after, replicas, constraints, leaders)", kv.key)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
