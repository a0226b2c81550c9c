// Package growth decides whether a measured quantity stays bounded, and draws its curves. It also measures real
// nodes and agents. All endurance runs use it.
package growth

import (
	"errors"
	"fmt"
	"slices"
)

// Point is a measurement.
type Point struct {
	At    float64 `json:"at"` // seconds since the start of the run
	Value float64 `json:"value"`
}

// Curve is the series of measurements of a quantity at one place, such as a node.
type Curve struct {
	Name string `json:"name"`
	// Exempt marks a curve that is drawn but not checked, such as that of a node which is restarted.
	Exempt bool    `json:"exempt,omitempty"`
	Points []Point `json:"points"`
}

// Quantity is something that must stay bounded. Its methods are not safe for concurrent use.
type Quantity struct {
	Name string `json:"name"` // with the unit
	// Limit is an upper bound, for a quantity such as a buffer that may take longer than a run to fill. If Limit is
	// set, the quantity may grow, but no value may exceed Limit.
	Limit float64 `json:"limit,omitempty"`
	// Noise is the absolute rise that Check tolerates, in addition to the relative rise noiseShare.
	Noise  float64  `json:"noise,omitempty"`
	Curves []*Curve `json:"curves"`
}

const (
	// MinPoints is the number of points that Check needs: three for each quarter.
	MinPoints = 12
	// noiseShare is the relative rise that does not count as growth. For comparison, a steady leak that starts at zero
	// rises by 50% or more between the quarters that Check compares.
	noiseShare = 0.03
)

// Add appends a point to the named curve, which it creates if necessary, and returns the curve.
func (q *Quantity) Add(name string, at, value float64) *Curve {
	i := slices.IndexFunc(q.Curves, func(c *Curve) bool { return c.Name == name })
	if i < 0 {
		i, q.Curves = len(q.Curves), append(q.Curves, &Curve{Name: name})
	}
	c := q.Curves[i]
	c.Points = append(c.Points, Point{at, value})
	return c
}

// Check returns an error for each curve that keeps growing, exceeds the limit, or is too short to tell.
//
// Check divides a curve into four quarters, and calls the lowest value in a quarter its floor. The curve keeps growing
// if the floor rises by more than the noise from the second quarter to the third, and again to the fourth. The first
// quarter is for warming up. Comparing floors ignores spikes and sawtooth patterns. Requiring two rises tolerates a
// one-time increase.
func (q *Quantity) Check() (err error) {
	for _, c := range q.Curves {
		if c.Exempt {
			continue
		}
		if e := q.check(c); e != nil {
			err = errors.Join(err, fmt.Errorf("%s of %s %w", q.Name, c.Name, e))
		}
	}
	return err
}

func (q *Quantity) check(curve *Curve) error {
	n := len(curve.Points)
	if n < MinPoints {
		return fmt.Errorf("has %d measurements, want at least %d: run for longer", n, MinPoints)
	}
	if q.Limit > 0 {
		if most := slices.Max(values(curve.Points)); most > q.Limit {
			return fmt.Errorf("reached %.4g, above its limit of %.4g", most, q.Limit)
		}
		return nil
	}
	floors := curve.Floors()
	rises := func(from, to float64) bool { return to > from*(1+noiseShare)+q.Noise }
	if a, b, c := floors[1], floors[2], floors[3]; rises(a, b) && rises(b, c) {
		return fmt.Errorf("keeps growing: the floors of the last three quarters are %.4g, %.4g and %.4g", a, b, c)
	}
	return nil
}

// Floors returns the lowest value in each quarter of a curve, which must have at least four points.
func (c *Curve) Floors() (floors [4]float64) {
	n := len(c.Points)
	for i := range floors {
		floors[i] = slices.Min(values(c.Points[i*n/4 : (i+1)*n/4]))
	}
	return floors
}

func values(points []Point) (out []float64) {
	for _, p := range points {
		out = append(out, p.Value)
	}
	return out
}
