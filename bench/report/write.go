package report

import (
	"encoding/json"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"text/tabwriter"
	"time"
)

// WriteJSON writes the rows and all blocks of each table.
func (r *Report) WriteJSON(w io.Writer) error {
	for _, table := range r.Tables {
		table.Rows = table.summarize()
	}
	encoder := json.NewEncoder(w)
	encoder.SetIndent("", "  ")
	return encoder.Encode(r)
}

// WriteTables writes the rows of each table as aligned text.
func (r *Report) WriteTables(w io.Writer) error {
	aligned := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintf(aligned, "%s\n%s, seed %d, %s\n", r.Command, r.Date.Format(time.DateOnly), r.Seed, r.Machine)
	for _, table := range r.Tables {
		table.write(aligned)
	}
	return aligned.Flush()
}

// String returns the block as one line, for the progress log.
func (b *Block) String() string {
	var figures []string
	for _, figure := range b.Figures {
		figures = append(figures, figure.Metric+" = "+formatNumber(figure.Value))
	}
	return fmt.Sprintf("%s: %s: %s", b.Subject, b.Case, strings.Join(figures, "; "))
}

func (s Spread) String() string {
	if s.N == 0 {
		return "–"
	}
	text := formatNumber(s.Median)
	if s.N > 1 {
		text += fmt.Sprintf(" [%s–%s] n=%d", formatNumber(s.Min), formatNumber(s.Max), s.N)
	}
	return text
}

func (t *Table) write(w io.Writer) {
	fmt.Fprintf(w, "\n%s\n\t\t%s", t.Title, strings.Join(t.Subjects, "\t"))
	var compared []string // the subjects that have a column of ratios
	for _, subject := range t.Subjects {
		if subject != t.Baseline && slices.Contains(t.Subjects, t.Baseline) {
			compared = append(compared, subject)
			fmt.Fprintf(w, "\t%s / %s", subject, t.Baseline)
		}
	}
	fmt.Fprintln(w)

	rows := t.summarize()
	for i, row := range rows {
		cells := []string{row.Case, row.Metric}
		if i > 0 && row.Case == rows[i-1].Case {
			cells[0] = ""
		}
		for _, subject := range t.Subjects {
			if total, ok := row.Totals[subject]; ok {
				cells = append(cells, formatNumber(total))
			} else {
				cells = append(cells, row.Values[subject].String())
			}
		}
		for _, subject := range compared {
			cells = append(cells, row.Ratios[subject].String())
		}
		fmt.Fprintln(w, strings.Join(cells, "\t"))
	}
	for _, block := range t.Blocks {
		if block.FirstError != "" {
			fmt.Fprintf(w, "%s: %s: first error: %s\n", block.Subject, block.Case, block.FirstError)
		}
	}
}

// formatNumber shows at least three significant digits.
func formatNumber(v float64) string {
	if math.Abs(v) >= 100 {
		return fmt.Sprintf("%.0f", v)
	}
	return fmt.Sprintf("%.3g", v)
}
