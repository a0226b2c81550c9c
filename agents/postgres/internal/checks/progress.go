package checks

import (
	"context"
	"strconv"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
)

// This file measures the work that a copy waits for. outageWatch decides what counts as progress.

// workMeters has the counters of one outage.
type workMeters struct {
	verified                       int64 // local.Instance.VerifiedBytes at the previous tick
	rewind, sync, source, shutdown effortMeter
	start                          effortMeter // of the present startup process only
	replay                         replayMeter
}

// effortMeter adds up the efforts of some processes.
type effortMeter struct {
	previous map[int]server.Effort // by pid
	total    int64
}

// add takes a sample, and returns the new total. measure is a method of server.Effort.
func (m *effortMeter) add(now map[int]server.Effort, measure func(now, earlier server.Effort) int64) int64 {
	for pid, e := range now {
		m.total += measure(e, m.previous[pid])
	}
	m.previous = now
	return m.total
}

// replayMeter counts the ticks in which a replay has advanced. A slow replay can spend minutes in one segment, so the
// effort of the process counts too. That of a later process does not, because it may crash at the same record.
type replayMeter struct {
	segment int64 // the highest segmentOrder
	pid     int   // of the first process that has reached that segment
	effort  server.Effort
	lsn     uint64
	ticks   int64
}

// add takes a sample, and returns the new count. lsn is 0 if it is unknown.
func (m *replayMeter) add(pid int, segment int64, effort server.Effort, lsn uint64) int64 {
	works := segment == m.segment && pid == m.pid && effort.WaitsSince(m.effort) > 0
	if segment > m.segment || works || m.lsn > 0 && lsn > m.lsn {
		m.ticks++
	}
	if segment > m.segment {
		m.segment, m.pid = segment, pid
	}
	m.effort, m.lsn = effort, max(m.lsn, lsn)
	return m.ticks
}

// measure samples the present work of a copy that does not stream, and reports whether it has advanced.
func (w *outageWatch) measure(ctx context.Context, st durable.State, o local.Observation) bool {
	s, before := w.local.Server(), w.meters.verified
	w.meters.verified = w.local.VerifiedBytes().Load()
	switch {
	case w.meters.verified > before:
		return w.record(work(verifying, "the agent verifies the copied pages", w.meters.verified))
	case o.Activity == cloning && w.measureClone(ctx, o):
		return true
	case o.Activity == rewinding && !s.Running():
		done := w.meters.rewind.add(s.ToolEfforts(), server.Effort.StepsSince)
		return w.record(work(rewinding, "the copy is being rewound", done))
	}
	if s.Running() && w.record(w.sampleServer(st, o)) {
		return true
	}
	return (o.Activity == cloning || o.Activity == rewinding) && w.record(w.sampleSource(ctx, o))
}

func work(kind, text string, done int64) shard.Condition {
	return shard.Condition{Kind: kind, Text: text, Done: done}
}

func (w *outageWatch) measureClone(ctx context.Context, o local.Observation) bool {
	tools := w.local.Dirs().NewData().ToolEfforts()
	parents := map[int]server.Effort{} // the child of pg_basebackup receives new WAL even if the clone is stuck
	for pid, e := range tools {
		if _, isChild := tools[e.Parent]; !isChild {
			parents[pid] = e
		}
	}
	synced := w.meters.sync.add(parents, server.Effort.WaitsSince)
	copied := work(cloning, "the copy is being cloned", server.TotalSize(ctx, w.local.Dirs().NewDirs()))
	copied.Total = max(o.Outage.CloneBytes, copied.Done)
	return copied.Done > 0 && (w.record(copied) || w.record(work(syncing, "the clone is being synced", synced)))
}

// sampleServer returns the work of a server that runs, or the zero condition.
func (w *outageWatch) sampleServer(st durable.State, o local.Observation) shard.Condition {
	s := w.local.Server()
	if p := s.FinalCheckpointer(); p.PID != 0 {
		done := int64(p.Work) + w.meters.shutdown.add(effortOf(p), server.Effort.StepsSince)
		return work(stopping, "the server writes its last checkpoint", done)
	}
	if st.Phase == durable.Recovering && time.Since(o.HealthyAt) < local.StuckAfter && o.Held.Position.Offset > 0 {
		return work(catchingUp, "the new copy catches up with the primary", int64(o.Held.Position.Offset))
	}
	startup := s.StartupProcess()
	if segment := local.RecoveringSegment(startup); segment != "" {
		done := w.meters.replay.add(startup.PID, segmentOrder(segment), server.ReadEffort(startup.PID), o.Promotion.LSN)
		return work(replaying, "the server replays its WAL", done)
	}
	if startup.PID == 0 || isUp(s) {
		return shard.Condition{}
	}
	if _, isSame := w.meters.start.previous[startup.PID]; !isSame {
		w.meters.start = effortMeter{}
	}
	synced := w.meters.start.add(effortOf(startup), server.Effort.WaitsSince) // after a crash, it first syncs all files
	return work(starting, "the server starts", int64(startup.Work)+synced)
}

func effortOf(p server.Process) map[int]server.Effort {
	return map[int]server.Effort{p.PID: server.ReadEffort(p.PID)}
}

// sampleSource returns the progress of the checkpoint with which a clone or a rewind starts, or the zero condition.
// PostgreSQL has no view for that, so the source reads its own /proc.
func (w *outageWatch) sampleSource(ctx context.Context, o local.Observation) shard.Condition {
	source := o.Outage.Source
	if c := w.local.LatestCopy(); source == "" && c != nil {
		source = c.Leader.Endpoint
	}
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	conn, err := w.local.Dialer().ConnectPeer(ctx, source)
	var pid int
	var status, io string
	if err == nil {
		err = conn.QueryRow(ctx, `
			select pid, pg_read_file(format('/proc/%s/status', pid), 0, 1 << 16),
			       coalesce(pg_read_file(format('/proc/%s/io', pid), 0, 1 << 16, true), '')
			from pg_stat_get_activity(null) where backend_type = 'checkpointer' and exists (
				select from pg_stat_get_activity(null) where wait_event in ('CheckpointStart', 'CheckpointDone'))`,
		).Scan(&pid, &status, &io)
	}
	if session.CloseIfOpen(conn, err) != nil {
		return shard.Condition{}
	}
	done := w.meters.source.add(map[int]server.Effort{pid: server.ParseEffort(status, io)}, server.Effort.StepsSince)
	return work(awaitingSource, "the source of the copy writes a checkpoint", done)
}

// segmentOrder returns a number that grows with the LSN of a WAL segment, whatever the size of the segments.
func segmentOrder(name string) int64 {
	const maxSegmentsPerLog = 1 << 12
	log, _ := strconv.ParseInt(name[8:16], 16, 64) // the name has 24 hexadecimal digits
	segment, _ := strconv.ParseInt(name[16:], 16, 64)
	return log*maxSegmentsPerLog + segment
}
