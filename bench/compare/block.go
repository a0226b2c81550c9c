package compare

import (
	"context"
	"fmt"
	"time"

	"github.com/cairndb/cairn/bench/closedloop"
	"github.com/cairndb/cairn/bench/proc"
)

// Block is the result of one load on one side.
type Block struct {
	Workload Workload          `json:"cell"`
	Pair     int               `json:"pair"` // index of the pair in the plan
	Side     Side              `json:"side"`
	Report   closedloop.Report `json:"report"`
	// Of the side's processes together, during counting.
	CPU        time.Duration `json:"cpu_ns"`
	WriteBytes uint64        `json:"write_bytes"`
	Syncs      float64       `json:"syncs"` // from the servers' counters
	SyncsKnown bool          `json:"syncs_known"`
	// Of the disk, from any source.
	Flushes      uint64 `json:"flushes"`
	FlushesKnown bool   `json:"flushes_known"`
	// IdleSideCPU is the CPU used by the other side, which had no load.
	IdleSideCPU time.Duration `json:"other_cpu_ns"`
	// OtherPrograms is the CPU used by everything except both sides and the load generator, including time taken by the host. Part of it
	// is the kernel's work for the servers.
	OtherPrograms time.Duration `json:"foreign_cpu_ns"`
	// Median duration of a sync before and after the block.
	ProbeBefore time.Duration `json:"probe_before_ns"`
	ProbeAfter  time.Duration `json:"probe_after_ns"`
}

// maxProbeChange is the largest allowed relative change of the probe during a block.
const maxProbeChange = 0.20

// Noisy reports whether the speed of the disk changed too much during the block.
func (b Block) Noisy() bool {
	change := (b.ProbeAfter - b.ProbeBefore).Abs()
	return float64(change) > maxProbeChange*float64(b.ProbeBefore)
}

// perOp returns n divided by the number of operations.
func (b Block) perOp(n float64) float64 { return n / float64(b.Report.Ops) }

// target is the two systems to compare.
type target interface {
	// load runs a load on one side. It calls begin and end when counting begins and ends. They may call usage and syncs.
	load(ctx context.Context, workload Workload, side Side, begin, end func() error) (closedloop.Report, error)
	usage(Side) (proc.Usage, error)
	loadUsage() (proc.Usage, error) // of the load generator, unless it is part of a side's process
	syncs(context.Context, Side) (n float64, ok bool, err error)
}

// runner measures blocks.
type runner struct {
	config    Config
	probe     *proc.Probe
	disk      proc.Disk
	hasDisk   bool
	lastProbe time.Duration // result of the last probe
	logf      func(format string, args ...any)
}

// pairs runs the planned pairs of blocks. It skips the pairs that would start after the deadline, except those of the first round, which has one
// pair of each workload.
func (r *runner) pairs(ctx context.Context, s target, planned []pair, round int, deadline time.Time) ([]Block, error) {
	if err := r.probeDisk(ctx); err != nil {
		return nil, err
	}
	var blocks []Block
	for n, p := range planned {
		if n >= round && time.Now().After(deadline) {
			r.logf("out of time: skipping %d pairs", len(planned)-n)
			break
		}
		for _, side := range p.order {
			b, err := r.block(ctx, s, n, p.workload, side)
			if err != nil {
				return blocks[:2*n], err // the complete pairs
			}
			blocks = append(blocks, b)
		}
		r.logf("pair %d of %d: %s", n+1, len(planned), p.workload)
	}
	return blocks, nil
}

// block runs one block. The probe after the previous block is also the one before this block.
func (r *runner) block(ctx context.Context, s target, n int, workload Workload, side Side) (Block, error) {
	var before, after counters
	report, err := s.load(ctx, workload, side,
		func() (err error) { before, err = r.read(ctx, s, side); return err },
		func() (err error) { after, err = r.read(ctx, s, side); return err })
	if err != nil {
		return Block{}, err
	}
	if report.Ops == 0 {
		return Block{}, fmt.Errorf("%s: no operation succeeded", workload)
	}
	b := Block{
		Workload: workload, Pair: n, Side: side, Report: report,
		CPU:        after.usage[side].CPU - before.usage[side].CPU,
		WriteBytes: after.usage[side].WriteBytes - before.usage[side].WriteBytes,
		Syncs:      after.syncs - before.syncs, SyncsKnown: after.syncsKnown && before.syncsKnown,
		Flushes: after.flushes - before.flushes, FlushesKnown: r.hasDisk,
		IdleSideCPU:   after.usage[1-side].CPU - before.usage[1-side].CPU,
		OtherPrograms: max(0, (after.busy-before.busy)-(after.ours-before.ours)),
		ProbeBefore:   r.lastProbe,
	}
	if err := r.probeDisk(ctx); err != nil {
		return Block{}, err
	}
	b.ProbeAfter = r.lastProbe
	return b, nil
}

// counters contains the values of all counters at one time.
type counters struct {
	usage      [2]proc.Usage
	ours, busy time.Duration // CPU of both sides and the load generator, and of the whole machine
	flushes    uint64
	syncs      float64
	syncsKnown bool
}

// read reads all counters. The servers' counters are last, since they take the longest. The CPU for these responses is counted, but is negligible.
func (r *runner) read(ctx context.Context, s target, side Side) (c counters, err error) {
	for i := range c.usage {
		if c.usage[i], err = s.usage(Side(i)); err != nil {
			return c, err
		}
		c.ours += c.usage[i].CPU
	}
	load, err := s.loadUsage()
	if err != nil {
		return c, err
	}
	c.ours += load.CPU
	if c.busy, err = proc.Busy(); err != nil {
		return c, err
	}
	if r.hasDisk {
		if c.flushes, err = r.disk.Flushes(); err != nil {
			return c, err
		}
	}
	c.syncs, c.syncsKnown, err = s.syncs(ctx, side)
	return c, err
}

// probeDisk waits until the work caused by the last load has ended, and measures the disk.
func (r *runner) probeDisk(ctx context.Context) (err error) {
	if err := wait(ctx, r.config.Pause); err != nil {
		return err
	}
	r.lastProbe, err = r.probe.Run(r.config.Probe)
	return err
}

func wait(ctx context.Context, d time.Duration) error {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-timer.C:
		return nil
	}
}
