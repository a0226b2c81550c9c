package jepsen

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/jepsen/chore"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
)

// Options configure a run.
type Options struct {
	Name      string
	Dir       string // report directory, created if necessary
	Workloads []linearizability.Kind
	Nemeses   []nemesis.Nemesis
	Skipped   []Skip // requested nemeses that this machine cannot run
	Mix       bool   // inject pairs of nemeses
	Clients   int
	Pause     time.Duration // how long each client waits after a request
	Length    time.Duration
	Seed      uint64
	Limits    Limits
	Chores    []chore.Chore // run beside the workloads
	Finale    []chore.Chore // run once each, after all other checks
	MinOK     int           // successful operations that the run needs to pass; it repeats stages to reach them
	Logger    *slog.Logger

	stages   []stage // from a scenario; nil: they are drawn from Nemeses
	skipIdle bool    // see Scenario.SkipIdle
}

// DefaultLimits returns thresholds for a small machine that runs all nodes. They are several times below its normal
// rates, so that a busy machine does not cause a failure.
func DefaultLimits() Limits { return Limits{Rate: 300, QuietRate: 100, Recovery: 30 * time.Second} }

// nemesisTimeout limits the injection and the heal of a nemesis, which may start processes or copy data.
const nemesisTimeout = 2 * time.Minute

// maxPasses limits how often a run goes through its stages to reach Options.MinOK.
const maxPasses = 3

// run is the state of a run.
type run struct {
	Options
	cluster.Dialer
	cluster           *cluster.Cluster
	endpoints         func() []string             // addresses of the nodes
	waitReplicated    func(context.Context) error // waits until each range has its replicas
	waitIndexComplete func(context.Context) ([]*clusterpb.IndexedRange, error)
	manyRanges        cluster.Keyspace // keyspace with many ranges, if a workload supports it
	shards            cluster.Keyspace // shard group of the database, if there is one
	gauges            *gauges          // nil except in an endurance run

	report        *Report
	start         time.Time
	meter         *meter
	leaders       *leaderLog
	lastClientID  atomic.Int64
	unknownWrites []*linearizability.Op // writes of previous stages with an unknown outcome
	unrecovered   bool                  // the last round did not wait for the recovery
	savedData     []stageData           // data of previous stages, which must not change
}

// Run runs all stages on a started cluster and writes the report, which contains the result. It returns an error if
// there is no report. If ctx ends, the remaining stages count as a failure.
func Run(ctx context.Context, c *cluster.Cluster, o Options) (*Report, error) {
	if o.Clients < 1 || len(o.Workloads) == 0 || o.Clients < len(o.Workloads) {
		return nil, fmt.Errorf("%d clients for %d workloads: need at least one client per workload",
			o.Clients, len(o.Workloads))
	}
	if o.stages != nil {
		return newRun(c, o).runStages(ctx, o.stages)
	}
	if c.Config.Endurance {
		o.Skipped = slices.DeleteFunc(o.Skipped, func(s Skip) bool {
			return nemesis.ForEndurance([]nemesis.Nemesis{{Name: s.Nemesis}}) == nil
		})
		return newRun(c, o).runStages(ctx, planEndurance(o.Nemeses, o.Length, o.Seed))
	}
	stages, skipped := planStages(o.Nemeses, o.Length, o.Mix, o.Seed)
	o.Skipped = slices.Concat(o.Skipped, skipped)
	return newRun(c, o).runStages(ctx, stages)
}

func newRun(c *cluster.Cluster, o Options) *run {
	r := &run{
		Options:           o,
		Dialer:            c.Dialer,
		cluster:           c,
		endpoints:         c.Endpoints,
		waitReplicated:    c.WaitReplicated,
		waitIndexComplete: c.WaitIndexComplete,
		start:             time.Now(),
	}
	r.meter, r.leaders = newMeter(r.start), newLeaderLog(r.start)
	r.report = &Report{
		Version: ReportVersion, Name: o.Name, Seed: o.Seed, Started: r.start.Round(time.Second), Nodes: c.Len(),
		Clients: o.Clients, Limits: o.Limits, Skipped: o.Skipped, Situations: linearizability.Reach{},
	}
	for _, w := range o.Workloads {
		r.report.Workloads = append(r.report.Workloads, w.Name)
	}
	return r
}

// runStages runs stages until one fails to recover, and writes the report.
func (r *run) runStages(ctx context.Context, stages []stage) (*Report, error) {
	if err := os.MkdirAll(r.Dir, 0o755); err != nil {
		return nil, fmt.Errorf("report: %w", err)
	}
	if g := r.cluster.Group; g != nil {
		r.shards = cluster.Keyspace{ID: g.ID, Name: cluster.GroupName, Group: g}
	}
	needsManyRanges := func(k linearizability.Kind) bool { return k.SplitKey != nil && !r.onShards(k) }
	if slices.ContainsFunc(r.Workloads, needsManyRanges) {
		id, err := r.cluster.CreateKeyspace(ctx, cluster.ManyRangesKeyspace)
		if err != nil {
			return nil, err
		}
		r.manyRanges = cluster.Keyspace{ID: id, Name: cluster.ManyRangesKeyspace}
	}
	watchCtx, stopWatch := context.WithCancel(ctx)
	watched := make(chan struct{})
	go func() {
		defer close(watched)
		if r.cluster.Machines == nil { // in virtual time, polling would cost more than the workloads
			r.leaders.watch(watchCtx, func(ctx context.Context) (int, error) {
				return r.cluster.Leader(ctx, base.KeyspaceDefault)
			})
		}
	}()
	loop := r.repeat
	if r.cluster.Config.Endurance {
		loop = r.endure
	}
	ran, planned := loop(ctx, stages)
	r.finalChecks(ctx, ran, planned)
	stopWatch()
	<-watched
	r.finish()
	return r.report, r.report.write(r.Dir)
}

// onShards reports whether a workload runs on the shards of the database.
func (r *run) onShards(k linearizability.Kind) bool {
	return r.shards.Group != nil && slices.Contains(r.shards.Group.Workloads, k.Name)
}

// repeat runs the stages, and repeats them to reach Options.MinOK. It returns the number of completed stages, and the
// number of stages that should have run.
func (r *run) repeat(ctx context.Context, stages []stage) (ran, due int) {
	planned, ok := len(stages), 0
	for ran < len(stages) && r.runStage(ctx, stages[ran]) {
		ok += int(r.report.Stages[ran].Operations.OK)
		ran++
		if ran == len(stages) && ok < r.MinOK && ran < maxPasses*planned {
			stages = append(stages, stages[ran%planned])
			stages[ran].Number = ran
		}
	}
	return ran, len(stages)
}

// finish adds up the results of the stages.
func (r *run) finish() {
	rep := r.report
	for i := range rep.Stages {
		s := &rep.Stages[i]
		rep.Operations.add(s.Operations)
		rep.Checked += s.Checked
		rep.Events += s.Events
		rep.CheckSeconds += s.Check
		rep.Changes.Add(s.Changes)
		s.Verdict = "pass"
		if rep.failed(s.Number) {
			s.Verdict = "fail"
		}
	}
	if ok := int(rep.Operations.OK); ok < r.MinOK {
		rep.fail(wholeRun, "throughput", "%d successful operations, want at least %d", ok, r.MinOK)
	}
	rep.Passed = len(rep.Failures) == 0
	rep.Seconds = r.now()
	rep.Points = r.meter.points(maxPoints)
	rep.Leaders = r.leaders.all()
}

// maxPoints is the maximum number of points in the timeline.
const maxPoints = 1000

// now returns the time since the start of the run in seconds.
func (r *run) now() float64 { return time.Since(r.start).Seconds() }

// finalChecks checks that the data of each stage is unchanged and the cluster is healthy, and collects findings and
// logs of the processes.
func (r *run) finalChecks(ctx context.Context, ran, stages int) {
	if ran < stages {
		// Skip checks of the cluster: the processes may have been ended to save diagnostics.
		r.report.fail(wholeRun, "run", "only %d of %d stages were completed", ran, stages)
	} else {
		for _, k := range r.savedData {
			if err := k.checkUnchanged(ctx, r); err != nil {
				r.report.fail(k.stage, "data of earlier stages", "%v", err)
			}
		}
	}
	if r.cluster.Cutter != nil {
		r.checkCuts(ctx, ran == stages)
	}
	defer func() { r.report.addViolations(wholeRun, r.cluster.CheckLeaders()) }()
	if ran == stages {
		r.checkRanges(ctx)
		r.checkConditions(ctx, r.cluster.HealthConditions())
		r.checkOperations()
		r.finishChores(ctx)
	}
	if r.cluster.Audit != nil {
		r.report.Roles = r.cluster.Audit.Report()
	}
	for _, err := range slices.Backward(r.cluster.Findings()) {
		r.report.failFirst(wholeRun, "processes", err.Error())
	}
	for _, n := range r.cluster.Processes() {
		name := n.Name + ".log"
		if _, err := os.Stat(n.Log); errors.Is(err, os.ErrNotExist) {
			continue // the process was never started
		}
		if err := copyFile(filepath.Join(r.Dir, name), n.Log); err != nil {
			r.report.fail(wholeRun, "logs", "%v", err)
			continue
		}
		r.report.Logs = append(r.report.Logs, name)
	}
}

// checkRanges checks that ranges cover each keyspace once, and that nemeses have changed ranges if they were active.
func (r *run) checkRanges(ctx context.Context) {
	limit, cancel := context.WithTimeout(ctx, r.Limits.Recovery)
	defer cancel()
	all, err := r.waitIndexComplete(limit)
	if err != nil {
		r.report.fail(wholeRun, "ranges cover each keyspace once", "%v", err)
	}
	r.report.Ranges = len(all)
	var total cluster.Changes
	wantSplits, wantMoves := false, false
	for _, s := range r.report.Stages {
		total.Add(s.Changes)
		wantSplits = wantSplits || strings.Contains(s.Name, "splits")
		wantMoves = wantMoves || strings.Contains(s.Name, "moves")
	}
	if wantSplits && total.Splits == 0 || wantMoves && total.Moves == 0 {
		r.report.fail(wholeRun, "ranges", "nemeses changed no ranges: %+v", total)
	}
}

// checkOperations checks that at least one operation of each nemesis was not refused. Otherwise the nemesis has tested
// nothing.
func (r *run) checkOperations() {
	r.report.NemesisOperations = r.cluster.Outcomes()
	for name, a := range r.report.NemesisOperations {
		// Refusals are tolerated in virtual time, where a random scenario may ask for the impossible, such as
		// decommissioning one of only three nodes.
		if a.Done == 0 && a.Refused > 0 && r.cluster.Machines == nil {
			r.report.fail(wholeRun, "nemeses have an effect", "all %[2]d operations of %[1]s were refused: %[3]s",
				name, a.Refused, a.Last)
		}
	}
}

// errInterrupted is returned by a phase that was interrupted by the end of ctx.
var errInterrupted = errors.New("run interrupted")

// SaveDiagnostics saves diagnostics of a stage after which the cluster did not recover.
func (r *run) saveDiagnostics(ctx context.Context, number int) {
	if r.cluster == nil || ctx.Err() != nil {
		return // the run was interrupted, so this is not a failure of the cluster
	}
	if world := r.cluster.Config.World; world != nil {
		if stacks := world.Deadlocked(); len(stacks) > 0 {
			r.report.failFirst(number, "no goroutine is stuck at a lock", strings.Join(stacks, "\n\n"))
		}
	}
	name := fmt.Sprintf("status-%03d.txt", number)
	if err := r.cluster.SaveDiagnostics(ctx, filepath.Join(r.Dir, name)); err != nil {
		r.report.fail(number, "harness", "saving evidence: %v", err)
		return
	}
	r.report.Logs = append(r.report.Logs, name)
}

// checkConditions waits for each condition, and reports the conditions that are not met within the recovery limit.
func (r *run) checkConditions(ctx context.Context, all []cluster.Condition) {
	for _, p := range all {
		if err := r.withinRecoveryLimit(ctx, func(limit context.Context) error {
			return cluster.Eventually(limit, p.Holds)
		}); err != nil {
			r.report.fail(wholeRun, p.Name, "%v", err)
		}
	}
}

// checkCuts reports the cuts of the stages. If the cluster has recovered, its shards must still split and merge.
func (r *run) checkCuts(ctx context.Context, recovered bool) {
	r.report.Cuts = r.cluster.Cutter.Totals()
	// The faults of one short scenario may prevent all cuts. So a search checks its totals instead.
	if err := r.report.Cuts.Check(false /* drawn */); err != nil && r.cluster.Machines == nil {
		r.report.fail(wholeRun, "shards split and merge", "%v", err)
	}
	if recovered {
		r.checkConditions(ctx, r.cluster.Cutter.FinalConditions(base.NewRand(r.Seed)))
	}
}
