package jepsen

import (
	"fmt"
	"io"
	"os"
	"runtime"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/historypb"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// check runs the checkers on the history of a stage. h.Ops[:carried] are operations carried over from earlier stages.
func (r *run) check(number int, works []*stageWorkload, h *linearizability.History, carried int, rep *StageReport) {
	start := time.Now()
	found := findViolations(works, h)
	for _, v := range found {
		r.report.fail(number, v.Checker, "%s", describe(v))
	}
	rep.Check = time.Since(start).Seconds()
	var err error
	rep.Pictures, err = r.writePictures(number, h, found)
	if err != nil {
		r.report.fail(number, "harness", "porcupine visualization: %v", err)
	}
	own := h.Ops[carried:] // the carried operations were counted in their own stage
	rep.Checked = len(own)
	rep.Operations = countOutcomes(own)
	rep.Events = countWatchEvents(own)
}

// countSituations records which of their situations the workloads of a stage have reached.
func (r *run) countSituations(works []*stageWorkload, changes cluster.Changes) {
	for i, w := range works {
		if w.keyspace.Group != nil { // the database has its own totals: see cluster.CutTotals and cluster.Roles
			continue
		}
		counts := map[linearizability.Situation]int{
			linearizability.Splitting:     changes.Splits,
			linearizability.Merging:       changes.Merges,
			linearizability.Moving:        changes.Moves,
			linearizability.Transferring:  changes.Transfers,
			linearizability.UnknownWrite:  int(w.outcomes.Unknown),
			linearizability.FailedRequest: int(w.outcomes.Failed),
			linearizability.BrokenWatch:   w.brokenWatches,
		}
		r.report.Situations.Count(r.Workloads[i], func(s linearizability.Situation) bool { return counts[s] > 0 })
	}
}

// countWatchEvents returns the number of events of watches.
func countWatchEvents(ops []*linearizability.Op) (n int64) {
	for _, op := range ops {
		if r, ok := op.Response.(*historypb.WatchResponse); ok {
			n += r.Events
		}
	}
	return n
}

// findViolations returns the violations found by all workloads, in order and without duplicates. Each checker receives
// the whole history of its keyspace. Checkers only read, so they run in parallel.
func findViolations(works []*stageWorkload, h *linearizability.History) (out []linearizability.Violation) {
	type task struct {
		checker linearizability.Checker
		history *linearizability.History
	}
	byKeyspace := make(map[base.KeyspaceID]*linearizability.History)
	for _, op := range h.Ops {
		id := base.KeyspaceID(op.Keyspace)
		if byKeyspace[id] == nil {
			byKeyspace[id] = &linearizability.History{}
		}
		byKeyspace[id].Ops = append(byKeyspace[id].Ops, op)
	}
	var all []task
	for _, w := range works {
		for _, c := range w.workload.Checkers() {
			if own := byKeyspace[w.keyspace.ID]; own != nil {
				all = append(all, task{c, own})
			}
		}
	}
	found := make([][]linearizability.Violation, len(all))
	var g errgroup.Group
	g.SetLimit(runtime.GOMAXPROCS(0))
	for i, t := range all {
		g.Go(func() error {
			found[i] = t.checker.Check(t.history)
			return nil
		})
	}
	_ = g.Wait() // checkers report violations, not errors
	reported := make(map[[2]string]bool)
	for _, v := range slices.Concat(found...) {
		if key := [2]string{v.Checker, v.What}; !reported[key] {
			reported[key] = true
			out = append(out, v)
		}
	}
	return out
}

// maxShown limits the number of operations that are printed for a violation. The history contains all of them.
const maxShown = 12

// describe formats a violation for the report.
func describe(v linearizability.Violation) string {
	var b strings.Builder
	b.WriteString(v.What)
	for i, op := range v.Ops {
		if i == maxShown {
			fmt.Fprintf(&b, "\n  and %d more", len(v.Ops)-i)
			break
		}
		fmt.Fprintf(&b, "\n  client %d, %d to %d, %s: %v", op.Client, op.Invoked, op.Returned, op.Outcome, op.Request)
		switch {
		case op.Response != nil:
			fmt.Fprintf(&b, " = %v", op.Response)
		case op.Err != "":
			fmt.Fprintf(&b, ": %s", op.Err)
		}
	}
	return b.String()
}

// copyFile copies a log into the report folder.
func copyFile(to, from string) (err error) {
	in, err := os.Open(from)
	if err != nil {
		return err
	}
	defer func() { _ = in.Close() }() // nothing was written, so Close cannot lose data
	out, err := os.Create(to)
	if err != nil {
		return err
	}
	if _, err := io.Copy(out, in); err != nil {
		_ = out.Close() // the error of the copy takes precedence
		return err
	}
	return out.Close()
}
