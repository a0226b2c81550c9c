package faulttest

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/linearizability/growth"
)

// Endurance describes a search for leaks.
type Endurance struct {
	// Length is the duration of the run. It must allow for twelve faults, and should be hours.
	Length time.Duration
	// MetricsPort is the port at which the agent serves /metrics, with the series about its process that package
	// supervisor provides.
	MetricsPort int
	// Charts is the path of an SVG file for the curves. It is optional.
	Charts string
}

// Endure injects random faults into one cluster, and fails if the heap, the goroutines, the open files or the disk
// space of a node or an agent keep growing. Each fault is a subtest, and is judged as in Run. Config.Seed chooses the
// faults among those that Config.Select allows.
//
// Endure measures the last machine. Its node and its agent are never restarted, so that leaks accumulate, but they are
// stopped and cut off, and their server is killed. No fault replaces a node, or destroys the data of most machines.
// Cairn never deletes data that it has set aside, so Endure does that after each fault, as an operator would.
//
// A curve keeps growing if its lowest value rises from the second quarter of the run to the third, and again to the
// fourth, each time by more than 3 % and a small allowance for noise. Config.Data holds the clients' numbers, so it
// only has to stay below half of the disk.
func Endure(t *testing.T, cfg Config, e Endurance) {
	t.Helper()
	if cfg.Manager != nil || cfg.Embedded != nil || e.Length <= 0 || e.MetricsPort == 0 {
		t.Fatal("faulttest: Endure needs Length and MetricsPort, and works with neither a Manager nor Embedded")
	}
	r, faults := newRunner(t, cfg)
	defer r.closeCluster()
	if r.noNetwork != nil {
		t.Skip("SKIPPED:", r.noNetwork)
	}
	faults = slices.DeleteFunc(faults, func(f fault) bool { return f.destroys || f.refuses || f.replacesNode })
	if len(faults) == 0 {
		t.Fatalf("faulttest: Config.Select: no fault that matches %q leaves the nodes in place", cfg.Select)
	}
	if err := r.startCluster(); err != nil {
		t.Fatal("start the cluster:", err)
	}
	c, random := r.cluster, rand.New(rand.NewPCG(cfg.Seed, 0))
	watch := newLeakWatch(c, e.MetricsPort)
	for c.now() < e.Length {
		f := faults[random.IntN(len(faults))].sparing(watch.survivor)
		played := len(r.report)
		t.Run(f.name, func(t *testing.T) { r.playAndJudge(t, f) })
		if len(r.report) == played {
			continue
		}
		if down := r.report[played].Down; down != "" {
			t.Error("the run ends early, because the cluster is down:", down)
			break
		}
		if err := await(t.Context(), recoveryTimeout, c.cairn.deleteKept); err != nil {
			t.Error("delete the data that was set aside:", err)
		}
		rig.Sleep(t.Context(), enduranceRest)
		if err := await(t.Context(), recoveryTimeout, watch.measure); err != nil {
			t.Error("the run ends early, because the survivor cannot be measured:", err)
			break
		}
	}
	watch.report(t, fmt.Sprintf("%d faults in %s", len(r.report), c.now().Round(time.Minute)), e.Charts)
	c.keepLogs = t.Failed()
}

// sparing returns a fault that does not apply if it could end the node or the agent of a machine.
func (f fault) sparing(m *machine) fault {
	if f.keepsProcesses {
		return f
	}
	victims, applies := f.victims, f.applies
	f.applies = func(s *scene) error {
		if victims == "" || slices.Contains(s.find(victims), m) {
			return inapplicable("it could restart the processes of " + m.Name)
		}
		return applies(s)
	}
	return f
}

// leakWatch measures the machine whose node and agent are never restarted.
type leakWatch struct {
	cluster      *cluster
	survivor     *machine
	pids         []int // of its services
	agentAddress string

	node                   *growth.Node
	agent                  *growth.Process
	agentFiles, agentBytes growth.Quantity // without Config.Data
	dataBytes              growth.Quantity
}

func newLeakWatch(c *cluster, metricsPort int) *leakWatch {
	machines := c.databaseMachines()
	survivor := machines[len(machines)-1]
	return &leakWatch{
		cluster:      c,
		survivor:     survivor,
		pids:         survivor.servicePIDs(),
		agentAddress: net.JoinHostPort(survivor.IP, strconv.Itoa(metricsPort)),
		node:         growth.NewNode(),
		agent:        growth.NewProcess(),
		agentFiles:   growth.Quantity{Name: "files beside the data", Noise: 3},
		agentBytes:   growth.Quantity{Name: "their size, MiB", Noise: 1},
		dataBytes:    growth.Quantity{Name: "the database, MiB", Limit: diskBytes / 2 / growth.MiB},
	}
}

// measure adds a point to each curve, or adds nothing if it fails.
func (w *leakWatch) measure(ctx context.Context) error {
	if !slices.Equal(w.survivor.servicePIDs(), w.pids) {
		return fmt.Errorf("a process of %s was restarted, which hides its leaks", w.survivor.Name)
	}
	nodeMetrics, nodeErr := growth.Scrape(ctx, nodeAddress(w.survivor.IP))
	agentMetrics, agentErr := growth.Scrape(ctx, w.agentAddress)
	if err := errors.Join(nodeErr, agentErr); err != nil {
		return err
	}
	ofNode, nodeErr := w.node.Measure(nodeMetrics, w.survivor.store())
	ofAgent, agentErr := w.agent.Measure(agentMetrics)
	ofDisk, diskErr := w.measureDisk()
	if err := errors.Join(nodeErr, agentErr, diskErr); err != nil {
		return err
	}
	at := w.cluster.now().Seconds()
	ofNode.AddTo("the node", at, false /* exempt */)
	ofAgent.AddTo("the agent", at, false /* exempt */)
	ofDisk.AddTo("the agent", at, false /* exempt */)
	return nil
}

func (w *leakWatch) measureDisk() (growth.Sample, error) {
	data, err := filepath.Glob(filepath.Join(w.survivor.Dir, w.cluster.cfg.Data))
	if err != nil {
		return nil, err
	}
	sample := growth.Sample{&w.agentFiles: 0, &w.agentBytes: 0, &w.dataBytes: 0}
	return sample, filepath.WalkDir(w.survivor.Dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		info, err := entry.Info()
		if err != nil {
			return err
		}
		size := float64(info.Size()) / growth.MiB
		if slices.ContainsFunc(data, func(dir string) bool { return strings.HasPrefix(path+"/", dir+"/") }) {
			sample[&w.dataBytes] += size
			return nil
		}
		sample[&w.agentFiles]++
		sample[&w.agentBytes] += size
		return nil
	})
}

// report logs and checks the curves, and draws them unless the path charts is empty.
func (w *leakWatch) report(t *testing.T, summary, charts string) {
	all := slices.Concat(w.node.Quantities(), w.agent.Quantities(),
		[]*growth.Quantity{&w.agentFiles, &w.agentBytes, &w.dataBytes})
	t.Log(summary)
	for _, q := range all {
		if len(q.Curves) == 0 {
			t.Fatal("nothing was measured")
		}
		if curve := q.Curves[0]; len(curve.Points) >= growth.MinPoints {
			t.Logf("floors of %s, %s: %.4g", curve.Name, q.Name, curve.Floors())
		}
		if err := q.Check(); err != nil {
			t.Error(err)
		}
	}
	if charts == "" {
		return
	}
	svg := growth.SVG(summary+". The charts show a node, and from the second resident memory on, its agent.", all)
	if err := errors.Join(os.MkdirAll(filepath.Dir(charts), 0o755), os.WriteFile(charts, svg, 0o644)); err != nil {
		t.Error("draw the charts:", err)
	}
}
