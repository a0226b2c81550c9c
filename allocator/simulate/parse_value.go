package simulate

import (
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// maxDuration is the maximum of every duration in a scenario; Validate limits the number of steps.
const maxDuration = 366 * 24 * time.Hour

func parseDuration(v string) (time.Duration, error) {
	d, err := time.ParseDuration(v)
	if err != nil || d < 0 || d > maxDuration {
		return 0, fmt.Errorf("invalid duration %q: use a form such as 90s, 10m or 1h30m", v)
	}
	return d, nil
}

func parsePositiveDuration(v string) (time.Duration, error) {
	d, err := parseDuration(v)
	if err == nil && d < time.Millisecond {
		err = fmt.Errorf("duration %q is too short", v)
	}
	return d, err
}

func parseNumber(v string) (float64, error) {
	f, err := strconv.ParseFloat(v, 64)
	if err != nil || math.IsNaN(f) || math.IsInf(f, 0) || math.Abs(f) > 1e15 {
		return 0, fmt.Errorf("invalid number %q", v)
	}
	return f, nil
}

func parseCount(v string, most int) (int, error) {
	n, err := strconv.Atoi(v)
	if err != nil || n < 1 || n > most {
		return 0, fmt.Errorf("%q is not a number from 1 to %d", v, most)
	}
	return n, nil
}

var units = []struct {
	suffix string
	bytes  float64
}{{"TB", 1 << 40}, {"GB", 1 << 30}, {"MB", 1 << 20}, {"kB", 1 << 10}, {"B", 1}, {"", 1}}

// parseSize parses a size such as "64MB". The units are powers of 1,024.
func parseSize(v string) (int64, error) {
	for _, u := range units {
		digits, found := strings.CutSuffix(v, u.suffix)
		if !found {
			continue
		}
		f, err := strconv.ParseFloat(digits, 64)
		if err != nil || !(f >= 0) || f*u.bytes > 1<<60 {
			break
		}
		return int64(f * u.bytes), nil
	}
	return 0, fmt.Errorf("invalid size %q: use a form such as 64MB, 1.5GB or 1TB", v)
}

func parseNodeID(v string) (base.NodeID, error) {
	digits, found := strings.CutPrefix(v, "n")
	n, err := strconv.ParseUint(digits, 10, 63)
	if !found || err != nil || n == 0 {
		return 0, fmt.Errorf("invalid node %q: use a form such as n4", v)
	}
	return base.NodeID(n), nil
}

// maxListLength limits the number of values in a list, after spans such as "z1..z9" are expanded.
const maxListLength = 10_000

// parseList parses a comma-separated list, and expands spans such as "a..c" and "z1..z3".
func parseList(v string) (out []string, err error) {
	for _, w := range strings.Split(v, ",") {
		from, to, found := strings.Cut(w, "..")
		if !found {
			if w == "" {
				return nil, fmt.Errorf("%q has an empty value", v)
			}
			out = append(out, w)
			continue
		}
		values, err := expandSpan(from, to)
		if err != nil {
			return nil, err
		}
		out = append(out, values...)
	}
	if len(out) > maxListLength {
		return nil, fmt.Errorf("%q has more than %d values", v, maxListLength)
	}
	return out, nil
}

func expandSpan(from, to string) (out []string, err error) {
	if len(from) == 1 && len(to) == 1 && from[0] >= 'a' && to[0] <= 'z' && from[0] <= to[0] {
		for c := from[0]; c <= to[0]; c++ {
			out = append(out, string(rune(c)))
		}
		return out, nil
	}
	prefix := strings.TrimRight(from, "0123456789")
	low, lowErr := strconv.Atoi(from[len(prefix):])
	high, highErr := strconv.Atoi(strings.TrimPrefix(to, prefix))
	if lowErr != nil || highErr != nil || high < low || high-low >= maxListLength {
		return nil, fmt.Errorf("invalid list %q: use a form such as a..e or z1..z10", from+".."+to)
	}
	for i := low; i <= high; i++ {
		out = append(out, prefix+strconv.Itoa(i))
	}
	return out, nil
}

// parseConstraints parses "+region=eu:2 -zone=a ~ssd".
func parseConstraints(v string) (out []allocator.Constraint, err error) {
	for _, w := range strings.FieldsFunc(v, func(r rune) bool { return r == ' ' || r == ';' }) {
		c := allocator.Constraint{}
		switch w[0] {
		case '+':
			c.Kind = allocator.Required
		case '-':
			c.Kind = allocator.Forbidden
		case '~':
			c.Kind = allocator.Preferred
		default:
			return nil, fmt.Errorf(
				"invalid constraint %q: must begin with + (required), - (forbidden) or ~ (preferred)", w)
		}
		what, replicas, counted := strings.Cut(w[1:], ":")
		if counted {
			c.Replicas, err = parseCount(replicas, base.MaxReplicas)
			if err != nil {
				return nil, err
			}
		}
		key, value, tier := strings.Cut(what, "=")
		c.Value = key
		if tier {
			c.Key, c.Value = key, value
		}
		if c.Value == "" || tier && c.Key == "" {
			return nil, fmt.Errorf("invalid constraint %q: use a form such as +region=eu or ~ssd", w)
		}
		out = append(out, c)
	}
	if len(out) == 0 {
		return nil, errors.New("missing constraint, as in: constraints=\"+region=eu:2 -zone=a\"")
	}
	return out, nil
}

// Distribution is the random distribution of sizes or loads.
type Distribution struct {
	Kind distributionKind
	A, B float64 // parameters, whose meaning depends on Kind
}

type distributionKind uint8

const (
	fixed     distributionKind = iota // A
	uniform                           // from A to B
	lognormal                         // median A, standard deviation B of the logarithm
	zipf                              // total A, the i-th largest value proportional to 1/i^B
)

func parseDistribution(v string, value func(string) (float64, error)) (d Distribution, err error) {
	name, args, found := strings.Cut(strings.TrimSuffix(v, ")"), "(")
	if !found {
		d.A, err = value(v)
		if err == nil && d.A < 0 {
			err = fmt.Errorf("%q is negative", v)
		}
		return d, err
	}
	first, second, both := strings.Cut(args, ",")
	kinds := map[string]distributionKind{"uniform": uniform, "lognormal": lognormal, "zipf": zipf}
	d.Kind = kinds[name]
	if d.Kind == fixed || !both || !strings.HasSuffix(v, ")") {
		return d, fmt.Errorf(
			"invalid distribution %q: use a number, uniform(LOW,HIGH), lognormal(MEDIAN,SIGMA) or zipf(TOTAL,EXPONENT)",
			v)
	}
	d.A, err = value(first)
	if err != nil {
		return d, err
	}
	if d.Kind == uniform {
		d.B, err = value(second)
	} else {
		d.B, err = parseNumber(second)
		if err == nil && (d.B < 0 || d.B > 10) {
			err = fmt.Errorf("%q: the second value must be from 0 to 10", v)
		}
	}
	if err == nil && (d.A < 0 || d.Kind == uniform && d.B < d.A) {
		err = fmt.Errorf("%q: the bounds must be ascending and not negative", v)
	}
	return d, err
}

// sample returns n random values.
func (d Distribution) sample(n int, r *base.Rand) []float64 {
	out := make([]float64, n)
	sum := 0.0
	for i := range out {
		switch d.Kind {
		case uniform:
			out[i] = d.A + (d.B-d.A)*randomUnit(r)
		case lognormal:
			out[i] = d.A * math.Exp(d.B*randomNormal(r))
		case zipf:
			out[i] = math.Pow(float64(i+1), -d.B)
			sum += out[i]
		default:
			out[i] = d.A
		}
	}
	if d.Kind != zipf {
		return out
	}
	for i := range out {
		out[i] *= d.A / sum
	}
	for i := n - 1; i > 0; i-- {
		j := r.Int63n(int64(i + 1))
		out[i], out[j] = out[j], out[i]
	}
	return out
}

// randomUnit returns a uniform random value in [0, 1).
func randomUnit(r *base.Rand) float64 { return float64(r.Uint64()>>11) / (1 << 53) }

// randomNormal returns a standard normal random value (Box and Muller 1958).
func randomNormal(r *base.Rand) float64 {
	return math.Sqrt(-2*math.Log(1-randomUnit(r))) * math.Cos(2*math.Pi*randomUnit(r))
}
