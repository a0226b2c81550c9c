package faulttest

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// Result is the outcome of one fault. The counts are sums over all shards, and grow with the rate of the clients.
type Result struct {
	Fault   string // such as isolate/leader
	Skipped string // if it is set, the fault has not run for this reason

	Writes        int  // the acknowledged writes
	Lost          int  // the acknowledged writes that are missing afterwards, including those of earlier faults
	LostConfirmed int  // those of the lost writes that another copy had confirmed
	LossReported  bool // writes are lost, and a possible-loss event was recorded
	Vanished      int  // the writes that were never acknowledged, but that a read has shown, and that are missing
	Returned      int  // the writes that an earlier fault had lost, and that are back
	// LossSpan is the time between the first and the last of the lost writes that were sent during this fault.
	LossSpan time.Duration
	// StaleReads counts the reads that lack a write, although that write survives, and had been acknowledged or read
	// before they began.
	StaleReads int

	// Outage is the longest time in which no server acknowledged a write that survives. If a fault hits all machines,
	// it includes the time for which the fault lasts, which is 1.5 s longer than failover_after.
	Outage time.Duration
	// ApplicationOutage is the same for the client that follows the leader. It gives up on a request after 1 s.
	ApplicationOutage time.Duration

	Down       string   // if it is set, the cluster has not recovered for this reason
	Violations []string // the guarantees that did not hold
	Limit      string   // if it is set, the violations have not failed the test; see Config.Limits
}

// String describes the result in a few words, such as "1.6 s (2.1 s), 12 lost". The time in parentheses is that of the
// application, if it is much longer. Counts that are 0 are left out.
func (r Result) String() string {
	if r.Skipped != "" {
		return "skipped"
	}
	text := fmt.Sprintf("%.1f s", r.Outage.Seconds())
	const worthNoting = 250 * time.Millisecond
	if r.ApplicationOutage > r.Outage+worthNoting {
		text += fmt.Sprintf(" (%.1f s)", r.ApplicationOutage.Seconds())
	}
	if r.Down != "" {
		text = "needs an operator"
	}
	for _, c := range []struct {
		count  int
		format string
	}{
		{r.Lost, ", %d lost"},
		{r.LostConfirmed, " (%d confirmed)"},
		{r.StaleReads, ", %d stale"},
		{r.Vanished, ", %d vanished"},
		{r.Returned, ", %d returned"},
	} {
		if c.count > 0 {
			text += fmt.Sprintf(c.format, c.count)
		}
	}
	if r.Limit != "" {
		text += ", KNOWN LIMIT"
	} else if len(r.Violations) > 0 {
		text += ", FAILED"
	}
	return text
}

// Report has the results of the faults that the flag -run has selected, in their order.
type Report []Result

// Find returns the result of a fault, and reports whether the fault has run.
func (r Report) Find(fault string) (Result, bool) {
	i := slices.IndexFunc(r, func(x Result) bool { return x.Fault == fault })
	if i < 0 {
		return Result{}, false
	}
	return r[i], r[i].Skipped == ""
}

// String returns a table in Markdown, with a row for each action and a column for each target. It is followed by the
// reasons for which faults were skipped.
func (r Report) String() string {
	var actions, targets, reasons []string
	appendNew := func(list []string, s string) []string {
		if s == "" || slices.Contains(list, s) {
			return list
		}
		return append(list, s)
	}
	for _, x := range r {
		action, target, _ := strings.Cut(x.Fault, "/")
		actions, targets = appendNew(actions, action), appendNew(targets, target)
		reasons = appendNew(reasons, x.Skipped)
	}
	var b strings.Builder
	fmt.Fprintf(&b, "| fault | %s |\n|---|%s\n", strings.Join(targets, " | "), strings.Repeat("---|", len(targets)))
	for _, action := range actions {
		fmt.Fprintf(&b, "| %s |", action)
		for _, target := range targets {
			if x, _ := r.Find(action + "/" + target); x.Fault != "" {
				fmt.Fprintf(&b, " %s", x)
			}
			b.WriteString(" |")
		}
		b.WriteString("\n")
	}
	for _, reason := range reasons {
		fmt.Fprintf(&b, "\nSkipped: %s\n", reason)
	}
	return b.String()
}
