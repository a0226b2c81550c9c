package jepsen

import (
	"context"
	"errors"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
	"github.com/cairndb/cairn/linearizability/workloads"
)

// newFakeRun returns a run with fake nodes.
func newFakeRun(t *testing.T, fakes []*fakeNode) (*run, *counting) {
	t.Helper()
	w := &counting{clients: make(map[int]int)}
	kind := linearizability.Kind{Name: "counting", New: func(string, int) linearizability.Workload { return w }}
	r := &run{
		Options: Options{
			Dir:       t.TempDir(),
			Workloads: []linearizability.Kind{kind},
			Clients:   4,
			Seed:      3,
			Logger:    slog.New(slog.DiscardHandler),
			Limits:    Limits{Rate: 50, QuietRate: 20, Recovery: 10 * time.Second},
		},
		endpoints:         endpointsOf(fakes),
		waitReplicated:    func(context.Context) error { return nil },
		waitIndexComplete: func(context.Context) ([]*clusterpb.IndexedRange, error) { return nil, nil },
		start:             time.Now(),
		report:            &Report{Situations: linearizability.Reach{}},
	}
	r.meter, r.leaders = newMeter(r.start), newLeaderLog(r.start)
	return r, w
}

// silence returns a nemesis that stops the responses of nodes.
func silence(fakes []*fakeNode, healError error, heals bool) nemesis.Nemesis {
	set := func(mood int32) {
		for _, f := range fakes {
			f.behavior.Store(mood)
		}
	}
	return nemesis.Nemesis{
		Name:  "mute",
		Class: "F06",
		Begin: func(context.Context, *cluster.Cluster, *base.Rand) (string, nemesis.HealFunc, error) {
			set(behaveSilent)
			return "silenced some", func(context.Context) error {
				if heals {
					set(behaveNormally)
				}
				return healError
			}, nil
		},
	}
}

// While one of three nodes does not respond, clients continue at the others, and the stage passes.
func TestStagePassesIfOneNodeIsSilent(t *testing.T) {
	fakes := newFakes(t, 3)
	r, w := newFakeRun(t, fakes)
	s := stage{Number: 0, Name: "mute", Class: "F06", Rest: 300 * time.Millisecond, Rounds: []round{{
		Quiet: 300 * time.Millisecond, Nemeses: []nemesis.Nemesis{silence(fakes[:1], nil, true)},
		Hold: 300 * time.Millisecond,
	}}}
	if !r.runStage(t.Context(), s) {
		t.Fatalf("stage failed: %v", r.report.Failures)
	}
	rep := r.report.Stages[0]
	if len(r.report.Failures) != 0 || rep.QuietRate < 20 || rep.FaultRate <= 0 || len(rep.Rounds) != 1 {
		t.Errorf("got failures %v, report %+v", r.report.Failures, rep)
	}
	rd := rep.Rounds[0]
	if rd.What != "silenced some" || rd.Lasted() < 0.3 || rd.Recovered < rd.Healed || rd.Healed < rd.Heal {
		t.Errorf("got round %+v", rd)
	}
	if b := r.report.Bands; len(b) != 1 || b[0].Name != "mute" || b[0].To < b[0].From+0.3 {
		t.Errorf("got bands %+v, want one", b)
	}
	if rep.Checked < w.ended || rep.Operations.Unknown != w.outcomes.Unknown {
		t.Errorf("got counts %+v, want those of the workload, %+v", rep.Operations, w.outcomes)
	}
	if len(r.savedData) != 1 || len(r.savedData[0].content.Keys) != 7 {
		t.Fatalf("got saved data %+v, want 7 keys of one stage", r.savedData)
	}
	if err := r.savedData[0].checkUnchanged(t.Context(), r); err != nil {
		t.Errorf("data of the stage: %v", err)
	}
	// A missing key is a failure, unless a write with an unknown outcome may have deleted it.
	r.savedData[0].mayChange = keySet{}
	delete(fakes[0].data.keys, "s000/counting/3")
	if err := r.savedData[0].checkUnchanged(t.Context(), r); err == nil ||
		!strings.Contains(err.Error(), "s000/counting/3 is missing") {
		t.Errorf("missing key: got %v, want an error with its name", err)
	}
}

// Each kind of failure is reported.
func TestStageReportsFailures(t *testing.T) {
	for _, c := range []struct {
		name string
		mend func(*run, []*fakeNode) nemesis.Nemesis
		want string
	}{
		{"no recovery of the cluster", func(r *run, f []*fakeNode) nemesis.Nemesis {
			r.Limits.Recovery = time.Second
			return silence(f, nil, false)
		}, "of 4 clients have not succeeded"},
		{"no recovery of one node", func(r *run, f []*fakeNode) nemesis.Nemesis {
			r.Limits.Recovery = 3 * time.Second
			return nemesis.Nemesis{
				Name: "stop",
				Begin: func(context.Context, *cluster.Cluster, *base.Rand) (string, nemesis.HealFunc, error) {
					f[1].server.Stop()
					return "stopped one", func(context.Context) error { return nil }, nil
				},
			}
		}, "node 2 does not serve linearizable reads"},
		{"missing replicas", func(r *run, f []*fakeNode) nemesis.Nemesis {
			r.waitReplicated = func(context.Context) error { return errors.New("range 4: 2 replicas") }
			return silence(f[:1], nil, true)
		}, "replicas are missing: range 4: 2 replicas"},
		{"injection fails", func(*run, []*fakeNode) nemesis.Nemesis {
			return nemesis.Nemesis{
				Name: "broken",
				Begin: func(context.Context, *cluster.Cluster, *base.Rand) (string, nemesis.HealFunc, error) {
					return "", nil, errors.New("no such link")
				},
			}
		}, "cannot inject broken: no such link"},
		{"heal fails", func(_ *run, f []*fakeNode) nemesis.Nemesis {
			return silence(f[:1], errors.New("still there"), true)
		}, "cannot heal mute: still there"},
		{"low throughput", func(r *run, f []*fakeNode) nemesis.Nemesis {
			r.Limits.QuietRate = 1e9
			return silence(f[:1], nil, true)
		}, "want at least 1000000000"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			fakes := newFakes(t, 3)
			r, _ := newFakeRun(t, fakes)
			n := c.mend(r, fakes)
			r.runStage(t.Context(), stage{Name: n.Name, Rest: 50 * time.Millisecond, Rounds: []round{{
				Quiet: 50 * time.Millisecond, Nemeses: []nemesis.Nemesis{n}, Hold: 50 * time.Millisecond,
			}}})
			for _, f := range r.report.Failures {
				if strings.Contains(f.What, c.want) {
					return
				}
			}
			t.Errorf("got failures %+v, want one with %q", r.report.Failures, c.want)
		})
	}
}

// An interrupted stage heals its faults.
func TestInterruptedStageHealsFaults(t *testing.T) {
	fakes := newFakes(t, 3)
	r, _ := newFakeRun(t, fakes)
	ctx, cancel := context.WithCancel(t.Context())
	n := silence(fakes, nil, true)
	begin := n.Begin
	n.Begin = func(ctx context.Context, c *cluster.Cluster, rand *base.Rand) (string, nemesis.HealFunc, error) {
		cancel()
		return begin(ctx, c, rand)
	}
	if r.runStage(ctx, stage{Name: "mute", Rounds: []round{{Nemeses: []nemesis.Nemesis{n}, Hold: time.Hour}}}) {
		t.Error("stage returned true after an interruption")
	}
	if fakes[0].behavior.Load() != behaveNormally || len(r.report.Failures) == 0 {
		t.Errorf("got behavior %d, failures %v, want a healed fault and a failure",
			fakes[0].behavior.Load(), r.report.Failures)
	}
}

// drawSplitKey returns keys next to recently used ones in the keyspace with many ranges. A split there does not
// separate the keys of a request.
func TestDrawSplitKey(t *testing.T) {
	rec, err := newRecorder(filepath.Join(t.TempDir(), "history"), noClock, nil)
	if err != nil {
		t.Fatal(err)
	}
	spread := cluster.Keyspace{ID: 9, Name: cluster.ManyRangesKeyspace}
	l := &clientPool{recorder: rec}
	for _, name := range []string{"register", "spread", "spread-append"} {
		k, _ := workloads.Named(name)
		l.workloads = append(l.workloads, newStageWorkload(k, stagePrefix(0)+name+"/", spread))
	}
	rand := base.NewRand(1)
	if key := l.drawSplitKey(spread.ID, rand); key != nil {
		t.Errorf("got split key %q before any request, want none", key)
	}
	rec.invoke(1, base.KeyspaceDefault, &etcdserverpb.RangeRequest{Key: []byte("s000/register/r/0.1")}, false)
	rec.invoke(1, spread.ID, &etcdserverpb.RangeRequest{Key: []byte("s000/spread/r/0.1")}, false)
	rec.invoke(1, spread.ID, &etcdserverpb.PutRequest{Key: []byte("s000/spread-append/a/0.1/2")}, false)
	drawn := map[string]bool{}
	for range 100 {
		drawn[string(l.drawSplitKey(spread.ID, rand))] = true
	}
	delete(drawn, "") // recent requests may all be for the other keyspace
	if len(drawn) != 2 || !drawn["s000/spread/r/0.1"] || !drawn["s000/spread-append/a/0.1/"] {
		t.Errorf("got split keys %v, want one of each workload that supports splits", drawn)
	}
	if err := rec.close(); err != nil {
		t.Fatal(err)
	}
}
