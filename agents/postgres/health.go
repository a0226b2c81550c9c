package postgres

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
)

// Health
//
// A failover ends all sessions, so a primary is replaced only on evidence that its clients are not served:
//
//   - its postmaster accepts no connections (watchPostmaster), or
//   - the agent's queries time out, no lock explains that, and the server makes no progress (timeoutSnapshot), or
//   - its commits wait for a write of the WAL that does not end (checkWAL), or
//   - its disk hangs (disk.go), or
//   - it refuses every login, and its standbys do not (login_probe.go).
//
// Any other error from the server counts as an answer. It shows that the server is alive, and that the agent merely
// lacks something, such as a connection slot.

// unresponsiveAfter returns how long the server may fail to answer. For a primary, the group's failover_after is added.
func (in *instance) unresponsiveAfter() time.Duration {
	return in.cfg.UnresponsiveAfter + in.leadership.Load().failoverAfter()
}

// watchPostmaster keeps instance.hungPID up to date until ctx ends. The agent's sessions cannot show that the
// postmaster hangs: they are open already.
func (w *watcher) watchPostmaster(ctx context.Context) {
	for wait(ctx, probeInterval) == nil {
		answered := make(chan struct{})
		go func() {
			defer close(answered)
			for !w.local.acceptsConnection(ctx) && wait(ctx, tick) == nil {
			}
		}()
		if pid, hung := w.awaitPostmaster(answered); hung {
			w.local.hungPID.Store(int64(pid))
			<-answered
		}
		w.local.hungPID.Store(0)
	}
}

// awaitPostmaster waits for the answer to a probe, and reports whether the postmaster hangs. It counts ticks instead of
// reading the clock, so that a pause of the whole machine is ignored. A postmaster that is busy, as in a storm of
// connections, gets busyFactor times as long. That does not apply during a shutdown, when its only work is to refuse
// clients.
func (w *watcher) awaitPostmaster(answered <-chan struct{}) (pid int, hung bool) {
	before := readProcess(w.local.server.readPIDFile().pid)
	for waited := time.Duration(0); waited < w.local.unresponsiveAfter(); {
		select {
		case <-answered:
			return 0, false
		case <-time.After(tick):
		}
		now := readProcess(before.pid)
		if (now.state == "R" || now.work != before.work) && !w.local.server.isStopping() {
			waited += tick / busyFactor
		} else {
			waited += tick
		}
	}
	return before.pid, true
}

// isHung reports whether the present postmaster has accepted no connection for too long.
func (in *instance) isHung() bool {
	pid := in.hungPID.Load()
	return pid != 0 && pid == int64(in.server.readPIDFile().pid) && in.server.running()
}

// acceptsConnection connects to the clients' port, sends nothing, and waits until the server closes the connection.
// That needs the postmaster and a new process, but no login, which a lock could block. If the port is unreachable from
// this machine, it tries the Unix socket instead. The result is true if the agent cannot tell.
func (in *instance) acceptsConnection(ctx context.Context) bool {
	file := in.server.readPIDFile()
	switch {
	case !in.server.running() || file.status == "" || file.status == "starting":
		return true
	case file.status == "stopping": // a smart shutdown refuses logins, and lasts as long as any session
		return false
	}
	dialer := net.Dialer{Timeout: probeInterval}
	conn, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(in.host, fmt.Sprint(in.port)))
	if err != nil {
		conn, err = dialer.DialContext(ctx, "unix", filepath.Join(file.socketDir, fmt.Sprint(".s.PGSQL.", file.port)))
	}
	if err != nil {
		return !errors.Is(err, syscall.EAGAIN) // EAGAIN means that the listen backlog is full
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	if half, ok := conn.(interface{ CloseWrite() error }); ok && half.CloseWrite() == nil {
		_, _ = io.Copy(io.Discard, conn) // a reset is an answer too
	}
	return true
}

// mayHang reports whether the primary keeps its role even if it does not answer.
func (p *primary) mayHang() bool { return p.local.state.Load().Paused || p.awaitsDisk.Load() }

// watchConnections fails when the primary's postmaster hangs.
func (p *primary) watchConnections(ctx context.Context) error {
	for wait(ctx, tick) == nil {
		if p.local.isHung() && !p.mayHang() {
			return fmt.Errorf("the primary was stopped because it did not answer for %s: it accepts no connections",
				p.local.unresponsiveAfter())
		}
	}
	return ctx.Err()
}

// timeoutSnapshot is the state of a server at the time when an attempt to query it has timed out.
type timeoutSnapshot struct {
	processes    []process
	walTime      time.Time // of the last write to the WAL
	inconclusive bool      // the timeout proves nothing: the agent waits for a lock, or process titles are off
}

func (p *primary) takeTimeoutSnapshot() *timeoutSnapshot {
	s := &timeoutSnapshot{processes: p.local.server.readProcesses(), inconclusive: p.local.server.agentWaitsForLock()}
	if titles, set := p.local.settings.Load().Parameters["update_process_title"]; set && titles != "on" {
		s.inconclusive = true
	}
	for _, path := range p.local.wal.files(strings.Repeat("?", 24)) {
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
	return !slices.ContainsFunc(s.processes, func(p process) bool {
		i := slices.IndexFunc(earlier.processes, func(e process) bool { return e.pid == p.pid })
		return p.state == "R" || i >= 0 && p.isSession() && p.work != earlier.processes[i].work
	})
}

// errWALStalled ends a primary that still answers queries, but cannot commit.
var errWALStalled = errors.New("the primary was stopped because it could not write its WAL")

// checkWAL fails if processes have been blocked on WAL writes for too long. flushed reports whether any WAL was flushed
// since the previous call, which resets the timer. It is called once per tick.
func (p *primary) checkWAL(ctx context.Context, conn *pgx.Conn, flushed bool) error {
	waits := false
	if !flushed {
		if err := conn.QueryRow(ctx, `
			select exists (select from pg_stat_get_activity(null) where lower(wait_event) in ('walwrite', 'walsync'))`,
		).Scan(&waits); err != nil {
			return err
		}
	}
	p.walStall += tick
	if !waits || p.mayHang() {
		p.walStall = 0
	}
	if limit := diskPatience(p.local.cfg, p.term); p.walStall >= limit {
		return fmt.Errorf("%w for %s: check its disk", errWALStalled, limit)
	}
	return nil
}

// endStoppedSenders terminates the standbys' WAL senders that a signal or a debugger has suspended for too long. Such a
// sender cannot enforce wal_sender_timeout, and keeps its slot, so its standby could never connect again.
func (p *primary) endStoppedSenders(senders []sender) {
	stopped := map[int]time.Duration{}
	for _, s := range senders {
		if process := readProcess(s.PID); strings.HasPrefix(s.Name, "cairn_") && process.isSuspended() {
			stopped[s.PID] = p.stoppedSenders[s.PID] + tick
			if stopped[s.PID] > p.local.cfg.UnresponsiveAfter && !p.local.state.Load().Paused {
				p.local.log.Warn("ending a WAL sender that is stopped", "pid", s.PID, "standby", s.Name)
				process.terminate()
				delete(stopped, s.PID)
			}
		}
	}
	p.stoppedSenders = stopped
}

// replayProgress detects a standby that has stopped replaying although it has unreplayed WAL.
type replayProgress struct {
	lsn   uint64
	since time.Time
}

// isStuck records a sample, and reports whether the replay has stayed at one LSN for stuckAfter.
func (r *replayProgress) isStuck(replayed, flushed uint64) bool {
	if replayed != r.lsn || replayed >= flushed || r.since.IsZero() {
		r.lsn, r.since = replayed, time.Now()
	}
	return time.Since(r.since) > stuckAfter
}
