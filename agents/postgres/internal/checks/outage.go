package checks

import (
	"context"
	"strconv"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Slow or dead?
//
// Cairn replaces a copy that neither works nor makes progress. So while a standby does not stream, the agent measures
// the work that it waits for. It looks at files and processes, because the server answers no query at such times.

// The kinds of work.
const (
	cloning    = "cloning"
	rewinding  = "rewinding"
	verifying  = "verifying"
	starting   = "starting"
	replaying  = "replaying"
	catchingUp = "catching-up"
	stopping   = "stopping"
)

// outageWatch keeps local.Outage up to date.
type outageWatch struct {
	local   *local.Instance
	watcher *Watcher

	highest  map[string]int64 // by kind: the highest sample since the copy was last healthy
	first    map[string]int64 // by kind: the sample from which Done counts
	work     shard.Condition  // that has last advanced
	idle     time.Duration    // since then, or since the copy was last healthy
	verified int64            // local.Instance.VerifiedBytes at the previous tick
	toolIO   map[int]int64    // server.Server.ToolIO at the previous tick
	rewound  int64            // the sum of its increases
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
	if st.IsPrimary() || w.local.Leadership() != nil || st.Released || st.Phase == durable.Absent && o.Activity == "" {
		*w = outageWatch{local: w.local, watcher: w.watcher, verified: w.local.VerifiedBytes().Load()}
		w.local.Observe(func(o *local.Observation) { o.Outage = local.Outage{} })
		return
	}
	advanced := false
	if o.Streaming {
		*w = outageWatch{local: w.local, watcher: w.watcher, verified: w.local.VerifiedBytes().Load()}
	} else {
		w.idle += elapsed
		advanced = w.record(w.sample(ctx, st, o))
	}
	// A server whose data is being replaced no longer matters.
	isStable := !st.HasData() || advanced && w.work.Kind == cloning ||
		o.Outage.Exits+o.Outage.Relapses > 0 && w.isUp() && time.Since(o.Outage.StartedAt) > local.StableAfter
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

// sample measures the present work of a copy that does not stream. It returns the zero condition if there is none.
func (w *outageWatch) sample(ctx context.Context, st durable.State, o local.Observation) shard.Condition {
	s, before := w.local.Server(), w.verified
	w.verified = w.local.VerifiedBytes().Load()
	if w.verified > before {
		return shard.Condition{Kind: verifying, Text: "the agent verifies the copied pages", Done: w.verified}
	}
	if o.Activity == cloning {
		if done := server.TotalSize(ctx, w.local.Dirs().NewDirs()); done > 0 {
			total := max(o.Outage.CloneBytes, done)
			return shard.Condition{Kind: cloning, Text: "the copy is being cloned", Done: done, Total: total}
		}
	}
	if !s.Running() {
		if o.Activity != rewinding {
			return shard.Condition{}
		}
		previous := w.toolIO
		w.toolIO = s.ToolIO()
		for pid, moved := range w.toolIO {
			w.rewound += max(0, moved-previous[pid])
		}
		return shard.Condition{Kind: rewinding, Text: "the copy is being rewound", Done: w.rewound}
	}
	if p := s.FinalCheckpointer(); p.PID != 0 {
		return shard.Condition{Kind: stopping, Text: "the server writes its last checkpoint", Done: int64(p.Work)}
	}
	if st.Phase == durable.Recovering && time.Since(o.HealthyAt) < local.StuckAfter && o.Held.Position.Offset > 0 {
		done := int64(o.Held.Position.Offset)
		return shard.Condition{Kind: catchingUp, Text: "the new copy catches up with the primary", Done: done}
	}
	startup := s.StartupProcess()
	if segment := local.RecoveringSegment(startup); segment != "" {
		return shard.Condition{Kind: replaying, Text: "the server replays its WAL", Done: segmentOrder(segment)}
	}
	if startup.PID != 0 && !w.isUp() { // after a crash, it first syncs all files
		return shard.Condition{Kind: starting, Text: "the server starts", Done: int64(startup.Work)}
	}
	return shard.Condition{}
}

// isUp reports whether the server runs, and has reached a consistent state.
func (w *outageWatch) isUp() bool {
	status := w.local.Server().ReadPIDFile().Status
	return (status == "ready" || status == "standby") && w.local.Server().Running()
}

// segmentOrder returns a number that grows with the LSN of a WAL segment, whatever the size of the segments.
func segmentOrder(name string) int64 {
	const maxSegmentsPerLog = 1 << 12
	log, _ := strconv.ParseInt(name[8:16], 16, 64) // the name has 24 hexadecimal digits
	segment, _ := strconv.ParseInt(name[16:], 16, 64)
	return log*maxSegmentsPerLog + segment
}
