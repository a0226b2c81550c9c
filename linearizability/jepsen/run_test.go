package jepsen

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
	"github.com/cairndb/cairn/linearizability/workloads"
	// The test builds a binary from this package. With the import, go test does not use a cached result after a change.
	_ "github.com/cairndb/cairn/node"
)

// TestRun runs all workloads on three real processes, first without faults, then while the leader is killed and ranges
// are split and merged. It checks the history files again from disk.
func TestRun(t *testing.T) {
	if testing.Short() {
		t.Skip("starts processes")
	}
	dir := t.TempDir()
	c, err := cluster.Start(t.Context(), cluster.Config{
		Nodes:    3,
		Dir:      filepath.Join(dir, "cluster"),
		Loopback: true,
		Logger:   slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	})
	kinds := workloads.Kinds()
	r := newRun(c, Options{
		Name: "test", Dir: filepath.Join(dir, "report"), Workloads: kinds, Clients: 2 * len(kinds), Seed: 1,
		Logger: slog.New(slog.DiscardHandler),
		// The limits are low, since the machine may be busy with other tests.
		Limits:  Limits{Rate: 20, QuietRate: 5, Recovery: time.Minute},
		Skipped: []Skip{{"halves", "namespaces: the nodes are on the loopback interface"}},
	})
	leaderDies, ranges := nemesis.All()[1], nemesis.OfRanges()[1]
	change := ranges.Begin
	ranges.Begin = func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, nemesis.HealFunc, error) {
		what, heal, err := change(ctx, c, r)
		// On a busy machine, none may succeed once the leader is dead.
		for split := false; !split && cluster.Sleep(ctx, cluster.PollInterval); {
			split = c.RangeChanges.Changes().Splits > 0
		}
		return what, heal, err
	}
	rep, err := r.runStages(t.Context(), []stage{
		{Number: 0, Name: "none", Rest: 2 * time.Second},
		{Number: 1, Name: "both", Class: leaderDies.Class + "+" + ranges.Class, Rest: time.Second, Rounds: []round{{
			Quiet: time.Second, Nemeses: []nemesis.Nemesis{ranges, leaderDies}, Hold: 3 * time.Second,
		}}},
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range rep.Failures {
		t.Errorf("stage %d, %s: %s", f.Stage, f.Checker, f.What)
	}
	if !rep.Passed || len(rep.Stages) != 2 || rep.Checked < 100 || len(rep.Bands) != 2 || len(rep.Points) == 0 {
		t.Errorf("got passed %v, %d stages, %d checked operations, bands %v",
			rep.Passed, len(rep.Stages), rep.Checked, rep.Bands)
	}
	minRanges := 4 // one for each keyspace in the index, if merges may have undone all splits
	if rep.Changes.Splits > rep.Changes.Merges+rep.Changes.Unanswered {
		minRanges++
	}
	if !strings.HasPrefix(rep.Bands[1].What, "killed node") || rep.Changes.Splits == 0 || rep.Ranges < minRanges {
		t.Errorf("got bands %+v, changes %+v, %d ranges", rep.Bands, rep.Changes, rep.Ranges)
	}
	led := false
	for _, m := range rep.Leaders {
		led = led || m.Node >= 0
	}
	if !led {
		t.Errorf("got no leader in the timeline: %v", rep.Leaders)
	}
	for _, s := range rep.Stages {
		recheck(t, filepath.Join(r.Dir, s.History), len(kinds))
	}
	for _, name := range []string{pageFile, timelineFile, summaryFile, "node1.log", rep.Stages[0].History} {
		if st, err := os.Stat(filepath.Join(r.Dir, name)); err != nil || st.Size() == 0 {
			t.Errorf("report file %s is missing or empty: %v", name, err)
		}
	}
}

// recheck checks a history file, and a truncated copy of it.
func recheck(t *testing.T, path string, kinds int) {
	t.Helper()
	raw, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	got, err := Check(strings.NewReader(string(raw)))
	if err != nil || len(got.Violations) != 0 || got.Damage != "" ||
		len(got.Workloads) != kinds || got.Operations.OK == 0 {
		t.Errorf("%s: got %+v, error %v", path, got, err)
	}
	got, err = Check(strings.NewReader(string(raw[:len(raw)*2/3])))
	if err != nil || !strings.Contains(got.Damage, "truncated") || got.Operations.OK == 0 {
		t.Errorf("%s, truncated: got %+v, error %v", path, got, err)
	}
	if _, err := Check(strings.NewReader("no history")); err == nil {
		t.Error("Check of another file: got no error")
	}
}
