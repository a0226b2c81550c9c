package primary

import (
	"context"
	"os"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// baseFacts returns the facts that all watchers need. It reads only memory.
func (p *Task) baseFacts() facts {
	return facts{
		async:             p.term.Members.Load().Mode.Async,
		diskStalls:        p.diskStalls.Load(),
		failoverAfter:     p.term.FailoverAfter(),
		unresponsiveAfter: p.local.Config().UnresponsiveAfter,
	}
}

// watchConnections reports a postmaster that hangs.
func (p *Task) watchConnections(ctx context.Context) error {
	for tasks.Wait(ctx, tasks.Aligned(tasks.Tick)) == nil {
		hang := p.local.Hang()
		f := p.baseFacts()
		f.postmaster = hang
		p.reportBlockage(fromPostmaster, judge(f))
	}
	return ctx.Err()
}

func (p *Task) takeTimeoutSnapshot() *timeoutSnapshot {
	s := &timeoutSnapshot{
		processes:    p.local.Server().ReadProcesses(),
		inconclusive: p.local.Server().AgentWaitsForLock(),
	}
	if titles, set := p.local.Settings().Load().Parameters["update_process_title"]; set && titles != "on" {
		s.inconclusive = true
	}
	for _, path := range p.local.WAL().Files(strings.Repeat("?", 24)) {
		if info, err := os.Stat(path); err == nil && info.ModTime().After(s.walTime) {
			s.walTime = info.ModTime()
		}
	}
	return s
}

// observeWAL measures for how long processes have been blocked on WAL writes. flushed reports whether any WAL was
// flushed since the previous call, which resets the timer. It is called once per tick.
func (p *Task) observeWAL(ctx context.Context, conn *pgx.Conn, flushed bool) error {
	waits := false
	if !flushed {
		if err := conn.QueryRow(ctx, `
			select exists (select from pg_stat_get_activity(null) where lower(wait_event) in ('walwrite', 'walsync'))`,
		).Scan(&waits); err != nil {
			return err
		}
	}
	p.walStall += tasks.Tick
	if !waits {
		p.walStall = 0
	}
	return nil
}

// endStoppedSenders terminates the standbys' WAL senders that a signal or a debugger has suspended for too long. Such a
// sender cannot enforce wal_sender_timeout, and keeps its slot, so its standby could never connect again.
func (p *Task) endStoppedSenders(senders []session.Sender) {
	stopped := map[int]time.Duration{}
	for _, s := range senders {
		if process := server.ReadProcess(s.PID); strings.HasPrefix(s.Name, "cairn_") && process.IsSuspended() {
			stopped[s.PID] = p.stoppedSenders[s.PID] + tasks.Tick
			if stopped[s.PID] > p.local.Config().UnresponsiveAfter && !p.local.State().Paused {
				p.local.Log().Warn("ending a WAL sender that is stopped", "pid", s.PID, "standby", s.Name)
				process.Terminate()
				delete(stopped, s.PID)
			}
		}
	}
	p.stoppedSenders = stopped
}

// watchDisk reports that an essential disk hangs, if the primary has flushed no WAL meanwhile. That protects a primary
// whose disk is so busy that only the test write starves.
func (p *Task) watchDisk(ctx context.Context) error {
	var flushed uint64
	var excused time.Duration // the part of the present stall that precedes the latest flush
	var grace time.Duration   // outlasts the stall, so that the other watchers first see the server answer again
	for tasks.Wait(ctx, tasks.Aligned(tasks.Tick)) == nil {
		stall, offset := p.local.Disks().Stall(), p.local.ObservedPosition().Offset
		if offset != flushed || stall.Waited < excused {
			flushed, excused = offset, stall.Waited
		}
		grace = max(0, grace-tasks.Tick)
		if stall.Waited >= disk.ProbeInterval {
			grace = p.local.Config().UnresponsiveAfter
		}
		p.diskStalls.Store(grace > 0)
		f := p.baseFacts()
		f.disk = diskFacts{dir: stall.Dir, waited: stall.Waited, excused: excused}
		p.term.DiskHung.Store(f.disk.hungFor() >= local.DiskPatience(p.local.Config(), p.term))
		p.reportBlockage(fromDisk, judge(f))
	}
	return ctx.Err()
}

// watchLogins reports a primary that has refused every login for a long time.
func (p *Task) watchLogins(ctx context.Context) error {
	var refused time.Duration
	for tasks.Wait(ctx, tasks.Aligned(local.ProbeInterval)) == nil {
		logins, f := p.local.Observed().Logins, p.baseFacts()
		refused += local.ProbeInterval
		if !logins.RefusesAll {
			refused = 0
		}
		f.logins = loginFacts{warning: logins.Warning, refusedFor: refused}
		p.reportBlockage(fromLogins, judge(f))
	}
	return ctx.Err()
}

func (p *Task) isDiskFull() bool { return server.HasLessSpaceThan(p.local.Server().Data, noSpaceBytes) }

// watchSpace asks for a hand-over while the disk of the data stays full. The server then fails each statement that
// extends a table. It reuses its WAL segments, so it crashes only at its next checkpoint, or never if a block is left
// for that. It still serves all other statements, so it keeps its role unless a standby can take over.
func (p *Task) watchSpace(ctx context.Context) error {
	var fullFor time.Duration
	for tasks.Wait(ctx, tasks.Aligned(local.ProbeInterval)) == nil {
		fullFor += local.ProbeInterval
		if !p.isDiskFull() {
			fullFor = 0
		}
		f := p.baseFacts()
		f.fullFor = fullFor
		impairment := ""
		if f.isImpaired() {
			impairment = "the disk of " + p.local.Server().Data + " is full"
		}
		if impairment == p.local.Observed().Impairment {
			continue
		}
		if impairment != "" {
			p.local.Log().Warn("asking for a hand-over", "reason", impairment)
		}
		p.local.Observe(func(o *local.Observation) { o.Impairment = impairment })
		p.term.Members.Load().Notify()
	}
	return ctx.Err()
}
