package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/linearizability/instrument"
	"github.com/cairndb/cairn/linearizability/mutants"
)

// The finders, cheapest first.
const (
	byTest    = "test"
	bySim     = "sim"
	byVirtual = "virtual"
)

// The verdicts. Those in capitals make the replay fail.
const (
	found    = "found"
	missed   = "missed" // the bug has survived, as its patch predicts
	survived = "SURVIVED"
	invalid  = "ERROR" // the trial proves nothing, for example because it also fails without the bug
)

// missedShare divides the time limit of a bug that is known to be missed, because its search will use all of that time.
const missedShare = 10

// replay gives each planted bug to its finder.
type replay struct {
	options
	root     string
	product  *instrument.Program
	builder  *builder
	controls memo[controlKey, outcome] // the outcomes without a bug
}

type controlKey struct {
	program program
	trial   string
}

// result is the outcome of the trial that has decided about a bug, with the CPU time of all its trials.
type result struct {
	outcome
	trial string
}

// finderOf returns the cheapest finder that is assigned to a bug.
func finderOf(m *mutants.Mutant) string {
	switch {
	case len(m.Tests) > 0:
		return byTest
	case m.Virtual:
		return byVirtual
	}
	return bySim
}

// run replays bugs, and prints a line as soon as a bug has its verdict.
func (r *replay) run(ctx context.Context, out io.Writer, bugs []*mutants.Mutant) error {
	var (
		workers errgroup.Group
		mu      sync.Mutex // guards counts and out
		counts  = map[string]int{}
	)
	workers.SetLimit(r.workers)
	for _, m := range bugs {
		workers.Go(func() error {
			verdict, cpu, detail := r.judge(ctx, m)
			if ctx.Err() != nil {
				return ctx.Err()
			}
			mu.Lock()
			defer mu.Unlock()
			counts[verdict]++
			fmt.Fprintf(out, "%-8s %-40s %-7s %5.1fs  %s\n", verdict, m.Name, finderOf(m), cpu.Seconds(), detail)
			return nil
		})
	}
	err := workers.Wait()
	fmt.Fprintf(out, "%d of %d found, %d known to be missed, %d survived, %d errors\n",
		counts[found], len(bugs), counts[missed], counts[survived], counts[invalid])
	if err == nil && counts[survived]+counts[invalid] > 0 {
		err = errors.New("some planted bugs were not found")
	}
	return err
}

func (r *replay) judge(ctx context.Context, m *mutants.Mutant) (verdict string, cpu time.Duration, detail string) {
	find := r.search
	if finderOf(m) == byTest {
		find = r.runTests
	}
	res, err := find(ctx, m)
	switch {
	case err != nil:
		return invalid, res.cpu, fmt.Sprintf("%s: %v", res.trial, err)
	case res.failure != "":
		return found, res.cpu, fmt.Sprintf("%s: %.120s", res.trial, res.failure)
	case m.Missed != "":
		return missed, res.cpu, res.trial
	}
	return survived, res.cpu, res.trial
}

// runTests runs the tests of a bug, each of which must fail.
func (r *replay) runTests(ctx context.Context, m *mutants.Mutant) (res result, _ error) {
	for _, args := range m.Tests {
		if err := r.try(ctx, testTrial(r.root, args, r.limit), m, &res); err != nil || res.failure == "" {
			return res, err
		}
	}
	return res, nil
}

// search runs the seeds of a patch and then consecutive seeds, until one fails or the time is over.
func (r *replay) search(ctx context.Context, m *mutants.Mutant) (res result, _ error) {
	limit := r.limit
	if m.Missed != "" {
		limit /= missedShare
	}
	tried := 0
	for ; res.cpu < limit; tried++ {
		var seed uint64
		if tried < len(m.Seeds) {
			seed = m.Seeds[tried]
		} else {
			seed = r.first + uint64(tried-len(m.Seeds))
		}
		t := simTrial(seed)
		if m.Virtual {
			t = virtualTrial(r.root, r.product, m.Scenario, seed)
		}
		err := r.try(ctx, t, m, &res)
		if err == nil && res.failure != "" && r.record {
			err = m.RecordSeed(r.root, seed)
		}
		if err != nil || res.failure != "" {
			return res, err
		}
	}
	res.trial = fmt.Sprint(tried, " seeds")
	return res, nil
}

// try runs a trial with a bug, and updates res. It returns an error if the trial also fails without the bug.
func (r *replay) try(ctx context.Context, t trial, m *mutants.Mutant, res *result) error {
	o, err := r.runTrial(ctx, t, m)
	*res = result{outcome{o.failure, res.cpu + o.cpu}, t.name}
	if err != nil || o.failure == "" {
		return err
	}
	control, err := r.controls.get(controlKey{t.program, t.name}, func() (outcome, error) {
		return r.runTrial(ctx, t, nil /* bug */)
	})
	if control.failure != "" {
		err = errors.New(control.failure)
	}
	if err != nil {
		return fmt.Errorf("fails without the bug: %w", err)
	}
	return nil
}

// runTrial runs a trial once. bug may be nil.
func (r *replay) runTrial(ctx context.Context, t trial, bug *mutants.Mutant) (outcome, error) {
	binary, err := r.builder.binary(ctx, t.program, bug)
	if err != nil {
		return outcome{}, err
	}
	var env []string
	if bug != nil {
		env = []string{bug.Env()}
	}
	ctx, cancel := context.WithTimeout(ctx, t.timeout)
	defer cancel()
	o, err := t.run(ctx, binary, env)
	if err != nil && ctx.Err() != nil {
		err = fmt.Errorf("no result within %s", t.timeout)
	}
	return o, err
}
