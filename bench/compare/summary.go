package compare

import (
	"fmt"
	"time"
)

// SideStats is the result of a workload for one side, from the pairs without noise.
type SideStats struct {
	Rate       Spread        `json:"ops_per_second"`
	P50        time.Duration `json:"p50_ns"` // median of the blocks' values
	P99        time.Duration `json:"p99_ns"`
	Max        time.Duration `json:"max_ns"` // maximum of all blocks
	CPU        Spread        `json:"cpu_us_per_op"`
	Syncs      *Spread       `json:"syncs_per_op,omitempty"`   // nil if unknown
	Flushes    *Spread       `json:"flushes_per_op,omitempty"` // nil if unknown
	WriteBytes Spread        `json:"bytes_per_op"`
	Errors     int           `json:"errors"` // of all blocks, including noisy ones
	FirstError string        `json:"first_error,omitempty"`
}

// Row is the result of one workload.
type Row struct {
	Workload Workload     `json:"cell"`
	Sides    [2]SideStats `json:"sides"`
	// Ratio is the rate of A divided by that of B, and CPURatio the CPU per operation of A divided by that of B, with one value per pair.
	Ratio    Spread `json:"ratio"`
	CPURatio Spread `json:"cpu_ratio"`
	Pairs    int    `json:"pairs"`
	Excluded int    `json:"left_out"` // pairs with a noisy block
	// Noisy is set if all pairs were noisy. Then the row includes all of them.
	Noisy bool `json:"noisy"`
}

func (c Workload) String() string {
	if c.Groups > 0 {
		return fmt.Sprintf("%s, %d clients, %s", c.Op, c.Clients, groups(c.Groups))
	}
	return fmt.Sprintf("%s, %d clients", c.Op, c.Clients)
}

// summarize returns a row for each workload.
func summarize(workloads []Workload, blocks []Block) []Row {
	rows := make([]Row, 0, len(workloads))
	for _, workload := range workloads {
		all := pairsOf(workload, blocks)
		if len(all) == 0 {
			continue // the run failed before
		}
		kept := steady(all)
		row := Row{Workload: workload, Pairs: len(all), Excluded: len(all) - len(kept)}
		if len(kept) == 0 {
			row.Noisy, kept = true, all
		}
		row.fill(kept, all)
		rows = append(rows, row)
	}
	return rows
}

// pairsOf returns the pairs of a workload, in the order in which they ran.
func pairsOf(workload Workload, blocks []Block) (pairs [][2]Block) {
	at := map[int]int{} // index in the plan → index in pairs
	for _, b := range blocks {
		if b.Workload != workload {
			continue
		}
		i, ok := at[b.Pair]
		if !ok {
			i = len(pairs)
			at[b.Pair] = i
			pairs = append(pairs, [2]Block{})
		}
		pairs[i][b.Side] = b
	}
	return pairs
}

// steady returns the pairs without noisy blocks.
func steady(all [][2]Block) (kept [][2]Block) {
	for _, p := range all {
		if !p[A].Noisy() && !p[B].Noisy() {
			kept = append(kept, p)
		}
	}
	return kept
}

// fill computes the row from the kept pairs. Errors are those of all pairs.
func (row *Row) fill(kept, all [][2]Block) {
	var ratios, cpuRatios []float64
	for _, p := range kept {
		ratios = append(ratios, p[A].Report.Rate()/p[B].Report.Rate())
		if b := p[B].perOp(float64(p[B].CPU)); b > 0 {
			cpuRatios = append(cpuRatios, p[A].perOp(float64(p[A].CPU))/b)
		}
	}
	row.Ratio, row.CPURatio = SpreadOf(ratios), SpreadOf(cpuRatios)
	for side := range row.Sides {
		row.Sides[side] = statsOf(Side(side), kept, all)
	}
}

func statsOf(side Side, kept, all [][2]Block) (f SideStats) {
	each := func(value func(Block) float64) Spread {
		var values []float64
		for _, p := range kept {
			values = append(values, value(p[side]))
		}
		return SpreadOf(values)
	}
	known := true
	for _, p := range kept {
		f.Max = max(f.Max, p[side].Report.Max)
		known = known && p[side].SyncsKnown
	}
	for _, p := range all {
		f.Errors += p[side].Report.Errors
		if f.FirstError == "" {
			f.FirstError = p[side].Report.FirstError
		}
	}
	f.Rate = each(func(b Block) float64 { return b.Report.Rate() })
	f.P50 = time.Duration(each(func(b Block) float64 { return float64(b.Report.P50) }).Median)
	f.P99 = time.Duration(each(func(b Block) float64 { return float64(b.Report.P99) }).Median)
	f.CPU = each(func(b Block) float64 { return b.perOp(float64(b.CPU) / float64(time.Microsecond)) })
	f.WriteBytes = each(func(b Block) float64 { return b.perOp(float64(b.WriteBytes)) })
	if known {
		s := each(func(b Block) float64 { return b.perOp(b.Syncs) })
		f.Syncs = &s
	}
	if len(kept) > 0 && kept[0][side].FlushesKnown {
		s := each(func(b Block) float64 { return b.perOp(float64(b.Flushes)) })
		f.Flushes = &s
	}
	return f
}
