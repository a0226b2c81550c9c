package compare

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/cairndb/cairn/bench/load"
)

// Print writes the result as text.
func (r *Result) Print(w io.Writer) error {
	p := &printer{tabs: tabwriter.NewWriter(w, 0, 0, 2, ' ', tabwriter.AlignRight)}
	p.header(r)
	if len(r.Rows) > 0 {
		p.line("")
		p.line(fmt.Sprintf("%s and %s: three processes each on loopback, %d keys of %d B, %d B values, %d connections",
			r.Names[A], r.Names[B], r.Config.Keys, load.KeyBytes, r.Config.ValueBytes, r.Config.Conns))
		p.rows(r.Names, r.Rows, func(c Workload) string { return fmt.Sprintf("%s × %d", c.Op, c.Clients) })
	}
	p.memory(r)
	if len(r.Loops) > 0 {
		p.line("")
		p.line(fmt.Sprintf("%s and %s: three nodes and %d clients in one process, %d B entries",
			r.LoopNames[A], r.LoopNames[B], r.Config.LoopClient, r.Config.ValueBytes))
		p.rows(r.LoopNames, r.Loops, func(c Workload) string { return groups(c.Groups) })
		for _, s := range r.Scaling {
			for side, spread := range s.Sides {
				p.line(fmt.Sprintf("%s: rate with %s divided by rate with %s: %s",
					r.LoopNames[side], groups(s.Groups), groups(r.Config.Groups[0]), ratio(spread)))
			}
		}
	}
	p.line("")
	p.notes(r)
	return p.err
}

// printer writes tables, and keeps the first error.
type printer struct {
	tabs *tabwriter.Writer
	err  error
}

// line writes a line of text outside of a table.
func (p *printer) line(text string) {
	p.flush()
	p.write(text + "\n")
	p.flush()
}

// flush ends a table.
func (p *printer) flush() {
	if p.err == nil {
		p.err = p.tabs.Flush()
	}
}

// row writes a row of a table.
func (p *printer) workloads(workloads ...string) { p.write(strings.Join(workloads, "\t") + "\t\n") }

func (p *printer) write(text string) {
	if p.err == nil {
		_, p.err = io.WriteString(p.tabs, text)
	}
}

func (p *printer) header(r *Result) {
	c, m := r.Config, r.Machine
	p.line(fmt.Sprintf("seed %d; per row %d pairs of blocks of %v, in random order; %d cores, Linux %s, %s",
		c.Seed, c.Pairs, c.Length, m.Cores, m.Kernel, m.Go))
	p.line(fmt.Sprintf("at the start: load average %s; write and fdatasync of 4 KiB: %s", m.Load, short(m.Probe)))
}

// rows writes a table. The values of the two sides are shown as "A / B".
func (p *printer) rows(names [2]string, rows []Row, title func(Workload) string) {
	p.line("")
	p.workloads("", names[A]+" op/s", names[B]+" op/s", "ratio [range]", "pairs", "p50 ms", "p99 ms", "max ms",
		"CPU µs/op", "CPU ratio", "syncs/op", "flushes/op", "bytes/op", "errors")
	for _, row := range rows {
		a, b := row.Sides[A], row.Sides[B]
		pairs := fmt.Sprintf("%d/%d", row.Pairs-row.Excluded, row.Pairs)
		if row.Noisy {
			pairs = fmt.Sprintf("0/%d noisy", row.Pairs)
		}
		p.workloads(title(row.Workload), count(a.Rate.Median), count(b.Rate.Median), ratio(row.Ratio), pairs,
			both(ms(a.P50), ms(b.P50)), both(ms(a.P99), ms(b.P99)), both(ms(a.Max), ms(b.Max)),
			both(count(a.CPU.Median), count(b.CPU.Median)), ratio(row.CPURatio),
			both(optional(a.Syncs), optional(b.Syncs)), both(optional(a.Flushes), optional(b.Flushes)),
			both(count(a.WriteBytes.Median), count(b.WriteBytes.Median)),
			both(fmt.Sprint(a.Errors), fmt.Sprint(b.Errors)))
	}
	p.flush()
}

func (p *printer) memory(r *Result) {
	if len(r.Rows) == 0 {
		return
	}
	p.line("")
	p.workloads("", "resident MB", "not file-backed", "peak", "GB written", "idle cores", "… in blocks of the other side")
	for side, m := range r.Memory {
		p.workloads(r.Names[side]+" after all blocks", mb(m.RSS), mb(m.Anon), mb(m.Peak), fmt.Sprintf("%.1f", float64(m.WriteBytes)/1e9),
			fmt.Sprintf("%.3f", r.Idle[side]), fmt.Sprintf("≤ %.3f", r.IdleInBlocks[side]))
	}
	p.flush()
}

// notes writes errors and warnings.
func (p *printer) notes(r *Result) {
	excluded, noisy, total := 0, 0, 0
	for _, row := range slices.Concat(r.Rows, r.Loops) {
		total += row.Pairs
		excluded += row.Excluded
		if row.Noisy {
			noisy++
		}
		for side, f := range row.Sides {
			if f.Errors > 0 {
				name := r.Names[side]
				if row.Workload.Groups > 0 {
					name = r.LoopNames[side]
				}
				p.line(fmt.Sprintf("%s: %s: %d operations failed, the first with: %s", row.Workload, name, f.Errors, f.FirstError))
			}
		}
	}
	if total > 0 {
		p.line(fmt.Sprintf("%d of %d pairs were noisy: the duration of a sync changed by more than %.0f %% during a block.", excluded, total, maxProbeChange*100))
	}
	if most, above := otherPrograms(r.Blocks, r.Machine.Cores); above > 0 {
		p.line(fmt.Sprintf("In %d of %d blocks, other programs used more than %.0f %% of the CPU (at most %.2f cores): the results may be wrong.",
			above, len(r.Blocks), maxOtherPrograms*100, most))
	}
	if noisy > 0 {
		p.line(fmt.Sprintf("In %d rows, all pairs were noisy. These rows include all pairs and are marked noisy: do not rely on them.", noisy))
	}
	for _, n := range r.Notes {
		p.line(n)
	}
}

// maxOtherPrograms is the share of the machine's CPU above which a warning is shown. The kernel's work for the servers is a few percent.
const maxOtherPrograms = 0.10

// otherPrograms returns the largest number of cores that other programs used in a block, and the number of blocks in which they used too much.
func otherPrograms(blocks []Block, cores int) (most float64, above int) {
	for _, b := range blocks {
		used := b.OtherPrograms.Seconds() / b.Report.Seconds
		most = max(most, used)
		if used > maxOtherPrograms*float64(cores) {
			above++
		}
	}
	return most, above
}

func groups(n int) string {
	if n == 1 {
		return "1 group"
	}
	return fmt.Sprintf("%d groups", n)
}

func both(a, b string) string { return a + " / " + b }

func ratio(s Spread) string {
	if s.N == 0 {
		return "–"
	}
	return fmt.Sprintf("%.2f [%.2f–%.2f]", s.Median, s.Min, s.Max)
}

func ms(d time.Duration) string { return fmt.Sprintf("%.2f", float64(d)/float64(time.Millisecond)) }
func mb(n uint64) string        { return fmt.Sprintf("%.0f", float64(n)/1e6) }
func count(f float64) string    { return fmt.Sprintf("%.0f", f) }
func short(d time.Duration) string {
	return d.Round(time.Microsecond).String()
}

func optional(s *Spread) string {
	if s == nil {
		return "–"
	}
	return fmt.Sprintf("%.2f", s.Median)
}
