package growth

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"path/filepath"
	"strconv"
	"strings"
)

// MiB is the unit of all sizes, in bytes.
const MiB = 1 << 20

// reserveFile has a fixed size, so it is left out of a store's files.
const reserveFile = "reserve"

// Sample has one value for each of some quantities.
type Sample map[*Quantity]float64

// AddTo appends the values to the curves with a name. exempt is their Curve.Exempt.
func (s Sample) AddTo(name string, at float64, exempt bool) {
	for q, value := range s {
		q.Add(name, at, value).Exempt = exempt
	}
}

// Process has the quantities of a Go program that serves the standard series of Prometheus's client.
type Process struct{ resident, heap, goroutines, openFiles, series Quantity }

// NewProcess returns quantities without curves.
func NewProcess() *Process {
	return &Process{
		resident:   Quantity{Name: "resident memory, MiB", Noise: 8},
		heap:       Quantity{Name: "live heap without caches, MiB", Noise: 1},
		goroutines: Quantity{Name: "goroutines", Noise: 3},
		openFiles:  Quantity{Name: "open files and sockets", Noise: 3},
		series:     Quantity{Name: "metric series", Noise: 3},
	}
}

// Quantities returns all quantities, in the order of their charts.
func (p *Process) Quantities() []*Quantity {
	return []*Quantity{&p.resident, &p.heap, &p.goroutines, &p.openFiles, &p.series}
}

// Measure returns the values in a result of Scrape. It fails if a series is missing.
func (p *Process) Measure(metrics map[string]float64) (Sample, error) {
	sample := Sample{&p.series: float64(len(metrics))}
	for q, name := range map[*Quantity]string{
		&p.resident:   "process_resident_memory_bytes",
		&p.heap:       "go_gc_heap_live_bytes",
		&p.goroutines: "go_goroutines",
		&p.openFiles:  "process_open_fds",
	} {
		value, ok := metrics[name]
		if !ok {
			return nil, fmt.Errorf("the metric %s is missing", name)
		}
		sample[q] = value
	}
	sample[&p.resident] /= MiB
	sample[&p.heap] /= MiB
	return sample, nil
}

// Node has the quantities of a Cairn node. Its caches and most kinds of files are bounded, but may take hours to fill,
// so each is only compared with its limit.
type Node struct {
	process                                        *Process
	versions, entries, keptEvents                  Quantity
	files, tables, wal, segments, recorder, events Quantity
}

// NewNode returns quantities without curves.
func NewNode() *Node {
	return &Node{
		process:  NewProcess(),
		versions: Quantity{Name: "version cache, MiB", Limit: 32},
		entries:  Quantity{Name: "entry cache, MiB", Limit: 8},
		// A node keeps three lists of 20,000 events, at about 380 bytes per event.
		keptEvents: Quantity{Name: "events in memory, MiB", Limit: 22},
		files:      Quantity{Name: "files in the store", Noise: 5},
		tables:     Quantity{Name: "Pebble's tables, MiB", Noise: 1},
		wal:        Quantity{Name: "Pebble's WAL, MiB", Limit: 64},
		// The limit allows six full segments, the current segment and a spare, each slightly over 8 MiB.
		segments: Quantity{Name: "log segments, MiB", Limit: 72},
		recorder: Quantity{Name: "flight recorder, MiB", Limit: 80},
		events:   Quantity{Name: "events and audit, MiB", Limit: 32},
	}
}

// Quantities returns all quantities, in the order of their charts.
func (n *Node) Quantities() []*Quantity {
	return append(n.process.Quantities(), &n.versions, &n.entries, &n.keptEvents,
		&n.files, &n.tables, &n.wal, &n.segments, &n.recorder, &n.events)
}

// Measure returns the values of a node, given a result of Scrape and the directory of its store.
func (n *Node) Measure(metrics map[string]float64, store string) (Sample, error) {
	sample, err := n.process.Measure(metrics)
	if err != nil {
		return nil, err
	}
	sample[&n.versions] = metrics["cairn_store_version_cache_bytes"] / MiB
	sample[&n.entries] = metrics["cairn_store_entry_cache_bytes"] / MiB
	sample[&n.keptEvents] = metrics["cairn_events_bytes"] / MiB
	engine := (metrics["cairn_store_memtable_bytes"] + metrics["cairn_store_block_cache_bytes"]) / MiB
	sample[&n.process.heap] -= sample[&n.versions] + sample[&n.entries] + sample[&n.keptEvents] + engine
	return sample, n.measureStore(sample, store)
}

// measureStore measures the files of a store, by kind. Files of an unknown kind count as tables, so that no file can
// grow unnoticed.
func (n *Node) measureStore(sample Sample, store string) error {
	for _, q := range []*Quantity{&n.tables, &n.wal, &n.segments, &n.recorder, &n.events} {
		sample[q] = 0
	}
	return filepath.WalkDir(store, func(_ string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() || d.Name() == reserveFile {
			return err
		}
		info, err := d.Info()
		if err != nil {
			return err
		}
		q := &n.tables
		switch name := d.Name(); {
		case strings.HasSuffix(name, ".log"):
			q = &n.wal
		case strings.HasSuffix(name, ".seg"):
			q = &n.segments
		case strings.HasPrefix(name, "passes"), strings.HasPrefix(name, "console"):
			q = &n.recorder
		case strings.HasPrefix(name, "events"):
			q = &n.events
		}
		sample[q] += float64(info.Size()) / MiB
		sample[&n.files]++
		return nil
	})
}

// Scrape returns the value of each series that a process serves at HOST:PORT/metrics.
func Scrape(ctx context.Context, address string) (map[string]float64, error) {
	text, err := Get(ctx, address+"/metrics")
	if err != nil {
		return nil, err
	}
	values := make(map[string]float64)
	for line := range strings.Lines(string(text)) {
		if i := strings.LastIndexByte(line, ' '); i > 0 && line[0] != '#' {
			values[line[:i]], _ = strconv.ParseFloat(strings.TrimSpace(line[i:]), 64) // Prometheus writes valid numbers
		}
	}
	return values, nil
}

// Get returns the body at a URL, which is given without "http://". It closes the connection, which would otherwise
// count among the open sockets of the process.
func Get(ctx context.Context, url string) ([]byte, error) {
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
