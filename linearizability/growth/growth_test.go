package growth

import (
	"bytes"
	"encoding/xml"
	"strings"
	"testing"
)

func quantity(q Quantity, points int, value func(i int) int) *Quantity {
	q.Name = "files < sockets"
	for i := range points {
		q.Add("node1", float64(i), float64(value(i)))
	}
	return &q
}

func TestCheck(t *testing.T) {
	leak := func(i int) int { return 100 + i }
	for _, c := range []struct {
		name   string
		rule   Quantity
		points int
		value  func(i int) int
		want   string // part of the error
	}{
		{"flat", Quantity{}, 40, func(int) int { return 100 }, ""},
		{"warming up", Quantity{}, 40, func(i int) int { return min(i, 18) }, ""},
		{"one step", Quantity{}, 40, func(i int) int { return 100 + i/25*100 }, ""},
		{"saw with growing teeth", Quantity{}, 40, func(i int) int { return 100 + i%5*i }, ""},
		{"leak", Quantity{}, 40, leak,
			"of node1 keeps growing: the floors of the last three quarters are 110, 120 and 130"},
		{"leak under a saw", Quantity{}, 40, func(i int) int { return leak(i) + i%5*100 }, "keeps growing"},
		{"leak within the noise", Quantity{Noise: 10}, 40, leak, ""},
		{"the same leak in a longer run", Quantity{Noise: 10}, 400, leak, "keeps growing"},
		{"buffer that fills", Quantity{Limit: 139}, 40, leak, ""},
		{"buffer that overflows", Quantity{Limit: 138}, 40, leak, "reached 139, above its limit of 138"},
		{"too short", Quantity{}, MinPoints - 1, leak, "run for longer"},
	} {
		err := quantity(c.rule, c.points, c.value).Check()
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got error %v, want %q", c.name, err, c.want)
		}
	}
}

func TestLeakIsRedUnlessExempt(t *testing.T) {
	q := quantity(Quantity{}, 5000, func(i int) int { return i })
	for _, exempt := range []bool{false, true} {
		q.Curves[0].Exempt = exempt
		svg := SVG("a & b", []*Quantity{q})
		if err := xml.Unmarshal(svg, new(struct{})); err != nil || len(svg) > 4000 {
			t.Errorf("got %d bytes, error %v", len(svg), err)
		}
		if red := bytes.Contains(svg, []byte(failedColor)); red == exempt || (q.Check() == nil) != exempt {
			t.Errorf("exempt %t: got red %t, error %v", exempt, red, q.Check())
		}
	}
}
