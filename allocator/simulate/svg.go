package simulate

import (
	"bytes"
	_ "embed"
	"fmt"
	"html/template"
	"math"
	"strings"
	"time"
)

//go:embed svg.tmpl
var svgTemplate string

// Dimensions of the image, in units of its viewBox.
const (
	svgWidth       = 1200.0
	svgLeft        = 84.0
	svgRight       = 1180.0
	svgPanelHeight = 92.0 // height of one panel
	svgGap         = 24.0 // above a panel, for its name
	svgEventHeight = 13.0 // height of one line of an event's text
	svgRows        = 60   // maximum rows of the heat map; with more nodes, a row shows several
	svgCells       = 240  // maximum columns of the heat map
)

// picture has the coordinates of all elements; the template only prints them.
type picture struct {
	Title                   string
	Width, Height           float64
	Left, PlotWidth         float64
	ScaleX, SummaryX        float64 // x at which right-aligned labels end: left of a plot, and above its right edge
	EventsTop, EventsBottom float64
	TickBottom, TickText    float64
	Panels                  []svgPlot
	HeatName                string
	HeatLabelY              float64
	RowHeight, RowFont      float64
	Rows                    []svgRow
	Cells                   []svgCell
	Events                  []svgEvent
	Ticks                   []svgTick
}

type svgPlot struct {
	Name, ScaleMax, Summary string
	Top, Height, Bottom     float64
	Label, ScaleTop         float64
	Band                    string // polygon between the lines of the maximum and the minimum
	Lines, Areas            []svgShape
}

type svgShape struct{ Name, Points, Colour string }

type svgRow struct {
	TextY        float64
	Label, Title string
}

type svgCell struct {
	X, Y, Width float64
	Colour      string
}

type svgEvent struct {
	X, TextX, TextY float64
	Label           string
}

type svgTick struct {
	X     float64
	Label string
}

// SVG draws the run: a panel for each balanced dimension with the maximum, mean and minimum node; the moves; the
// violations; and a heat map of the nodes relative to the mean.
func (r *Result) SVG() ([]byte, error) {
	d := drawing{result: r, end: max(1, r.Seconds), nextY: 48}
	d.picture = picture{
		Width:     svgWidth,
		Left:      svgLeft,
		PlotWidth: svgRight - svgLeft,
		ScaleX:    svgLeft - 6,
		SummaryX:  svgRight,
		Title: fmt.Sprintf("%s: %s, %s, seed %d",
			r.Scenario, pluralize(r.Nodes, "node"), pluralize(r.Ranges, "range"), r.Seed),
	}
	d.drawEvents()
	formatCount := func(v float64) string { return fmt.Sprintf("%.0f", v) }
	formatBytes := func(v float64) string { return Bytes(int64(v)) }
	d.drawSpread("replicas", func(n *NodeSample) float64 { return float64(n.Count) }, formatCount)
	d.drawSpread("bytes", func(n *NodeSample) float64 { return float64(n.Bytes) }, formatBytes)
	d.drawSpread("load of leaders, requests/s", func(n *NodeSample) float64 { return n.Load }, formatCount)
	d.drawAreas("moves: in progress, and completed (scaled to the maximum)", []series{
		{"completed", "#6a9a3b", scaled(r.Samples, func(s *Sample) float64 { return float64(s.Moves) })},
		{"in progress", "#b4690e", scaled(r.Samples, func(s *Sample) float64 { return float64(s.UnderWay) })},
	}, fmt.Sprintf("at most %s at once, %d completed", pluralize(mostUnderWay(r.Samples), "move"), r.Total.Moves))
	peak := 1
	for _, s := range r.Samples {
		peak = max(peak, s.UnderReplicated, s.Violations, s.Unavailable)
	}
	scaledCount := func(f func(s *Sample) int) func(i int) float64 {
		return func(i int) float64 { return float64(f(&r.Samples[i])) / float64(peak) }
	}
	d.drawAreas("ranges with too few live replicas, with a violated constraint, without a quorum", []series{
		{"too few live replicas", "#d08a2c", scaledCount(func(s *Sample) int { return s.UnderReplicated })},
		{"violated constraint", "#7b4fa3", scaledCount(func(s *Sample) int { return s.Violations })},
		{"without a quorum", "#b3261e", scaledCount(func(s *Sample) int { return s.Unavailable })},
	}, fmt.Sprintf("worst %d, %d, %d", r.Worst.UnderReplicated, r.Worst.Violations, r.Worst.Unavailable))
	d.drawHeatMap()
	d.drawTicks()
	t, err := template.New("simulation").Parse(svgTemplate)
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	err = t.Execute(&out, &d.picture)
	return out.Bytes(), err
}

type drawing struct {
	result  *Result
	picture picture
	end     float64 // length of the time axis, in seconds
	nextY   float64 // where the next element is drawn
}

type series struct {
	name, colour string
	value        func(i int) float64 // the value of sample i, scaled to [0, 1]
}

func scaled(samples []Sample, f func(*Sample) float64) func(int) float64 {
	most := 1.0
	for i := range samples {
		most = max(most, f(&samples[i]))
	}
	return func(i int) float64 { return f(&samples[i]) / most }
}

func mostUnderWay(samples []Sample) (n int) {
	for _, s := range samples {
		n = max(n, s.UnderWay)
	}
	return n
}

func (d *drawing) x(at float64) float64 {
	return round1(svgLeft + (svgRight-svgLeft)*min(1, max(0, at/d.end)))
}

// drawEvents draws one line of text per event, so that simultaneous events stay readable.
func (d *drawing) drawEvents() {
	for _, e := range d.result.Events[1:] {
		x := d.x(e.Seconds)
		d.picture.Events = append(d.picture.Events, svgEvent{
			X:     x,
			TextX: min(x+3, svgRight-200),
			TextY: d.nextY + svgEventHeight - 3,
			Label: formatSeconds(e.Seconds) + " " + e.Event,
		})
		d.nextY += svgEventHeight
	}
	d.picture.EventsTop = 48
}

func (d *drawing) panel(name, scaleMax, summary string) *svgPlot {
	top := d.nextY + svgGap
	d.picture.Panels = append(d.picture.Panels, svgPlot{
		Name:     name,
		ScaleMax: scaleMax,
		Summary:  summary,
		Top:      top,
		Height:   svgPanelHeight,
		Bottom:   top + svgPanelHeight,
		Label:    top - 5,
		ScaleTop: top + 9,
	})
	d.nextY = top + svgPanelHeight
	return &d.picture.Panels[len(d.picture.Panels)-1]
}

// drawSpread draws the maximum, mean and minimum node of one dimension.
func (d *drawing) drawSpread(name string, value func(*NodeSample) float64, text func(float64) string) {
	samples := d.result.Samples
	largest, mean, least := make([]float64, len(samples)), make([]float64, len(samples)), make([]float64, len(samples))
	top := 0.0
	for i, s := range samples {
		sum, weights := 0.0, 0.0
		least[i] = math.Inf(1)
		for j := range s.PerNode {
			n := &s.PerNode[j]
			if !n.InBalance {
				continue
			}
			w := d.result.Weights[j]
			sum, weights = sum+value(n), weights+w
			largest[i], least[i] = max(largest[i], value(n)/w), min(least[i], value(n)/w)
		}
		if weights > 0 {
			mean[i] = sum / weights
		} else {
			least[i] = 0
		}
		top = max(top, largest[i])
	}
	top = max(top, 1e-9)
	last := ""
	if n := len(samples) - 1; n >= 0 && mean[n] > 0 {
		last = fmt.Sprintf("at the end %s, %s, %s: maximum / mean = %.3f",
			text(largest[n]), text(mean[n]), text(least[n]), largest[n]/mean[n])
	}
	p := d.panel(name, text(top), last)
	line := func(v []float64) string { return d.points(p, func(i int) float64 { return v[i] / top }) }
	p.Band = line(largest) + " " + d.pointsReversed(p, func(i int) float64 { return least[i] / top })
	p.Lines = []svgShape{
		{"largest", line(largest), "#b3261e"},
		{"least", line(least), "#14518c"},
		{"mean", line(mean), "#222"},
	}
}

func (d *drawing) drawAreas(name string, allSeries []series, summary string) {
	p := d.panel(name, "", summary)
	for _, s := range allSeries {
		first, end := d.x(0), d.x(d.end)
		points := fmt.Sprintf("%g,%g %s %g,%g", first, p.Bottom, d.points(p, s.value), end, p.Bottom)
		p.Areas = append(p.Areas, svgShape{s.name, points, s.colour})
	}
}

// points returns the coordinates of a line of values from 0 to 1.
func (d *drawing) points(p *svgPlot, at func(i int) float64) string {
	var out []string
	for i := range d.result.Samples {
		out = append(out, d.point(p, i, at(i)))
	}
	return strings.Join(out, " ")
}

func (d *drawing) pointsReversed(p *svgPlot, at func(i int) float64) string {
	var out []string
	for i := len(d.result.Samples) - 1; i >= 0; i-- {
		out = append(out, d.point(p, i, at(i)))
	}
	return strings.Join(out, " ")
}

func (d *drawing) point(p *svgPlot, i int, share float64) string {
	return fmt.Sprintf("%g,%g", d.x(d.result.Samples[i].Seconds), round1(p.Bottom-share*(p.Height-4)))
}

// drawHeatMap draws each node's replicas relative to the mean: blue is below, red is above, grey is dead or leaving.
func (d *drawing) drawHeatMap() {
	samples, nodes := d.result.Samples, len(d.result.Names)
	if len(samples) == 0 || nodes == 0 {
		return
	}
	nodesPerRow := (nodes + svgRows - 1) / svgRows
	rows := (nodes + nodesPerRow - 1) / nodesPerRow
	d.picture.HeatName = "replicas of each node relative to the mean: blue below, white equal, red above; " +
		"grey: dead or leaving"
	d.picture.HeatLabelY = d.nextY + svgGap - 5
	d.picture.RowHeight = min(14, max(5, round1(420/float64(rows))))
	d.picture.RowFont = min(10, d.picture.RowHeight)
	top := d.nextY + svgGap
	samplesPerCell := (len(samples) + svgCells - 1) / svgCells
	for row := range rows {
		y := round1(top + float64(row)*d.picture.RowHeight)
		label, _, _ := strings.Cut(d.result.Names[row*nodesPerRow], " ")
		d.picture.Rows = append(d.picture.Rows, svgRow{
			TextY: y + d.picture.RowHeight - 1,
			Label: label,
			Title: d.result.Names[row*nodesPerRow],
		})
		for i := 0; i < len(samples); i += samplesPerCell {
			until := d.end
			if i+samplesPerCell < len(samples) {
				until = samples[i+samplesPerCell].Seconds
			}
			colour, exists := d.colour(&samples[i], row*nodesPerRow, min(nodes, (row+1)*nodesPerRow))
			x, n := d.x(samples[i].Seconds), len(d.picture.Cells)-1
			switch {
			case !exists:
			case n >= 0 && d.picture.Cells[n].Y == y && d.picture.Cells[n].Colour == colour: // extend the previous cell
				d.picture.Cells[n].Width = round1(d.x(until) - d.picture.Cells[n].X)
			default:
				d.picture.Cells = append(d.picture.Cells, svgCell{
					X:      x,
					Y:      y,
					Width:  max(0.5, round1(d.x(until)-x)),
					Colour: colour,
				})
			}
		}
	}
	d.nextY = round1(top + float64(rows)*d.picture.RowHeight)
}

// colour returns the heat map's colour for the nodes [from, to), and whether any of them existed at the sample's time.
func (d *drawing) colour(s *Sample, from, to int) (colour string, exists bool) {
	sum, weights, rowSum, rowWeights := 0.0, 0.0, 0.0, 0.0
	for i := range s.PerNode {
		n := &s.PerNode[i]
		if i >= from && i < to {
			exists = true
		}
		if !n.InBalance {
			continue
		}
		sum, weights = sum+float64(n.Count), weights+d.result.Weights[i]
		if i >= from && i < to {
			rowSum, rowWeights = rowSum+float64(n.Count), rowWeights+d.result.Weights[i]
		}
	}
	if rowWeights == 0 || sum == 0 {
		return "#bdbdbd", exists
	}
	deviation := rowSum/rowWeights/(sum/weights) - 1 // -1 if the nodes are empty, 0 at the mean
	shade := func(strength float64, r, g, b float64) string {
		strength = min(1, strength)
		mix := func(c float64) int { return int(255 + (c-255)*strength) }
		return fmt.Sprintf("#%02x%02x%02x", mix(r), mix(g), mix(b))
	}
	if deviation < 0 {
		return shade(-deviation, 20, 81, 140), exists
	}
	return shade(2*deviation, 179, 38, 30), exists
}

func (d *drawing) drawTicks() {
	d.picture.EventsBottom = d.nextY
	d.picture.TickBottom, d.picture.TickText, d.picture.Height = d.nextY+5, d.nextY+18, d.nextY+28
	step := d.tickStep()
	for at := time.Duration(0); at.Seconds() <= d.end; at += step {
		d.picture.Ticks = append(d.picture.Ticks, svgTick{d.x(at.Seconds()), formatSeconds(at.Seconds())})
	}
}

// tickStep returns a step that gives at most twelve ticks.
func (d *drawing) tickStep() time.Duration {
	for _, step := range []time.Duration{
		10 * time.Second, 30 * time.Second, time.Minute, 2 * time.Minute, 5 * time.Minute, 10 * time.Minute,
		30 * time.Minute, time.Hour, 2 * time.Hour, 6 * time.Hour,
	} {
		if d.end/step.Seconds() <= 12 {
			return step
		}
	}
	return time.Duration(math.Ceil(d.end/12/86400)) * 24 * time.Hour
}

func round1(v float64) float64 { return math.Round(v*10) / 10 }
