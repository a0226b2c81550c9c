package compare

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"time"

	"github.com/cairndb/cairn/bench/peer"
	"github.com/cairndb/cairn/bench/proc"
)

// Suite is the configuration of a run.
type Suite struct {
	Config Config
	Names  [2]string
	// Systems are the two servers. Loader is the binary of cmd/load.
	Systems [2]peer.System
	Loader  string
	// Loops are the binaries of the two programs that run Raft loops, and LoopNames their names. If empty, this part is skipped.
	Loops     [2]string
	LoopNames [2]string
	// Profiles is a directory for CPU profiles of the servers; empty: none.
	Profiles string
	// Dir is the directory for stores and logs. They are not deleted.
	Dir string
	// Budget limits the duration of the run. If it is exceeded, all pairs after the first round are skipped.
	Budget time.Duration
	// Logf reports progress.
	Logf func(format string, args ...any)

	deadline time.Time
}

// Result is the result of a run.
type Result struct {
	Names     [2]string `json:"names"`
	LoopNames [2]string `json:"loop_names"`
	Config    Config    `json:"config"`
	Machine   Machine   `json:"machine"`
	// Idle is the number of cores that each side uses without load on either. IdleInBlocks is the maximum during blocks of the other side.
	Idle         [2]float64 `json:"idle_cores"`
	IdleInBlocks [2]float64 `json:"idle_other_cores"`
	Rows         []Row      `json:"rows"`
	// Memory of all three processes after all blocks.
	Memory [2]proc.Usage `json:"memory"`
	Loops  []Row         `json:"loops,omitempty"`
	// Scaling compares the rates of different numbers of groups.
	Scaling []Scaling `json:"scaling,omitempty"`
	Notes   []string  `json:"notes"`
	Blocks  []Block   `json:"blocks"`
}

// Machine describes the machine.
type Machine struct {
	Cores  int           `json:"cores"`
	Kernel string        `json:"kernel"`
	Go     string        `json:"go"`
	Load   string        `json:"load_average"` // at the start
	Probe  time.Duration `json:"probe_ns"`     // first probe
}

// Scaling is the rate with a number of groups, divided by the rate with the first number, for each side.
type Scaling struct {
	Groups int       `json:"groups"`
	Sides  [2]Spread `json:"sides"`
}

// Run runs the suite. If it fails after it has started to measure, it returns the results so far with the error.
func (s *Suite) Run(ctx context.Context) (_ *Result, err error) {
	s.deadline = time.Now().Add(s.Budget)
	if err := os.MkdirAll(s.Dir, 0o755); err != nil {
		return nil, err
	}
	r := &runner{config: s.Config, logf: s.Logf}
	if r.probe, err = proc.NewProbe(filepath.Join(s.Dir, "probe")); err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, r.probe.Close()) }()
	if r.disk, r.hasDisk, err = proc.DiskOf(s.Dir); err != nil {
		return nil, err
	}
	result := &Result{Names: s.Names, LoopNames: s.LoopNames, Config: s.Config}
	if err := result.Machine.describe(r); err != nil {
		return nil, err
	}
	for _, part := range []func(context.Context, *runner, *Result) error{s.runServers, s.runLoops} {
		if err := part(ctx, r, result); err != nil {
			return result, err
		}
	}
	return result, nil
}

func (m *Machine) describe(r *runner) (err error) {
	m.Cores, m.Go = runtime.NumCPU(), runtime.Version()
	for _, f := range []struct {
		into *string
		path string
	}{{&m.Kernel, "/proc/sys/kernel/osrelease"}, {&m.Load, "/proc/loadavg"}} {
		data, err := os.ReadFile(f.path)
		if err != nil {
			return err
		}
		*f.into = strings.TrimSpace(string(data))
	}
	m.Probe, err = r.probe.Run(r.config.Probe)
	return err
}

// runServers compares the two clusters.
func (s *Suite) runServers(ctx context.Context, r *runner, result *Result) (err error) {
	if len(s.Config.Ops) == 0 {
		return nil
	}
	target := &servers{config: s.Config, loader: s.Loader, profiles: s.Profiles, profiled: map[profile]bool{}}
	if s.Profiles != "" {
		if err := os.MkdirAll(s.Profiles, 0o755); err != nil {
			return err
		}
		result.Notes = append(result.Notes, "CPU profiles in "+s.Profiles+". They slowed down the first block of each row and side.")
	}
	for i, system := range s.Systems {
		c, err := peer.Start(ctx, s.Names[i], system, filepath.Join(s.Dir, s.Names[i]))
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, c.Stop()) }()
		target.clusters[i] = c
		if _, err := target.preload(ctx, c, s.Config.Keys); err != nil {
			return err
		}
		s.Logf("%s: cluster is ready, %d keys stored", c.Name, s.Config.Keys)
	}
	const idleFor = time.Second
	if err := r.probeDisk(ctx); err != nil {
		return err
	}
	if result.Idle, err = target.idle(ctx, idleFor); err != nil {
		return err
	}
	workloads := s.Config.workloads()
	blocks, err := r.pairs(ctx, target, plan(workloads, s.Config.Pairs, s.Config.Seed), len(workloads),
		s.deadline.Add(-s.loopsDuration()))
	for _, b := range blocks {
		other := 1 - b.Side
		result.IdleInBlocks[other] = max(result.IdleInBlocks[other], b.IdleSideCPU.Seconds()/b.Report.Seconds)
	}
	result.Rows = summarize(workloads, blocks)
	result.Blocks = append(result.Blocks, blocks...)
	for i := 0; err == nil && i < len(result.Memory); i++ {
		result.Memory[i], err = target.usage(Side(i))
	}
	return err
}

// loopsDuration estimates the duration of runLoops.
func (s *Suite) loopsDuration() time.Duration {
	if s.Loops == [2]string{} {
		return 0
	}
	const start = time.Second // starting three nodes and their groups
	c := s.Config
	return time.Duration(2*c.LoopPairs*len(c.Groups)) * (start + c.Warmup + c.LoopLength + c.Pause + c.Probe)
}

// runLoops compares the Raft loops.
func (s *Suite) runLoops(ctx context.Context, r *runner, result *Result) error {
	if s.Loops == [2]string{} {
		return nil
	}
	workloads := s.Config.loopWorkloads()
	target := &loops{config: s.Config, binaries: s.Loops, dir: s.Dir}
	blocks, err := r.pairs(ctx, target, plan(workloads, s.Config.LoopPairs, s.Config.Seed+1), len(workloads), s.deadline)
	result.Loops = summarize(workloads, blocks)
	result.Blocks = append(result.Blocks, blocks...)
	for _, workload := range workloads[1:] {
		result.Scaling = append(result.Scaling, scaling(workloads[0], workload, blocks))
	}
	return err
}

// scaling compares the pairs of two workloads in the order in which they ran. It excludes noisy pairs unless one of the workloads has no others.
func scaling(first, other Workload, blocks []Block) Scaling {
	base, more := pairsOf(first, blocks), pairsOf(other, blocks)
	if b, m := steady(base), steady(more); len(b) > 0 && len(m) > 0 {
		base, more = b, m
	}
	result := Scaling{Groups: other.Groups}
	for side := range result.Sides {
		var ratios []float64
		for i := range min(len(base), len(more)) {
			ratios = append(ratios, more[i][side].Report.Rate()/base[i][side].Report.Rate())
		}
		result.Sides[side] = SpreadOf(ratios)
	}
	return result
}
