package jepsen

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
)

// phases are the measured intervals of a stage, relative to the start of the run.
type phases struct{ quiet, fault []interval }

type interval struct{ from, to time.Duration }

// runStage runs a stage and checks its history. It returns false if the cluster did not recover or ctx has ended.
func (r *run) runStage(ctx context.Context, s stage) bool {
	rep := StageReport{
		Number:  s.Number,
		Name:    s.Name,
		Class:   s.Class,
		From:    r.now(),
		History: fmt.Sprintf("history-%03d", s.Number),
	}
	r.Logger.Info("stage started", "number", s.Number, "name", s.Name, "rounds", len(s.Rounds))
	clock := func() time.Duration { return time.Since(r.start) }
	record, err := newRecorder(filepath.Join(r.Dir, rep.History), clock, r.unknownWrites)
	if err != nil {
		r.report.fail(s.Number, "harness", "%v", err)
		return false
	}
	pool := &clientPool{
		Dialer:    r.Dialer,
		cluster:   r.cluster,
		endpoints: r.endpoints,
		recorder:  record,
		meter:     r.meter,
		calls:     newMeter(time.Now()),
		pause:     r.Pause,
		lastID:    &r.lastClientID,
		workloads: r.workloads(s.Number),
	}
	if r.cluster != nil {
		r.cluster.RangeChanges.Reset(func(rand *base.Rand) []byte { return pool.drawSplitKey(r.manyRanges.ID, rand) })
	}
	err = r.drive(ctx, s, pool, &rep)
	if r.cluster != nil {
		rep.Changes = r.cluster.RangeChanges.Reset(nil)
		r.report.addViolations(s.Number, r.cluster.TakeViolations())
	}
	if err != nil {
		r.report.fail(s.Number, "stage", "%v", err)
		r.saveDiagnostics(ctx, s.Number)
	}
	if e := record.close(); e != nil {
		r.report.fail(s.Number, "harness", "%v", e)
	}
	rep.To, rep.Batched = r.now(), pool.batched.Load()
	carried := len(r.unknownWrites)
	r.unknownWrites = record.carriedOver()
	if r.cluster != nil && r.cluster.Cutter != nil {
		r.cluster.Cutter.ReviewHistory(record.history.Ops)
	}
	r.check(s.Number, pool.workloads, &record.history, carried, &rep)
	r.countSituations(pool.workloads, rep.Changes)
	r.report.Stages = append(r.report.Stages, rep)
	r.Logger.Info("stage ended",
		"number", s.Number, "name", s.Name, "ok", rep.Operations.OK, "failed", rep.Operations.Failed,
		"unknown", rep.Operations.Unknown, "quiet", int(rep.QuietRate), "fault", int(rep.FaultRate),
		"recovery", fmt.Sprintf("%.1fs", rep.Recovery), "checked", rep.Checked, "in", fmt.Sprintf("%.1fs", rep.Check),
		"batched", rep.Batched, "combined", rep.Combined, "failures", len(r.report.Failures))
	return err == nil && ctx.Err() == nil
}

// workloads returns the workloads of a stage. Their prefixes contain the stage and the workload, so that a history file
// can be checked on its own.
func (r *run) workloads(number int) []*stageWorkload {
	var out []*stageWorkload
	for _, k := range r.Workloads {
		prefix := stagePrefix(number) + k.Name + "/"
		spread := r.manyRanges
		if r.onShards(k) {
			spread = r.shards
		}
		out = append(out, newStageWorkload(k, prefix, spread))
	}
	return out
}

// newStageWorkload returns a workload of a stage. If it supports splits, it uses the keyspace with many ranges.
func newStageWorkload(k linearizability.Kind, prefix string, spread cluster.Keyspace) *stageWorkload {
	w := &stageWorkload{
		name:       k.Name,
		prefix:     prefix,
		keyspace:   cluster.DefaultKeyspace(),
		splitKey:   k.SplitKey,
		workload:   k.New(prefix, 0 /* size */),
		observer:   k.ObservesCluster,
		usesLeases: k.UsesLeases,
	}
	switch {
	case k.ObservesCluster: // it reads Cairn's own keyspaces
		w.keyspace = cluster.Keyspace{ID: base.KeyspaceSys}
	case k.SplitKey != nil:
		w.keyspace = spread
	}
	return w
}

// keyspaces returns the keyspaces that workloads write to.
func keyspaces(works []*stageWorkload) (out []cluster.Keyspace) {
	for _, w := range works {
		if !w.observer && !slices.Contains(out, w.keyspace) {
			out = append(out, w.keyspace)
		}
	}
	return out
}

// drawSplitKey returns a split key for the keyspace with many ranges, next to a recently used key; nil if there is
// none.
func (pool *clientPool) drawSplitKey(spread base.KeyspaceID, rand *base.Rand) []byte {
	return pool.splitKey(cluster.FirstKey(pool.recorder.recentRequest(spread, rand)))
}

// SplitKey returns the split key nearest to key that the key's workload allows (see linearizability.Kind.SplitKey). It
// returns nil if the workload does not support splits.
func (pool *clientPool) splitKey(key string) []byte {
	for _, w := range pool.workloads {
		if w.splitKey != nil && len(key) > len(w.prefix) && strings.HasPrefix(key, w.prefix) {
			return w.splitKey([]byte(key))
		}
	}
	return nil
}

func stagePrefix(number int) string { return fmt.Sprintf("s%03d/", number) }

// drive runs the setup, the clients, the faults and the final requests of a stage. An error means that the cluster did
// not recover.
func (r *run) drive(ctx context.Context, s stage, pool *clientPool, rep *StageReport) error {
	defer pool.streams.close()
	if err := r.withinRecoveryLimit(ctx, pool.setup); err != nil {
		return err
	}
	stop, ended := make(chan struct{}), make(chan struct{})
	rand := base.NewRand(r.Seed ^ uint64(s.Number+1)<<32)
	clients := base.NewRand(rand.Uint64())
	go func() {
		pool.run(ctx, stop, r.Clients, clients)
		close(ended)
	}()
	var p phases
	stopChores, stopCuts := r.startChores(ctx, rand), r.cluster.StartCuts(ctx, rand)
	err := r.runRounds(ctx, s, pool, rand, rep, &p)
	stopCuts()
	stopChores()
	close(stop)
	<-ended
	r.checkRates(s, rep, p)
	if r.gauges != nil {
		r.gauges.recordLatency(r.now(), pool.calls.during(r.start, p.quiet))
	}
	if err != nil {
		return err
	}
	if err := r.withinRecoveryLimit(ctx, pool.runFinalReads); err != nil {
		return err
	}
	for _, ks := range keyspaces(pool.workloads) {
		k, err := r.saveData(ctx, s.Number, pool, ks)
		if err != nil {
			return err
		}
		r.savedData = append(r.savedData, k)
	}
	return nil
}

// withinRecoveryLimit runs a phase without faults, with the recovery limit as its timeout.
func (r *run) withinRecoveryLimit(ctx context.Context, phase func(context.Context) error) error {
	limit, cancel := context.WithTimeout(ctx, r.Limits.Recovery)
	defer cancel()
	return phase(limit)
}

// runRounds runs the rounds of a stage.
func (r *run) runRounds(
	ctx context.Context, s stage, pool *clientPool, rand *base.Rand, rep *StageReport, p *phases,
) error {
	start := time.Now()
	for _, rd := range s.Rounds {
		if err := r.runWithoutFaults(ctx, rd.Quiet, p); err != nil {
			return err
		}
		if err := r.runRound(ctx, rd, pool, rand, rep, p); err != nil {
			return err
		}
	}
	return r.runWithoutFaults(ctx, max(s.Rest, s.Length-time.Since(start)), p)
}

// runWithoutFaults lets the clients run without faults for d, and records that interval in p.
func (r *run) runWithoutFaults(ctx context.Context, d time.Duration, p *phases) error {
	from := time.Since(r.start)
	if !cluster.Sleep(ctx, d) {
		return errInterrupted
	}
	p.quiet = append(p.quiet, interval{from, time.Since(r.start)})
	return nil
}

// runRound injects faults, waits, heals them, and waits for the recovery.
func (r *run) runRound(
	ctx context.Context, rd round, pool *clientPool, rand *base.Rand, rep *StageReport, p *phases,
) error {
	out := RoundReport{Begin: r.now()}
	from, combinedBefore := time.Since(r.start), pool.combined.Load()
	var what []string
	var heals []func(context.Context) error
	var active []Band
	var failed error
	if r.cluster != nil {
		r.cluster.FaultFreeSince.Store(0)
		r.cluster.RecordFault()
		r.cluster.FaultsOverlap.Store(len(rd.Nemeses) > 1 || r.unrecovered)
		if r.cluster.Machines != nil && r.cluster.Group != nil &&
			!slices.ContainsFunc(rd.Nemeses, nemesis.NeedsHealth) {
			defer nemesis.CheckFencing(ctx, r.cluster, rand)()
		}
	}
	for _, n := range rd.Nemeses {
		at := r.now()
		description, heal, err := r.begin(ctx, n, rand)
		if heal != nil {
			heals = append(heals, heal)
			active = append(active, Band{From: at, Name: n.Name, What: description})
		}
		what = append(what, description)
		r.Logger.Info("fault injected", "nemesis", n.Name, "what", description)
		if err != nil {
			failed = errors.Join(failed, fmt.Errorf("cannot inject %s: %w", n.Name, err))
		}
	}
	out.What = strings.Join(what, "; and ")
	if failed == nil && !cluster.Sleep(ctx, rd.Hold) {
		failed = errInterrupted
	}
	if failed == nil && r.cluster != nil {
		rd.checkProblemReported(ctx, r.cluster, out.What)
		if r.cluster.IsOnlyNemesis() {
			r.cluster.FaultFreeSince.Store(time.Now().UnixNano())
		}
	}
	out.Heal = r.now()
	rep.Combined += pool.combined.Load() - combinedBefore
	for i, heal := range slices.Backward(heals) {
		if err := r.runHeal(ctx, heal); err != nil {
			failed = errors.Join(failed, fmt.Errorf("cannot heal %s: %w", active[i].Name, err))
		}
		active[i].To = r.now()
	}
	r.report.Bands = append(r.report.Bands, active...)
	out.Healed = r.now()
	p.fault = append(p.fault, interval{from, time.Since(r.start)})
	r.Logger.Info("fault healed", "nemesis", names(rd.Nemeses))
	r.unrecovered = rd.SkipRecovery
	if failed == nil && !rd.SkipRecovery {
		failed = r.awaitRecovery(ctx, pool)
		if failed == nil && r.cluster != nil {
			r.cluster.RecordRecovery()
		}
	}
	out.Recovered = r.now()
	out.Rate = r.meter.rateBetween(from, seconds(out.Healed))
	rep.Recovery = max(rep.Recovery, out.Recovery())
	rep.Rounds = append(rep.Rounds, out)
	return failed
}

// begin injects the fault of a nemesis, with a timeout.
func (r *run) begin(ctx context.Context, n nemesis.Nemesis, rand *base.Rand) (string, nemesis.HealFunc, error) {
	ctx, cancel := r.WithTimeout(ctx, nemesisTimeout)
	defer cancel()
	return n.Begin(ctx, r.cluster, rand)
}

// runHeal heals a fault, with a timeout. It runs even after an interruption, so that no fault remains on this machine.
func (r *run) runHeal(ctx context.Context, heal func(context.Context) error) error {
	ctx, cancel := r.WithTimeout(context.WithoutCancel(ctx), nemesisTimeout)
	defer cancel()
	return heal(ctx)
}

// awaitRecovery waits until each client has succeeded in an operation that started after the heal, each node serves,
// and each range has its replicas.
func (r *run) awaitRecovery(ctx context.Context, pool *clientPool) error {
	limit, cancel := context.WithTimeout(ctx, r.Limits.Recovery)
	defer cancel()
	select {
	case <-pool.recovered(r.Clients):
	case <-limit.Done():
		if ctx.Err() != nil {
			return errInterrupted
		}
		return fmt.Errorf("%s after the heal, %d of %d clients have not succeeded; the last error: %s",
			r.Limits.Recovery, pool.notRecovered(), r.Clients, pool.recorder.lastFailure())
	}
	for i := range pool.endpoints() {
		if err := pool.waitServes(limit, i, cluster.DefaultKeyspace(), []byte(cluster.ProbeKey)); err != nil {
			return fmt.Errorf("%s after the heal, node %d does not serve linearizable reads: %w",
				r.Limits.Recovery, i+1, err)
		}
	}
	if err := r.waitRangesServe(limit, pool); err != nil {
		return fmt.Errorf("%s after the heal, %w", r.Limits.Recovery, err)
	}
	if c := r.cluster; c != nil && c.Cutter != nil {
		defer c.Cutter.PauseOperators()()
		if err := cluster.Eventually(limit, c.Cutter.CheckSettled); err != nil {
			return fmt.Errorf("%s after the heal, %w", r.Limits.Recovery, err)
		}
	}
	if err := r.waitReplicated(limit); err != nil {
		return fmt.Errorf("%s after the heal, replicas are missing: %w", r.Limits.Recovery, err)
	}
	return nil
}

// waitRangesServe waits until ranges cover each keyspace once, and each range of the keyspace with many ranges serves a
// linearizable read.
func (r *run) waitRangesServe(limit context.Context, pool *clientPool) error {
	all, err := r.waitIndexComplete(limit)
	if err != nil {
		return fmt.Errorf("ranges do not cover their keyspaces: %w", err)
	}
	if g := r.shards.Group; g != nil {
		if err := g.WaitServing(limit, g.Shards); err != nil {
			return err
		}
		if a := r.cluster.Audit; a != nil {
			if err := cluster.Eventually(limit, a.CheckLedger); err != nil {
				return err
			}
		}
	}
	for i, rg := range all {
		d := rg.Descriptor_
		if rg.Keyspace != r.manyRanges.Name || r.manyRanges.Name == "" {
			continue
		}
		key := d.GetStart()
		if len(key) == 0 {
			key = []byte(cluster.ProbeKey)
		}
		// A start key that ends with a zero byte comes from a split within a workload's group of keys. Read a key
		// outside the group: the checkers compare the revisions within a group, but revisions of two ranges are not
		// ordered.
		if key[len(key)-1] == 0 {
			key = fmt.Appendf(nil, "%s/", key)
		}
		if err := pool.waitServes(limit, i, r.manyRanges, key); err != nil {
			return fmt.Errorf("range %d does not serve linearizable reads of %q: %w", d.GetRangeId(), key, err)
		}
	}
	return nil
}

// checkRates computes the operation rates of a stage, and compares them with the limits.
func (r *run) checkRates(s stage, rep *StageReport, p phases) {
	rep.QuietRate, rep.FaultRate = r.rate(p.quiet), r.rate(p.fault)
	least := r.Limits.QuietRate
	if len(s.Rounds) == 0 {
		least = r.Limits.Rate
	}
	if len(p.quiet) > 0 && rep.QuietRate < least {
		r.report.fail(s.Number, "throughput", "%.0f operations per second without faults, want at least %.0f",
			rep.QuietRate, least)
	}
}

func (r *run) rate(intervals []interval) float64 {
	var ok, length float64
	for _, s := range intervals {
		d := (s.to - s.from).Seconds()
		ok += r.meter.rateBetween(s.from, s.to) * d
		length += d
	}
	if length == 0 {
		return 0
	}
	return ok / length
}

func seconds(v float64) time.Duration { return time.Duration(v * float64(time.Second)) }

// countOutcomes counts operations by outcome.
func countOutcomes(ops []*linearizability.Op) (c Counts) {
	for _, op := range ops {
		c.count(op.Outcome)
	}
	return c
}
