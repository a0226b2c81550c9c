package load_test

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/load"
)

// TestStories runs the scenarios in testdata/stories. The command meter (seed=, threshold=) creates a meter. The
// command serve (seconds=, rate=) serves requests, and prints what changes in each second. Its input lists request
// patterns, each with a weight:
//
//	key K       the key K
//	keys P N    the keys P000 to PN, evenly
//	append P    increasing keys
//	round P N   the keys P000, P001, … in turn
//	scan P N W  W keys, starting at a random one of N keys
//	scanall K
//	txn K L
func TestStories(t *testing.T) {
	datadriven.Walk(t, "testdata/stories", func(t *testing.T, path string) {
		w := &world{}
		datadriven.RunTest(t, path, func(t *testing.T, c *datadriven.TestData) string {
			switch c.Cmd {
			case "meter":
				var seed, threshold int
				c.ScanArgs(t, "seed", &seed)
				c.ScanArgs(t, "threshold", &threshold)
				*w = *newWorld(uint64(seed), float64(threshold))
				return ""
			case "serve":
				var seconds, rate int
				c.ScanArgs(t, "seconds", &seconds)
				c.ScanArgs(t, "rate", &rate)
				patterns, err := parsePatterns(c.Input)
				if err != nil {
					c.Fatalf(t, "%v", err)
				}
				return w.serve(seconds, rate, patterns)
			}
			c.Fatalf(t, "unknown command")
			return ""
		})
	})
}

// world drives a meter like node/store: it counts requests, samples some of them, and checks the meter once a second.
type world struct {
	meter     *load.Meter
	clients   *base.Rand
	threshold float64
	now       base.Instant
	hot       bool
	last      load.Observation
	appended  int
	round     int
}

func newWorld(seed uint64, threshold float64) *world {
	return &world{meter: load.NewMeter(0, base.NewRand(seed)), clients: base.NewRand(^seed), threshold: threshold}
}

type pattern struct {
	weight       int
	verb         string
	key          string
	count, width int
	other        string
}

func parsePatterns(text string) (ps []pattern, err error) {
	for line := range strings.Lines(text) {
		f := strings.Fields(line)
		p := pattern{verb: f[1], key: f[2]}
		p.weight, err = strconv.Atoi(f[0])
		if err != nil {
			return nil, err
		}
		if len(f) > 3 {
			p.other = f[3]
			p.count, _ = strconv.Atoi(f[3]) // the argument is a key for some patterns
		}
		if len(f) > 4 {
			p.width, err = strconv.Atoi(f[4])
			if err != nil {
				return nil, err
			}
		}
		ps = append(ps, p)
	}
	return ps, nil
}

func numbered(prefix string, i int) []byte { return fmt.Appendf(nil, "%s%06d", prefix, i) }

func (w *world) span(ps []pattern) load.Span {
	total := 0
	for _, p := range ps {
		total += p.weight
	}
	at := int(w.clients.Int63n(int64(total)))
	i := 0
	for at >= ps[i].weight {
		at -= ps[i].weight
		i++
	}
	switch p := ps[i]; p.verb {
	case "key":
		return load.Span{Start: []byte(p.key)}
	case "keys":
		return load.Span{Start: numbered(p.key, int(w.clients.Int63n(int64(p.count))))}
	case "append":
		w.appended++
		return load.Span{Start: numbered(p.key, w.appended)}
	case "round":
		w.round++
		return load.Span{Start: numbered(p.key, w.round%p.count)}
	case "scan":
		from := int(w.clients.Int63n(int64(p.count)))
		return load.Span{Start: numbered(p.key, from), End: numbered(p.key, from+p.width)}
	case "scanall":
		return load.Span{Start: []byte(p.key), End: []byte{0}}
	case "txn":
		return load.Span{Start: []byte(p.key), End: []byte(p.other + "\x00"), KeepTogether: true}
	default:
		panic("unknown pattern: " + p.verb)
	}
}

func (w *world) serve(seconds, rate int, ps []pattern) string {
	var out strings.Builder
	next := uint64(1)
	for range seconds {
		for n := range uint64(rate) {
			s := w.span(ps)
			if w.meter.Hot() && n+1 >= next {
				w.meter.Touch(s)
				next = n + 1 + w.meter.Gap()
			}
		}
		next -= min(next, uint64(rate))
		w.now = w.now.Add(time.Second)
		v := w.meter.Observe(w.now, uint64(rate), w.threshold)
		if w.meter.Hot() != w.hot {
			w.hot = w.meter.Hot()
			fmt.Fprintf(&out, "%s: %.0f/s, hot: %t\n", w.at(), v.Rate, w.hot)
		}
		if v.Windows > 0 {
			fmt.Fprintf(&out, "%s: %.0f/s, window %d: %s\n", w.at(), v.Rate, v.Windows, verdict(v))
		}
		w.last = v
	}
	fmt.Fprintf(&out, "%s: %.0f/s\n", w.at(), w.last.Rate)
	return out.String()
}

func (w *world) at() string { return fmt.Sprintf("%2.0fs", w.now.Sub(0).Seconds()) }

func verdict(v load.Observation) string {
	what := "no split; the best key is"
	if v.Helps {
		what = "cut"
	}
	return fmt.Sprintf("%s at %q (left %.2f, right %.2f, across %.2f)",
		what, v.Best.Key, v.Best.Left, v.Best.Right, v.Best.Across)
}

func TestExtrapolatedRateIsRightAfterOneSecond(t *testing.T) {
	m := load.NewMeter(0, base.NewRand(1))
	m.Extrapolate()
	if got := m.Observe(base.Instant(time.Millisecond), 1, 0).Rate; got > 2 {
		t.Errorf("after one request: got %.1f/s, want about 1", got)
	}
	for at := time.Second; at < time.Minute; at += time.Second {
		if got := m.Observe(base.Instant(at), 100, 0).Rate; got < 98 || got > 102 {
			t.Errorf("after %s: got %.1f/s, want 100", at, got)
		}
	}
}
