package jepsen

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/linearizability/growth"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
)

const mib = 1 << 20

// gauges are the quantities that an endurance run measures after each stage.
type gauges struct {
	resident, heap, goroutines, openFiles, series  growth.Quantity
	tables, wal, segments, recorder, events, files growth.Quantity
	ranges, harness, p50, p99, rate, machineLoad   growth.Quantity
	cpu, versions, entries, keptEvents             growth.Quantity

	cpuSeconds [nemesis.Survivors]float64 // CPU time that each survivor had used at the previous measurement
}

func newGauges() *gauges {
	return &gauges{
		resident: growth.Quantity{Name: "resident memory, MiB", Noise: 8},
		heap:     growth.Quantity{Name: "live heap without caches, MiB", Noise: 1},
		versions: growth.Quantity{Name: "version cache, MiB", Limit: 32},
		entries:  growth.Quantity{Name: "entry cache, MiB", Limit: 8},
		// A node keeps three lists of 20,000 events, at about 300 bytes per event.
		keptEvents: growth.Quantity{Name: "events in memory, MiB", Limit: 18},
		goroutines: growth.Quantity{Name: "goroutines", Noise: 3},
		openFiles:  growth.Quantity{Name: "open files and sockets", Noise: 3},
		series:     growth.Quantity{Name: "metric series", Noise: 3},
		tables:     growth.Quantity{Name: "Pebble's tables, MiB", Noise: 1},
		wal:        growth.Quantity{Name: "Pebble's WAL, MiB", Limit: 64},
		// The limit allows six full segments, the current segment and a spare, each slightly over 8 MiB.
		segments:    growth.Quantity{Name: "log segments, MiB", Limit: 72},
		recorder:    growth.Quantity{Name: "flight recorder, MiB", Limit: 80},
		events:      growth.Quantity{Name: "events and audit, MiB", Limit: 32},
		files:       growth.Quantity{Name: "files in the store", Noise: 5},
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
	return []*growth.Quantity{
		&g.resident, &g.heap, &g.versions, &g.entries, &g.keptEvents, &g.goroutines,
		&g.openFiles, &g.series, &g.files, &g.tables, &g.wal,
		&g.segments, &g.recorder, &g.events, &g.ranges, &g.p50, &g.p99, &g.machineLoad, &g.cpu, &g.rate, &g.harness,
	}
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
	g.harness.Add("the harness", at, float64(mem.HeapAlloc)/mib)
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
		raw, err := httpGet(ctx, n.PprofAddr+"/debug/pprof/"+profile+"?gc=1")
		if err == nil && n.Index < nemesis.Survivors {
			err = os.WriteFile(filepath.Join(r.Dir, n.Name+"-"+profile+".pprof"), raw, 0o644)
		}
		if err != nil {
			return err
		}
	}
	text, err := httpGet(ctx, n.ClientAddr+"/metrics")
	if err != nil {
		return err
	}
	g, metrics := r.gauges, parseMetrics(string(text))
	if started := metrics["process_start_time_seconds"]; n.Index < nemesis.Survivors &&
		started > float64(r.start.Unix()+1) {
		r.report.fail(wholeRun, "endurance", "%s was restarted, which hides its leaks", n.Name)
	}
	values, err := g.diskUsage(n.Args[slices.Index(n.Args, "--store")+1])
	if err != nil {
		return err
	}
	// Subtract the caches and the events from the heap: they are bounded, but may take hours to fill.
	versions := metrics["cairn_store_version_cache_bytes"]
	entries := metrics["cairn_store_entry_cache_bytes"]
	events := metrics["cairn_events_bytes"]
	caches := versions + entries + events + metrics["cairn_store_memtable_bytes"] +
		metrics["cairn_store_block_cache_bytes"]
	values[&g.versions], values[&g.entries], values[&g.keptEvents] = versions/mib, entries/mib, events/mib
	values[&g.resident] = metrics["process_resident_memory_bytes"] / mib
	values[&g.heap] = (metrics["go_gc_heap_live_bytes"] - caches) / mib
	if metrics["go_gc_heap_live_bytes"] == 0 {
		return errors.New("the metric go_gc_heap_live_bytes is missing")
	}
	values[&g.goroutines] = metrics["go_goroutines"]
	values[&g.openFiles] = metrics["process_open_fds"]
	values[&g.series] = float64(len(metrics))
	// Unlike latency, the CPU time per request hardly depends on other programs on the machine.
	if used := metrics["process_cpu_seconds_total"]; n.Index < nemesis.Survivors {
		requests := max(1, r.report.Stages[len(r.report.Stages)-1].Checked)
		values[&g.cpu] = 1000 * (used - g.cpuSeconds[n.Index]) / float64(requests)
		g.cpuSeconds[n.Index] = used
	}
	for q, v := range values {
		q.Add(n.Name, at, v).Exempt = n.Index >= nemesis.Survivors
	}
	return nil
}

// diskUsage measures the files of a store, by kind. Files of an unknown kind count as tables, so that no file can grow
// unnoticed.
func (g *gauges) diskUsage(store string) (map[*growth.Quantity]float64, error) {
	usage := map[*growth.Quantity]float64{&g.tables: 0, &g.wal: 0, &g.segments: 0, &g.recorder: 0, &g.events: 0}
	return usage, filepath.WalkDir(store, func(_ string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() || d.Name() == engine.ReserveFile { // the reserve has a fixed size
			return err
		}
		info, err := d.Info()
		if err != nil {
			return err
		}
		q := &g.tables
		switch name := d.Name(); {
		case strings.HasSuffix(name, ".log"):
			q = &g.wal
		case strings.HasSuffix(name, ".seg"):
			q = &g.segments
		case strings.HasPrefix(name, "passes"), strings.HasPrefix(name, "console"):
			q = &g.recorder
		case strings.HasPrefix(name, "events"):
			q = &g.events
		}
		usage[q] += float64(info.Size()) / mib
		usage[&g.files]++
		return nil
	})
}

// parseMetrics returns the value of each series in Prometheus's text format.
func parseMetrics(text string) map[string]float64 {
	out := make(map[string]float64)
	for line := range strings.Lines(text) {
		if i := strings.LastIndexByte(line, ' '); i > 0 && line[0] != '#' {
			out[line[:i]], _ = strconv.ParseFloat(strings.TrimSpace(line[i:]), 64) // Prometheus writes valid numbers
		}
	}
	return out
}

// httpGet returns the body at a URL, which is given without "http://". It closes the connection, which would otherwise
// count among the node's open sockets.
func httpGet(ctx context.Context, url string) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+url, nil)
	if err != nil {
		return nil, err
	}
	resp, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return nil, err
	}
	defer func() { _ = resp.Body.Close() }() // nothing was written, so Close cannot lose data
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", url, resp.Status)
	}
	return io.ReadAll(resp.Body)
}

// writeCurves draws the quantities of an endurance run.
func (r *Report) writeCurves(dir string) error {
	caption := fmt.Sprintf("%d nodes, %d workloads, %d stages. "+
		"Blue: checked; of the nodes, the %d that are never restarted. Gray: not checked.",
		r.Nodes, len(r.Workloads), len(r.Stages), nemesis.Survivors)
	return os.WriteFile(filepath.Join(dir, curvesFile), growth.SVG(caption, r.Growth), 0o644)
}
