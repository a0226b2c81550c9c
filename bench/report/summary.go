package report

import (
	"math"
	"slices"
	"time"
)

// Row summarizes one metric in one case. Its maps are indexed by subject.
type Row struct {
	Case   string             `json:"case"`
	Metric string             `json:"metric"`
	Values map[string]Spread  `json:"values,omitempty"`
	Totals map[string]float64 `json:"totals,omitempty"` // instead of Values, for a number of events
	// Ratios summarizes pairs of blocks: the subject's nth block is divided by the baseline's nth block.
	Ratios map[string]Spread `json:"ratios,omitempty"`
}

// Spread is the median and the range of N samples.
type Spread struct {
	Median float64 `json:"median"`
	Min    float64 `json:"min"`
	Max    float64 `json:"max"`
	N      int     `json:"n"`
}

// Quantile returns the smallest duration that is at least as long as the fraction q of all durations, or 0 if there
// are none. It sorts its argument.
func Quantile(durations []time.Duration, q float64) time.Duration {
	if len(durations) == 0 {
		return 0
	}
	slices.Sort(durations)
	rank := int(math.Ceil(q * float64(len(durations))))
	return durations[max(rank, 1)-1]
}

func (t *Table) summarize() (rows []Row) {
	for _, caseName := range t.Cases {
		blocks := slices.DeleteFunc(slices.Clone(t.Blocks), func(b *Block) bool { return b.Case != caseName })
		var metrics []string
		for _, block := range blocks {
			for _, figure := range block.Figures {
				metrics = appendMissing(metrics, figure.Metric)
			}
		}
		for _, metric := range metrics {
			rows = append(rows, t.row(blocks, metric))
		}
	}
	return rows
}

// row summarizes a metric over the blocks of one case.
func (t *Table) row(blocks []*Block, metric string) Row {
	row := Row{
		Case:   blocks[0].Case,
		Metric: metric,
		Values: map[string]Spread{},
		Totals: map[string]float64{},
		Ratios: map[string]Spread{},
	}
	samples := map[string][]float64{}
	for _, block := range blocks {
		for _, figure := range block.Figures {
			switch {
			case figure.Metric != metric:
			case figure.isCount:
				row.Totals[block.Subject] += figure.Value
			default:
				samples[block.Subject] = append(samples[block.Subject], figure.Value)
			}
		}
	}
	for subject, values := range samples {
		row.Values[subject] = spreadOf(values)
		if ratios := divide(values, samples[t.Baseline]); subject != t.Baseline && len(ratios) > 0 {
			row.Ratios[subject] = spreadOf(ratios)
		}
	}
	return row
}

func divide(a, b []float64) (ratios []float64) {
	for i := range min(len(a), len(b)) {
		if b[i] > 0 {
			ratios = append(ratios, a[i]/b[i])
		}
	}
	return ratios
}

func spreadOf(samples []float64) Spread {
	values := slices.Sorted(slices.Values(samples))
	n := len(values)
	median := (values[(n-1)/2] + values[n/2]) / 2
	return Spread{Median: median, Min: values[0], Max: values[n-1], N: n}
}
