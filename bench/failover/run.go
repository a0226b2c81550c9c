// Package failover measures for how long writes fail after a fault of the leader's node: the longest time without a successful put, with puts at a
// fixed rate at all three endpoints.
//
// The systems run alternately on this host. Each node has a network namespace and a file system on a loop device. This requires root, iproute2,
// mkfs.ext4 and fsfreeze.
package failover

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"text/tabwriter"
	"time"
)

// Fault is a fault of the leader's node.
type Fault struct {
	Name   string
	inject func(c *cluster, i int) error
	undo   func(c *cluster, i int) error
}

// hiccup is a pause that should cause no election.
const hiccup = 800 * time.Millisecond

// Faults returns all faults.
func Faults() []Fault {
	ticker := func(c *cluster, i int) error { c.wait(i); return c.start(i) }
	return []Fault{
		{"kill", func(c *cluster, i int) error { return c.signal(i, syscall.SIGKILL) }, ticker},
		{"pause", func(c *cluster, i int) error { return c.signal(i, syscall.SIGSTOP) },
			func(c *cluster, i int) error { return c.signal(i, syscall.SIGCONT) }},
		{"hiccup", func(c *cluster, i int) error {
			return errors.Join(c.signal(i, syscall.SIGSTOP), wait(context.Background(), hiccup), c.signal(i, syscall.SIGCONT))
		}, func(*cluster, int) error { return nil }},
		{"cut", func(c *cluster, i int) error { return c.host.Cut(i) },
			func(c *cluster, i int) error { return c.host.Connect(i) }},
		{"stall", func(c *cluster, i int) error { return run("fsfreeze", "-f", c.host.disk(i)) },
			func(c *cluster, i int) error { return run("fsfreeze", "-u", c.host.disk(i)) }},
		{"stop", func(c *cluster, i int) error { return c.signal(i, syscall.SIGTERM) }, ticker},
	}
}

// Suite is the configuration of a comparison.
type Suite struct {
	Systems   []System
	Faults    []Fault
	Trials    int
	Window    time.Duration // duration of a trial
	Restart   bool          // restart all nodes before each trial
	RoundTrip time.Duration // between the nodes
	Dir       string
	Logf      func(format string, args ...any)
}

// Trial is the result of one fault.
type Trial struct {
	System    string        `json:"system"`
	Fault     string        `json:"mode"`
	Gap       time.Duration `json:"gap_ns"`
	Slowest   time.Duration `json:"slowest_put_ns"`
	Failed    int           `json:"failed"`
	NewLeader bool          `json:"new_leader"`
}

// Run runs the trials. The systems alternate.
func (s *Suite) Run(ctx context.Context) (trials []Trial, err error) {
	if os.Geteuid() != 0 {
		return nil, errors.New("root is required to create network namespaces and file systems")
	}
	if err := os.MkdirAll(s.Dir, 0o755); err != nil {
		return nil, err
	}
	h, err := newHost(filepath.Join(s.Dir, "disks"), s.RoundTrip)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, h.close()) }()
	const perCluster = 3 // trials of each fault before the next system
	for n := 0; n < s.Trials; n += perCluster {
		for _, sys := range s.Systems {
			got, err := s.round(ctx, h, sys, min(perCluster, s.Trials-n))
			trials = append(trials, got...)
			if err != nil {
				return trials, fmt.Errorf("%s: %w", sys.Name, err)
			}
		}
	}
	return trials, nil
}

func (s *Suite) round(ctx context.Context, h *host, sys System, times int) (trials []Trial, err error) {
	c, err := startCluster(ctx, h, sys, s.Dir)
	if c != nil {
		defer func() { err = errors.Join(err, c.stop()) }()
	}
	if err != nil {
		return nil, err
	}
	w, err := startLoad(ctx, c.layout)
	if err != nil {
		return nil, err
	}
	defer w.stop()
	for range times {
		for _, m := range s.Faults {
			t, err := s.trial(ctx, c, w, m)
			if err != nil {
				return trials, fmt.Errorf("%s: %w", m.Name, err)
			}
			s.Logf("%-12s %-6s no writes for %s, slowest put %s, %d failed, new leader: %t",
				t.System, t.Fault, t.Gap.Round(time.Millisecond), t.Slowest.Round(time.Millisecond), t.Failed, t.NewLeader)
			trials = append(trials, t)
		}
	}
	return trials, nil
}

// pauseBefore is the pause before each trial.
const pauseBefore = 2 * time.Second

func (s *Suite) trial(ctx context.Context, c *cluster, w *load, m Fault) (Trial, error) {
	if s.Restart {
		if err := c.restart(ctx); err != nil {
			return Trial{}, err
		}
	}
	if err := wait(ctx, pauseBefore); err != nil {
		return Trial{}, err
	}
	i, err := c.system.Leader(ctx, c.layout)
	if err != nil {
		return Trial{}, err
	}
	w.reset()
	if err := wait(ctx, 300*time.Millisecond); err != nil {
		return Trial{}, err
	}
	start := time.Now()
	if err := m.inject(c, i); err != nil {
		return Trial{}, err
	}
	err = wait(ctx, s.Window)
	longestGap, slowest, failed := w.longestGap(start, time.Now())
	err = errors.Join(err, m.undo(c, i), c.ready(ctx))
	next, errLeader := c.system.Leader(ctx, c.layout)
	return Trial{c.system.Name, m.Name, longestGap, slowest, failed, next != i}, errors.Join(err, errLeader)
}

func wait(ctx context.Context, d time.Duration) error {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Print writes a row for each fault and system: median and range, and the ratio of its median to that of the first system.
func Print(out io.Writer, trials []Trial) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "FAULT\tSYSTEM\tTRIALS\tWITHOUT WRITES, MEDIAN\tMIN\tMAX\tSLOWEST PUT, MEDIAN\tMAX\tRATIO TO FIRST SYSTEM")
	type key struct{ mode, system string }
	var order []key
	gaps, slowest := map[key][]time.Duration{}, map[key][]time.Duration{}
	for _, t := range trials {
		k := key{t.Fault, t.System}
		if gaps[k] == nil {
			order = append(order, k)
		}
		gaps[k], slowest[k] = append(gaps[k], t.Gap), append(slowest[k], t.Slowest)
	}
	slices.SortStableFunc(order, func(a, b key) int {
		return slices.IndexFunc(trials, func(t Trial) bool { return t.Fault == a.mode }) - slices.IndexFunc(trials, func(t Trial) bool { return t.Fault == b.mode })
	})
	first := map[string]time.Duration{}
	for _, k := range order {
		g, s := gaps[k], slowest[k]
		slices.Sort(g)
		slices.Sort(s)
		median := g[len(g)/2]
		if _, ok := first[k.mode]; !ok {
			first[k.mode] = median
		}
		round := func(d time.Duration) time.Duration { return d.Round(time.Millisecond) }
		fmt.Fprintf(w, "%s\t%s\t%d\t%s\t%s\t%s\t%s\t%s\t%.2f\n", k.mode, k.system, len(g), round(median), round(g[0]), round(g[len(g)-1]),
			round(s[len(s)/2]), round(s[len(s)-1]), float64(median)/float64(first[k.mode]))
	}
	return w.Flush()
}
