package allocator

import (
	"fmt"
	"strconv"
	"strings"
)

// The text form of a constraint is a sign, a locality tier or an attribute, and an optional number of replicas:
//
//	+region=eu      all replicas are in eu
//	+region=eu:2    two of them are
//	-zone=a         none is in zone a
//	~ssd            nodes with the attribute ssd are preferred
//
// ParseConstraint reads what Constraint.String returns.

// ParseConstraint parses one constraint.
func ParseConstraint(text string) (Constraint, error) {
	var c Constraint
	switch {
	case strings.HasPrefix(text, "+"):
		c.Kind = Required
	case strings.HasPrefix(text, "-"):
		c.Kind = Forbidden
	case strings.HasPrefix(text, "~"):
		c.Kind = Preferred
	default:
		return c, fmt.Errorf("constraint %q: must begin with + (required), - (forbidden) or ~ (preferred)", text)
	}
	subject, count, hasCount := strings.Cut(text[1:], ":")
	if hasCount {
		n, err := strconv.Atoi(count)
		if err != nil || n < 1 || n > maxConstraintReplicas || strconv.Itoa(n) != count {
			return c, fmt.Errorf("constraint %q: invalid number of replicas %q: use 1 to %d, or omit it for all",
				text, count, maxConstraintReplicas)
		}
		if c.Kind == Forbidden {
			return c, fmt.Errorf(
				"constraint %q: cannot forbid a number of replicas: forbid all (%s), or require some elsewhere",
				text, "-"+subject)
		}
		c.Replicas = n
	}
	key, value, hasKey := strings.Cut(subject, "=")
	if hasKey {
		c.Key, c.Value = key, value
	} else {
		c.Value = subject
	}
	if hasKey && !isValidName(c.Key) || !isValidName(c.Value) {
		return c, fmt.Errorf("constraint %q: must name a locality tier (+region=eu) or an attribute (+ssd)", text)
	}
	return c, nil
}

// maxConstraintReplicas is the largest number of replicas that a constraint may name. It exceeds the size of any range.
const maxConstraintReplicas = 99

// ParseConstraints parses a comma-separated list. An empty text has no constraints.
func ParseConstraints(text string) ([]Constraint, error) {
	if text == "" {
		return nil, nil
	}
	var out []Constraint
	for part := range strings.SplitSeq(text, ",") {
		c, err := ParseConstraint(part)
		if err != nil {
			return nil, err
		}
		out = append(out, c)
	}
	return out, nil
}

// isValidName reports whether s may be a name in a constraint: printable, without separators.
func isValidName(s string) bool {
	return s != "" &&
		!strings.ContainsFunc(s, func(r rune) bool { return r <= ' ' || r == 0x7f || strings.ContainsRune("=,:", r) })
}

// FormatConstraints returns a comma-separated list.
func FormatConstraints(cs []Constraint) string {
	parts := make([]string, len(cs))
	for i, c := range cs {
		parts[i] = c.String()
	}
	return strings.Join(parts, ",")
}
