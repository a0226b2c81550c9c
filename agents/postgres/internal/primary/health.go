package primary

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/supervisor"
)

// Health
//
// A failover ends all sessions, so a primary is replaced only on evidence that its clients are not served:
//
//   - its postmaster accepts no connections (watchPostmaster), or
//   - the agent's queries time out, no lock explains that, and the server makes no progress (timeoutSnapshot), or
//   - its commits wait for a write of the WAL that does not end (checkWAL), or
//   - its disk hangs (watchDisk), or
//   - it refuses every login, and its standbys do not (watchLogins).
//
// Any other error from the server counts as an answer. It shows that the server is alive, and that the agent merely
// lacks something, such as a connection slot.

// mayHang reports whether the primary keeps its role even if it does not answer.
func (p *Task) mayHang() bool { return p.local.State.Load().Paused || p.awaitsDisk.Load() }

// watchConnections fails when the primary's postmaster hangs.
func (p *Task) watchConnections(ctx context.Context) error {
	for supervisor.Wait(ctx, supervisor.Tick) == nil {
		if p.local.IsHung() && !p.mayHang() {
			return fmt.Errorf("the primary was stopped because it did not answer for %s: it accepts no connections",
				p.local.UnresponsiveAfter())
		}
	}
	return ctx.Err()
}

// timeoutSnapshot is the state of a server at the time when an attempt to query it has timed out.
type timeoutSnapshot struct {
	processes    []server.Process
	walTime      time.Time // of the last write to the WAL
	inconclusive bool      // the timeout proves nothing: the agent waits for a lock, or process titles are off
}

func (p *Task) takeTimeoutSnapshot() *timeoutSnapshot {
	s := &timeoutSnapshot{processes: p.local.Server.ReadProcesses(), inconclusive: p.local.Server.AgentWaitsForLock()}
	if titles, set := p.local.Settings.Load().Parameters["update_process_title"]; set && titles != "on" {
		s.inconclusive = true
	}
	for _, path := range p.local.WAL.Files(strings.Repeat("?", 24)) {
		if info, err := os.Stat(path); err == nil && info.ModTime().After(s.walTime) {
			s.walTime = info.ModTime()
		}
	}
	return s
}

// noProgressSince reports whether the server has made no progress between two attempts in a row. The second attempt
// uses a new session, so a single stuck process does not count.
func (s *timeoutSnapshot) noProgressSince(earlier *timeoutSnapshot) bool {
	if earlier == nil || earlier.inconclusive || s.inconclusive || !s.walTime.Equal(earlier.walTime) {
		return false
	}
	return !slices.ContainsFunc(s.processes, func(p server.Process) bool {
		i := slices.IndexFunc(earlier.processes, func(e server.Process) bool { return e.PID == p.PID })
		return p.State == "R" || i >= 0 && p.IsSession() && p.Work != earlier.processes[i].Work
	})
}

// errWALStalled ends a primary that still answers queries, but cannot commit.
var errWALStalled = errors.New("the primary was stopped because it could not write its WAL")

// checkWAL fails if processes have been blocked on WAL writes for too long. flushed reports whether any WAL was flushed
// since the previous call, which resets the timer. It is called once per tick.
func (p *Task) checkWAL(ctx context.Context, conn *pgx.Conn, flushed bool) error {
	waits := false
	if !flushed {
		if err := conn.QueryRow(ctx, `
			select exists (select from pg_stat_get_activity(null) where lower(wait_event) in ('walwrite', 'walsync'))`,
		).Scan(&waits); err != nil {
			return err
		}
	}
	p.walStall += supervisor.Tick
	if !waits || p.mayHang() {
		p.walStall = 0
	}
	if limit := local.DiskPatience(p.local.Cfg, p.term); p.walStall >= limit {
		return fmt.Errorf("%w for %s: check its disk", errWALStalled, limit)
	}
	return nil
}

// endStoppedSenders terminates the standbys' WAL senders that a signal or a debugger has suspended for too long. Such a
// sender cannot enforce wal_sender_timeout, and keeps its slot, so its standby could never connect again.
func (p *Task) endStoppedSenders(senders []session.Sender) {
	stopped := map[int]time.Duration{}
	for _, s := range senders {
		if process := server.ReadProcess(s.PID); strings.HasPrefix(s.Name, "cairn_") && process.IsSuspended() {
			stopped[s.PID] = p.stoppedSenders[s.PID] + supervisor.Tick
			if stopped[s.PID] > p.local.Cfg.UnresponsiveAfter && !p.local.State.Load().Paused {
				p.local.Log.Warn("ending a WAL sender that is stopped", "pid", s.PID, "standby", s.Name)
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
	for supervisor.Wait(ctx, supervisor.Tick) == nil {
		stall, offset := p.local.Disks.Stall(), p.local.Observed.Load().Held.Position.Offset
		if offset != flushed || stall.Waited < excused {
			flushed, excused = offset, stall.Waited
		}
		grace = max(0, grace-supervisor.Tick)
		if stall.Waited >= supervisor.DiskProbeInterval {
			grace = p.local.Cfg.UnresponsiveAfter
		}
		p.awaitsDisk.Store(grace > 0 && len(conf.OtherVoters(*p.term.Members.Load())) == 0)
		limit := local.DiskPatience(p.local.Cfg, p.term)
		p.term.DiskHung.Store(stall.Waited-excused >= limit)
		if p.term.DiskHung.Load() && !p.mayHang() {
			return fmt.Errorf("the primary was stopped because the disk of %s did not answer for %s", stall.Dir, limit)
		}
	}
	return ctx.Err()
}

// watchLogins fails when the primary has refused every login for a long time, and its standbys would do better. Open
// sessions may still commit, so an asynchronous primary is kept: a failover could lose their commits.
func (p *Task) watchLogins(ctx context.Context) error {
	for refused, logged := time.Duration(0), false; supervisor.Wait(ctx, local.ProbeInterval) == nil; {
		logins, c := p.local.Observed.Load().Logins, p.term.Members.Load()
		if !logins.RefusesAll || c.Async || p.local.State.Load().Paused {
			refused, logged = 0, false
			continue
		}
		refused += local.ProbeInterval
		if refused < local.BusyFactor*p.local.UnresponsiveAfter() {
			continue
		}
		err := p.watcher.TestStandbys(ctx, *c)
		if err == nil {
			return errors.New("the primary was stopped because " + logins.Warning)
		} else if !logged {
			logged = true
			p.local.Log.Warn("keeping a primary that refuses logins, because a failover may not help", "reason", err)
		}
	}
	return ctx.Err()
}
