package primary

import (
	"context"
	"os"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// baseFacts returns the facts that all watchers need. It reads only memory.
func (p *Task) baseFacts() facts {
	return facts{
		paused:            p.local.State().Paused,
		async:             p.term.Members.Load().Mode.Async,
		awaitsDisk:        p.awaitsDisk.Load(),
		failoverAfter:     p.term.FailoverAfter(),
		unresponsiveAfter: p.local.UnresponsiveAfter(),
		spacePatience:     p.local.Config().UnresponsiveAfter,
		diskPatience:      local.DiskPatience(p.local.Config(), p.term),
	}
}

// watchConnections fails when the primary's postmaster hangs.
func (p *Task) watchConnections(ctx context.Context) error {
	for tasks.Wait(ctx, tasks.Aligned(tasks.Tick)) == nil {
		hung := p.local.IsHung()
		f := p.baseFacts()
		f.postmasterHung = hung
		if v := judge(f); v.action == resign {
			return v.reason
		}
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
	if !waits || p.baseFacts().mayHang() {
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

// watchDisk fails when an essential disk hangs, and the primary has flushed no WAL meanwhile. The second condition
// protects a primary whose disk is so busy that only the test write starves. A primary without other voters waits for
// its disk instead, because no copy could take over.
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
		p.awaitsDisk.Store(grace > 0 && len(conf.OtherVoters(*p.term.Members.Load())) == 0)
		f := p.baseFacts()
		f.disk = diskFacts{dir: stall.Dir, waited: stall.Waited, excused: excused}
		p.term.DiskHung.Store(f.isDiskHung())
		if v := judge(f); v.action == resign {
			return v.reason
		}
	}
	return ctx.Err()
}

// watchLogins fails when the primary has refused every login for a long time, and its standbys would do better.
func (p *Task) watchLogins(ctx context.Context) error {
	refused, logged := time.Duration(0), false
	for tasks.Wait(ctx, tasks.Aligned(local.ProbeInterval)) == nil {
		logins, f := p.local.Observed().Logins, p.baseFacts()
		if !logins.RefusesAll || !f.mayResignForLogins() {
			refused, logged = 0, false
			continue
		}
		refused += local.ProbeInterval
		f.logins = loginFacts{warning: logins.Warning, refusedFor: refused}
		if judge(f).action == testStandbys {
			f.logins.standbysErr = p.watcher.TestStandbys(ctx, *p.term.Members.Load())
			f.logins.standbysTested = true
		}
		if v := judge(f); v.action == resign {
			return v.reason
		} else if v.action == warn && !logged {
			logged = true
			p.local.Log().Warn("keeping a primary that refuses logins, because a failover may not help", "reason",
				v.reason)
		}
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
