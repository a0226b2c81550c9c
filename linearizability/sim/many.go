package sim

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os/exec"
	"slices"
	"sync"
	"time"
)

// Batch runs many seeds in worker processes.
type Batch struct {
	First, Seeds uint64        // the first seed, and the number of seeds
	For          time.Duration // no seed starts after this time; 0 means no limit
	Workers      int
	Only         Filter
	// Command returns the command of a worker process, which must call RunWorker.
	Command func() *exec.Cmd
	// Limit is the time limit for a seed. After it, the worker is killed, and the seed counts as failed.
	Limit time.Duration
	// Progress is called after each seed, unless it is nil.
	Progress func(*Summary)
}

// Outcome is the result of one seed.
type Outcome struct {
	Seed                uint64
	Simulated           time.Duration
	Events              int64
	OK, Failed, Unknown int
	Fired               map[FaultKind]int
	Seen                map[string]int
	Checker, What       string // first violation; empty if the run passed
}

// Summary is the combined result of many seeds.
type Summary struct {
	From, To            uint64 // first and last seed, inclusive
	Seeds               int
	Wall, Busy          time.Duration // elapsed time, and the sum of the workers' running times
	Simulated           time.Duration
	Events              int64
	OK, Failed, Unknown int
	Fired               map[FaultKind]int
	Seen                map[string]int
	Failures            []Outcome
}

// RunWorker runs a worker: it reads a seed from each line of in, runs it, and writes an Outcome in JSON to out.
func RunWorker(in io.Reader, out io.Writer, only Filter) error {
	lines := bufio.NewScanner(in)
	enc := json.NewEncoder(out)
	for lines.Scan() {
		var seed uint64
		if _, err := fmt.Sscan(lines.Text(), &seed); err != nil {
			return fmt.Errorf("invalid seed %q", lines.Text())
		}
		if err := enc.Encode(outcomeOfSeed(seed, only)); err != nil {
			return err
		}
	}
	return lines.Err()
}

func outcomeOfSeed(seed uint64, only Filter) Outcome {
	r := RunSafely(Draw(seed, only))
	o := Outcome{
		Seed:      seed,
		Simulated: r.Simulated,
		Events:    r.Events,
		OK:        r.OK,
		Failed:    r.Failed,
		Unknown:   r.Unknown,
		Fired:     r.Fired,
		Seen:      r.Seen,
	}
	if !r.Passed() {
		o.Checker, o.What = r.Violations[0].Checker, r.Violations[0].What
	}
	return o
}

// Run runs the seeds. Failed seeds are part of the summary. The error is not nil if workers could not be started.
func (m *Batch) Run(ctx context.Context) (*Summary, error) {
	began := time.Now()
	seeds := make(chan uint64)
	sum := &Summary{From: m.First, Fired: map[FaultKind]int{}, Seen: map[string]int{}}
	var mu sync.Mutex
	var firstErr error
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var wg sync.WaitGroup
	for range max(m.Workers, 1) {
		wg.Go(func() {
			w := &worker{config: m}
			defer w.end()
			for seed := range seeds {
				start := time.Now()
				o, err := w.runSeed(ctx, seed)
				mu.Lock()
				if err != nil {
					if firstErr == nil && ctx.Err() == nil {
						firstErr = err
					}
					mu.Unlock()
					cancel()
					continue
				}
				sum.add(&o)
				sum.Busy += time.Since(start)
				sum.Wall = time.Since(began)
				if m.Progress != nil {
					m.Progress(sum)
				}
				mu.Unlock()
			}
		})
	}
	hasTimeLeft := func() bool { return m.For == 0 || time.Since(began) < m.For }
	for seed := m.First; seed-m.First < m.Seeds && ctx.Err() == nil && hasTimeLeft(); seed++ {
		select {
		case seeds <- seed:
		case <-ctx.Done():
		}
	}
	close(seeds)
	wg.Wait()
	sum.Wall = time.Since(began)
	slices.SortFunc(sum.Failures, func(a, b Outcome) int { return int(int64(a.Seed) - int64(b.Seed)) })
	return sum, firstErr
}

// worker is a worker process.
type worker struct {
	config *Batch
	cmd    *exec.Cmd
	stdin  io.WriteCloser
	stdout *json.Decoder
}

// runSeed runs a seed in the process. If the process dies or exceeds the limit, the seed counts as failed, and the next
// call starts a new process.
func (w *worker) runSeed(ctx context.Context, seed uint64) (Outcome, error) {
	if w.cmd == nil {
		if err := w.start(); err != nil {
			return Outcome{}, fmt.Errorf("start a worker: %w", err)
		}
	}
	type answer struct {
		o   Outcome
		err error
	}
	ch := make(chan answer, 1)
	go func() {
		var a answer
		_, a.err = fmt.Fprintln(w.stdin, seed)
		if a.err == nil {
			a.err = w.stdout.Decode(&a.o)
		}
		ch <- a
	}()
	limit := time.NewTimer(w.config.Limit)
	defer limit.Stop()
	failed := Outcome{Seed: seed, Checker: "termination"}
	select {
	case a := <-ch:
		if a.err == nil {
			return a.o, nil
		}
		failed.What = fmt.Sprintf("worker process died: %v", a.err)
	case <-limit.C:
		failed.What = fmt.Sprintf("not done within %s", w.config.Limit)
		w.end()
		<-ch
	case <-ctx.Done():
		w.end()
		<-ch
		return Outcome{}, ctx.Err()
	}
	w.end()
	return failed, nil
}

func (w *worker) start() error {
	cmd := w.config.Command()
	in, err := cmd.StdinPipe()
	if err != nil {
		return err
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	w.cmd, w.stdin, w.stdout = cmd, in, json.NewDecoder(out)
	return nil
}

func (w *worker) end() {
	if w.cmd == nil {
		return
	}
	_ = w.stdin.Close()
	_ = w.cmd.Process.Kill()
	_ = w.cmd.Wait() // it was killed
	w.cmd = nil
}

func (s *Summary) add(o *Outcome) {
	s.Seeds++
	s.From, s.To = min(s.From, o.Seed), max(s.To, o.Seed)
	s.Simulated += o.Simulated
	s.Events += o.Events
	s.OK, s.Failed, s.Unknown = s.OK+o.OK, s.Failed+o.Failed, s.Unknown+o.Unknown
	for k, n := range o.Fired {
		s.Fired[k] += n
	}
	for k, n := range o.Seen {
		s.Seen[k] += n
	}
	if o.Checker != "" {
		s.Failures = append(s.Failures, *o)
	}
}

// Merge adds another summary to s.
func (s *Summary) Merge(o *Summary) {
	s.From, s.To = min(s.From, o.From), max(s.To, o.To)
	s.Seeds += o.Seeds
	s.Wall += o.Wall
	s.Busy += o.Busy
	s.Simulated += o.Simulated
	s.Events += o.Events
	s.OK, s.Failed, s.Unknown = s.OK+o.OK, s.Failed+o.Failed, s.Unknown+o.Unknown
	for k, n := range o.Fired {
		s.Fired[k] += n
	}
	for k, n := range o.Seen {
		s.Seen[k] += n
	}
	s.Failures = append(s.Failures, o.Failures...)
}

// requiredSituations are the counters in Summary.Seen that must not be zero after a large run. A zero means that the
// simulator no longer exercises that code.
var requiredSituations = [...]string{
	"entries with several commands", "log segments recycled", "multi-range reads", "ranges merged", "replica changes",
}

// UnreachedSituations returns the required situations that did not occur.
func (s *Summary) UnreachedSituations() (out []string) {
	for _, what := range requiredSituations {
		if s.Seen[what] == 0 {
			out = append(out, what)
		}
	}
	return out
}

// UnfiredFaults returns the kinds of faults that never had an effect.
func (s *Summary) UnfiredFaults(only Filter) (out []FaultKind) {
	for i := range kinds {
		if only.allows(kinds[i].Class) && s.Fired[kinds[i].Kind] == 0 {
			out = append(out, kinds[i].Kind)
		}
	}
	return out
}

// String formats the summary as a table.
func (s *Summary) String() string {
	rate := 0.0
	if s.Busy > 0 {
		rate = s.Simulated.Seconds() / s.Busy.Seconds()
	}
	out := fmt.Sprintf(
		"%d seeds (%d to %d), %.1f simulated hours in %s, %.0f simulated seconds per second and worker\n",
		s.Seeds, s.From, s.To, s.Simulated.Hours(), s.Wall.Round(time.Second), rate)
	out += fmt.Sprintf("%d operations: %d ok, %d failed, %d unknown\n\nfaults\n",
		s.OK+s.Failed+s.Unknown, s.OK, s.Failed, s.Unknown)
	for i := range kinds {
		out += fmt.Sprintf("  %-4s %-18s %9d  %s\n",
			kinds[i].Class, kinds[i].Kind, s.Fired[kinds[i].Kind], kinds[i].About)
	}
	out += "\nsituations\n"
	for _, k := range sortedKeys(s.Seen) {
		out += fmt.Sprintf("  %-34s %9d\n", k, s.Seen[k])
	}
	for _, b := range s.Failures {
		out += fmt.Sprintf("\nFAILED seed %d: %s: %s\n", b.Seed, b.Checker, b.What)
	}
	return out
}
