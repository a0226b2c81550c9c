package growth

import (
	"bytes"
	"fmt"
	"html"
	"math"
	"slices"
	"time"
)

// Dimensions of the picture, in units of its viewBox.
const (
	columns                   = 3
	cellWidth, cellHeight     = 240, 124
	plotLeft, plotTop         = 40, 24
	plotWidth, plotHeight     = 188, 76
	captionHeight             = 28
	maxDrawnPoints            = 200 // per curve, which is about one point per unit of width
	checkedColor, exemptColor = "#14518c", "#b5b5b5"
	failedColor               = "#b3261e"
)

// SVG draws a chart for each quantity, from zero to its highest value. Exempt curves are gray, and those of a quantity
// that fails its check are red.
func SVG(caption string, quantities []*Quantity) []byte {
	var b bytes.Buffer
	width, height := columns*cellWidth, captionHeight+(len(quantities)+columns-1)/columns*cellHeight
	fmt.Fprintf(&b,
		`<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" font-family="sans-serif" font-size="10">`+"\n",
		width, height)
	fmt.Fprintf(&b, `<rect width="%d" height="%d" fill="#fff"/><text x="8" y="18" font-size="12">%s</text>`+"\n",
		width, height, html.EscapeString(caption))
	for i, q := range quantities {
		fmt.Fprintf(&b, `<g transform="translate(%d %d)">`,
			i%columns*cellWidth+plotLeft, captionHeight+i/columns*cellHeight+plotTop)
		q.draw(&b)
		b.WriteString("</g>\n")
	}
	b.WriteString("</svg>\n")
	return b.Bytes()
}

func (q *Quantity) draw(b *bytes.Buffer) {
	top, end := 0.0, 1.0
	for _, c := range q.Curves {
		top, end = max(top, slices.Max(values(c.Points))), max(end, c.Points[len(c.Points)-1].At)
	}
	top = roundUp(top)
	title, color := q.Name, checkedColor
	if q.Limit > 0 {
		title += fmt.Sprintf(" (limit %g)", q.Limit)
	}
	if q.Check() != nil {
		color = failedColor
	}
	fmt.Fprintf(b, `<text y="-8" font-weight="bold">%s</text><path d="M0 0V%dH%d" fill="none" stroke="#444"/>`,
		html.EscapeString(title), plotHeight, plotWidth)
	fmt.Fprintf(b,
		`<g text-anchor="end"><text x="-4" y="7">%.6g</text><text x="-4" y="%d">0</text><text x="%d" y="%d">%s</text></g>`,
		top, plotHeight, plotWidth, plotHeight+12, timeLabel(end))
	for _, exempt := range []bool{true, false} { // draw the checked curves last, so that they are on top
		for _, c := range q.Curves {
			if c.Exempt != exempt {
				continue
			}
			stroke := color
			if exempt {
				stroke = exemptColor
			}
			fmt.Fprintf(b, "\n"+`<polyline fill="none" stroke="%s" points="`, stroke)
			for part := range slices.Chunk(c.Points, (len(c.Points)+maxDrawnPoints-1)/maxDrawnPoints) {
				fmt.Fprintf(b, "%.0f,%.1f ", part[0].At/end*plotWidth, plotHeight*(1-slices.Max(values(part))/top))
			}
			fmt.Fprintf(b, `"><title>%s</title></polyline>`, html.EscapeString(c.Name))
		}
	}
}

// roundUp returns a number above v that has at most two significant digits.
func roundUp(v float64) float64 {
	if v <= 0 {
		return 1
	}
	step := math.Pow(10, math.Floor(math.Log10(v))) / 2
	return (math.Floor(v/step) + 1) * step
}

func timeLabel(seconds float64) string {
	switch d := time.Duration(seconds * float64(time.Second)); {
	case d < 3*time.Hour:
		return fmt.Sprintf("%.0f min", d.Minutes())
	case d < 72*time.Hour:
		return fmt.Sprintf("%.0f h", d.Hours())
	default:
		return fmt.Sprintf("%.0f days", d.Hours()/24)
	}
}
