package main

import (
	"fmt"
	"io"
	"math"
	"runtime"
	"slices"
	"text/tabwriter"
	"time"

	"github.com/cairndb/cairn/bench/compare"
	"github.com/cairndb/cairn/bench/proc"
)

// trial is the result of one fault.
type trial struct {
	system, fault string
	gap           time.Duration // longest time between two acknowledged writes
	laterGap      time.Duration // the same after the measurement, while the cluster healed and settled
	cpu           float64       // share of the machine that was busy during the measurement
	missing       int           // acknowledged writes that were lost
	restarted     bool          // the former primary did not become a standby until its machine was restarted
	sessionLost   bool          // a session that was open before the fault has failed, or its server is no longer the primary
	checked       bool          // false: the cluster did not heal, so missing is unknown
}

// meter measures the CPU use of the whole machine.
type meter struct {
	start time.Time
	busy  time.Duration
}

func startMeter() meter {
	busy, _ := proc.Busy() // share fails in the same way
	return meter{time.Now(), busy}
}

// share returns the busy share of all cores since the start, or NaN if it is unknown.
func (m meter) share() float64 {
	busy, err := proc.Busy()
	if err != nil {
		return math.NaN()
	}
	return float64(busy-m.busy) / float64(time.Since(m.start)) / float64(runtime.NumCPU())
}

// print writes a row for each fault and system that has trials.
func (s *suite) print(out io.Writer, cpu meter) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "FAULT\tSYSTEM\tTRIALS\tSECONDS WITHOUT WRITES\tWHILE HEALING\tMISSING WRITES\tSESSIONS LOST\tRESTARTS\tCPU, %")
	for _, f := range s.faults {
		for _, sys := range s.systems {
			if trials := slices.DeleteFunc(slices.Clone(s.trials), func(t trial) bool { return t.fault != f.name || t.system != sys.name }); len(trials) > 0 {
				fmt.Fprintf(w, "%s\t%s\t%s\n", f.name, sys.name, summarize(trials))
			}
		}
	}
	fmt.Fprintf(w, "\nMedian [min–max]. The trials took %s, and the machine's %d cores were %.0f%% busy. The metadata was lost for %s.\n",
		time.Since(cpu.start).Round(time.Second), runtime.NumCPU(), 100*cpu.share(), s.outage)
	return w.Flush()
}

// summarize returns the cells of a row.
func summarize(trials []trial) string {
	var gaps, later, shares []float64
	var missing, sessions, restarts, unchecked int
	for _, t := range trials {
		gaps, later, shares = append(gaps, t.gap.Seconds()), append(later, t.laterGap.Seconds()), append(shares, 100*t.cpu)
		missing += t.missing
		if t.sessionLost {
			sessions++
		}
		if t.restarted {
			restarts++
		}
		if !t.checked {
			unchecked++
		}
	}
	lost := fmt.Sprint(missing)
	if unchecked > 0 {
		lost += fmt.Sprintf(" (%d not checked)", unchecked)
	}
	return fmt.Sprintf("%d\t%s\t%s\t%s\t%d\t%d\t%s",
		len(trials), spread(gaps, 2), spread(later, 1), lost, sessions, restarts, spread(shares, 0))
}

func spread(values []float64, decimals int) string {
	s := compare.SpreadOf(values)
	return fmt.Sprintf("%.*f [%.*f–%.*f]", decimals, s.Median, decimals, s.Min, decimals, s.Max)
}
