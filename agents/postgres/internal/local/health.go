package local

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"regexp"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

var recoveringTitle = regexp.MustCompile(` recovering ([0-9A-F]{24})$`)

// Hang describes a postmaster that has accepted no connection for too long. The zero value means that there is none.
type Hang struct {
	PID  int
	Busy bool // the postmaster has worked meanwhile
}

// SetHang records the result of a test of the postmaster.
func (in *Instance) SetHang(h Hang) { in.hang.Update(func(present *Hang) { *present = h }) }

// Hang returns the result of the latest test, if that concerns the present postmaster.
func (in *Instance) Hang() Hang {
	if h := in.hang.Load(); h.PID != 0 && h.PID == in.server.ReadPIDFile().PID && in.server.Running() {
		return h
	}
	return Hang{}
}

// IsHung reports whether the present postmaster has accepted no connection for too long.
func (in *Instance) IsHung() bool { return in.Hang().PID != 0 }

// AcceptsConnection connects to the clients' port, sends nothing, and waits until the server closes the connection.
// That needs the postmaster and a new process, but no login, which a lock could block. If the port is unreachable from
// this machine, it tries the Unix socket instead. The result is true if the agent cannot tell.
func (in *Instance) AcceptsConnection(ctx context.Context) bool {
	file := in.server.ReadPIDFile()
	switch {
	case !in.server.Running() || file.Status == "" || file.Status == "starting":
		return true
	case file.Status == "stopping": // a smart shutdown refuses logins, and lasts as long as any session
		return false
	}
	dialer := net.Dialer{Timeout: ProbeInterval}
	conn, err := in.DialPort(ctx, in.host, in.port, ProbeInterval)
	if err != nil {
		conn, err = dialer.DialContext(ctx, "unix", filepath.Join(file.SocketDir, fmt.Sprint(".s.PGSQL.", file.Port)))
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

// DialPort opens a TCP connection, also while DNS fails.
func (in *Instance) DialPort(ctx context.Context, host string, port int, timeout time.Duration) (net.Conn, error) {
	if known := in.machine.Account.Hosts.Known(host); len(known) == 1 { // a look-up could use up the time
		host = known[0]
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return in.machine.Account.Hosts.Dial(ctx, net.JoinHostPort(host, fmt.Sprint(port)))
}

// CheckListening returns an error if the server refuses connections at the address of its node. As a primary, it would
// wait for its standbys in vain.
func (in *Instance) CheckListening(ctx context.Context, conn *pgx.Conn) error {
	var addresses string
	if err := conn.QueryRow(ctx, "show listen_addresses").Scan(&addresses); err != nil ||
		addresses == in.host || addresses == "*" {
		return err
	}
	probe, err := in.DialPort(ctx, in.host, in.port, tasks.Tick)
	if errors.Is(err, syscall.ECONNREFUSED) {
		return fmt.Errorf("the server does not listen on %s, but on %q: correct listen_addresses", in.host, addresses)
	} else if err == nil {
		_ = probe.Close()
	}
	return nil // other errors, such as a slow resolver, must not prevent a failover
}

// ObserveLocalReplay counts a standby as healthy whenever its replay reaches a further segment. After a restart, it
// must replay all WAL since its last restartpoint before it streams, and may accept no session until then.
func (in *Instance) ObserveLocalReplay() {
	if time.Since(in.Observed().HealthyAt) < StuckAfter { // listing the processes would slow down a failover
		return
	}
	segment := RecoveringSegment(in.server.StartupProcess())
	in.Observe(func(o *Observation) {
		if segment > o.ReplayedSegment {
			o.HealthyAt = time.Now()
			o.ReplayedSegment = segment
		}
	})
}

// RecoveringSegment returns the name of the WAL segment that a startup process replays, or "".
func RecoveringSegment(startup server.Process) string {
	if m := recoveringTitle.FindStringSubmatch(startup.Title); m != nil {
		return m[1]
	}
	return ""
}

// WatchDisks starts the tests of the copy's disks. Only the first call has an effect.
func (in *Instance) WatchDisks() {
	in.disks.Start(disk.WatchConfig{
		Essential: func() []string { return []string{in.server.Data, in.server.Path("pg_wal"), in.dir} },
		Secondary: func() (dirs []string) {
			for _, l := range in.server.TablespaceLinks() {
				dirs = append(dirs, l.Location)
			}
			return dirs
		},
		HasFiles: func() bool {
			st := in.State()
			return st.Phase != durable.Absent && !st.Released
		},
		OverdueAfter: in.machine.Cfg.UnresponsiveAfter,
		Notify:       in.Notify,
		Log:          in.log,
	})
}

// DiskPatience returns how long a disk may hang before calls fail, and a primary fails its health check.
// term may be nil.
func DiskPatience(cfg *conf.Config, term *Leadership) time.Duration {
	return diskFactor*cfg.UnresponsiveAfter + term.FailoverAfter()
}
