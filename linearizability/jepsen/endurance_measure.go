package jepsen

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"time"

	"github.com/cairndb/cairn/linearizability/growth"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
)

// gauges are the quantities that an endurance run measures after each stage.
type gauges struct {
	nodes                                             *growth.Node
	ranges, harness, p50, p99, cpu, rate, machineLoad growth.Quantity

	cpuSeconds [nemesis.Survivors]float64 // CPU time that each survivor had used at the previous measurement
}

func newGauges() *gauges {
	return &gauges{
		nodes:       growth.NewNode(),
		ranges:      growth.Quantity{Name: "ranges and shards", Noise: 5},
		harness:     growth.Quantity{Name: "heap of the harness, MiB", Noise: 8},
		p50:         growth.Quantity{Name: "p50 between faults, ms", Noise: 1},
		p99:         growth.Quantity{Name: "p99 between faults, ms", Noise: 20},
		cpu:         growth.Quantity{Name: "CPU per request, ms", Noise: 0.1},
		rate:        growth.Quantity{Name: "requests per second"},
		machineLoad: growth.Quantity{Name: "load average of the machine"},
	}
}

func (g *gauges) all() []*growth.Quantity {
	return append(g.nodes.Quantities(), &g.ranges, &g.p50, &g.p99, &g.machineLoad, &g.cpu, &g.rate, &g.harness)
}

// recordLatency records the latency of a stage's clients between its faults.
func (g *gauges) recordLatency(at float64, b *bucket) {
	g.p50.Add("clients", at, float64(b.percentile(0.5))/float64(time.Millisecond))
	g.p99.Add("clients", at, float64(b.percentile(0.99))/float64(time.Millisecond))
}

// measure measures the nodes and the harness between two stages, when no client is connected.
func (r *run) measure(ctx context.Context) error {
	g, at := r.gauges, r.now()
	for _, n := range r.cluster.Nodes {
		attempt := func(ctx context.Context) error { return r.measureNode(ctx, n, at) }
		if err := cluster.Eventually(ctx, attempt); err != nil {
			return fmt.Errorf("measuring %s: %w", n.Name, err)
		}
	}
	all, err := r.waitIndexComplete(ctx)
	if err != nil {
		return err
	}
	g.ranges.Add("the cluster", at, float64(len(all)))
	g.rate.Add("clients", at, r.report.Stages[len(r.report.Stages)-1].QuietRate).Exempt = true
	var mem runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&mem)
	g.harness.Add("the harness", at, float64(mem.HeapAlloc)/growth.MiB)
	var load float64
	raw, err := os.ReadFile("/proc/loadavg")
	if err == nil {
		_, err = fmt.Sscan(string(raw), &load)
	}
	g.machineLoad.Add("the machine", at, load).Exempt = true
	return errors.Join(err, r.report.writeCurves(r.Dir))
}

// measureNode adds a point to each curve of a node, or adds nothing if it fails. For a node that is never restarted, it
// also saves the latest profiles, which show what has leaked.
func (r *run) measureNode(ctx context.Context, n *cluster.Node, at float64) error {
	// Each heap profile collects garbage, and a sync.Pool takes two collections to empty.
	for _, profile := range []string{"goroutine", "heap", "heap"} {
		raw, err := growth.Get(ctx, n.PprofAddr+"/debug/pprof/"+profile+"?gc=1")
		if err == nil && n.Index < nemesis.Survivors {
			err = os.WriteFile(filepath.Join(r.Dir, n.Name+"-"+profile+".pprof"), raw, 0o644)
		}
		if err != nil {
			return err
		}
	}
	metrics, err := growth.Scrape(ctx, n.ClientAddr)
	if err != nil {
		return err
	}
	g := r.gauges
	if started := metrics["process_start_time_seconds"]; n.Index < nemesis.Survivors &&
		started > float64(r.start.Unix()+1) {
		r.report.fail(wholeRun, "endurance", "%s was restarted, which hides its leaks", n.Name)
	}
	values, err := g.nodes.Measure(metrics, n.Args[slices.Index(n.Args, "--store")+1])
	if err != nil {
		return err
	}
	// Unlike latency, the CPU time per request hardly depends on other programs on the machine.
	if used := metrics["process_cpu_seconds_total"]; n.Index < nemesis.Survivors {
		requests := max(1, r.report.Stages[len(r.report.Stages)-1].Checked)
		values[&g.cpu] = 1000 * (used - g.cpuSeconds[n.Index]) / float64(requests)
		g.cpuSeconds[n.Index] = used
	}
	values.AddTo(n.Name, at, n.Index >= nemesis.Survivors)
	return nil
}

// writeCurves draws the quantities of an endurance run.
func (r *Report) writeCurves(dir string) error {
	caption := fmt.Sprintf("%d nodes, %d workloads, %d stages. "+
		"Blue: checked; of the nodes, the %d that are never restarted. Gray: not checked.",
		r.Nodes, len(r.Workloads), len(r.Stages), nemesis.Survivors)
	return os.WriteFile(filepath.Join(dir, curvesFile), growth.SVG(caption, r.Growth), 0o644)
}
