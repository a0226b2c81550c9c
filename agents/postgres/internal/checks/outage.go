package checks

import (
	"context"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Slow or dead?
//
// Cairn replaces a copy that neither works nor makes progress. So while a standby does not stream, or is being
// promoted, the agent measures the work that it waits for. It looks at files and processes, because the server answers
// no query at such times.

// The kinds of work.
const (
	cloning        = "cloning"
	rewinding      = "rewinding"
	verifying      = "verifying"
	starting       = "starting"
	replaying      = "replaying"
	catchingUp     = "catching-up"
	stopping       = "stopping"
	syncing        = "syncing"
	awaitingSource = "awaiting-source"
)

// outageWatch keeps local.Outage up to date.
type outageWatch struct {
	local   *local.Instance
	watcher *Watcher

	highest map[string]int64 // by kind: the highest sample since the copy was last healthy
	first   map[string]int64 // by kind: the sample from which Done counts
	work    shard.Condition  // that has last advanced
	idle    time.Duration    // since then, or since the copy was last healthy
	meters  workMeters
}

// WatchOutages runs until ctx ends, also between the tasks of the copy. It tells Cairn when the conditions change.
func (w *Watcher) WatchOutages(ctx context.Context) {
	watch := outageWatch{local: w.local, watcher: w}
	var notified shard.Conditions
	for pause := tasks.UpkeepInterval; tasks.Wait(ctx, tasks.Aligned(pause)) == nil; {
		start := time.Now()
		watch.tick(ctx, pause)
		pause = max(tasks.UpkeepInterval, min(measureShare*time.Since(start), stuckAfter/2))
		if present := w.local.Conditions(); !present.SameKinds(notified) {
			notified = present
			w.local.Notify()
		}
	}
}

// tick adds up its intervals instead of reading the clock, so that a pause of the whole machine is ignored.
func (w *outageWatch) tick(ctx context.Context, elapsed time.Duration) {
	st, o := w.local.State(), w.local.Observed()
	leads := st.IsPrimary() && !o.Promotion.IsRunning || w.local.Leadership() != nil
	if leads || st.Released || st.Phase == durable.Absent && o.Activity == "" {
		w.reset()
		w.local.Observe(func(o *local.Observation) { o.Outage = local.Outage{} })
		return
	}
	advanced := false
	if o.Streaming {
		w.reset()
	} else {
		w.idle += elapsed
		advanced = w.measure(ctx, st, o)
	}
	// A server whose data is being replaced no longer matters.
	isStable := !st.HasData() || advanced && w.work.Kind == cloning ||
		o.Outage.Exits+o.Outage.Relapses > 0 && isUp(w.local.Server()) &&
			time.Since(o.Outage.StartedAt) > local.StableAfter
	isHung := w.local.IsHung()
	w.local.Observe(func(o *local.Observation) {
		out := &o.Outage
		out.Work = w.work
		out.IsStuck = w.idle > stuckAfter && w.watcher.follows.Load()
		out.Advanced = out.Advanced || advanced && w.work.Kind == replaying
		out.HungFor += elapsed
		if !isHung || advanced {
			out.HungFor = 0
		}
		if o.Streaming || isStable {
			out.Exits, out.IsLeftStopped = 0, false
		}
		if isStable {
			out.Relapses = 0
		}
	})
}

// record takes a sample, whose Done may start anywhere, and reports whether it is a new high. The first sample of a
// kind only sets the starting point. So a standby that rests at the end of its WAL reports no work, and neither does a
// server that crashes at the same record each time.
func (w *outageWatch) record(sample shard.Condition) (advanced bool) {
	if w.highest == nil {
		w.highest, w.first = map[string]int64{cloning: 0}, map[string]int64{}
	}
	highest, known := w.highest[sample.Kind]
	switch {
	case sample.Kind == "":
	case sample.Kind == cloning && sample.Done < highest: // another attempt has started
		w.highest[cloning], w.work = sample.Done, shard.Condition{}
	case !known:
		w.highest[sample.Kind], w.first[sample.Kind] = sample.Done, sample.Done
	case sample.Done > highest:
		w.highest[sample.Kind] = sample.Done
		sample.Done -= w.first[sample.Kind]
		sample.Effect = shard.Unfit
		w.work, w.idle = sample, 0
		return true
	}
	if w.idle > stuckAfter {
		w.work = shard.Condition{}
	}
	return false
}

func (w *outageWatch) reset() {
	*w = outageWatch{local: w.local, watcher: w.watcher}
	w.meters.verified = w.local.VerifiedBytes().Load()
}

// isUp reports whether a server runs, and has reached a consistent state.
func isUp(s server.Server) bool {
	status := s.ReadPIDFile().Status
	return (status == "ready" || status == "standby") && s.Running()
}
