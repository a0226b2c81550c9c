package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/shard"
)

// adminChore is a task of the busy administrator. do disturbs a shard until ctx ends, and then undoes the disturbance.
// It returns an error if it could not disturb the shard.
type adminChore struct {
	name string
	do   func(choreTarget, context.Context) error
}

// choreTarget is the shard on which a chore works, with its primary and a standby as of the start of the chore.
type choreTarget struct {
	*Administrator
	id               shard.ID
	rand             *base.Rand
	primary, standby *Node
}

const (
	// badLine is misspelled on purpose. It is invalid both in postgresql.conf and in pg_hba.conf.
	badLine = "wrok_mem = 8MB\n"
	// endAgentSessions terminates the agent's sessions, so that the agent must log in again. It reads no catalog that a
	// chore locks.
	endAgentSessions = `SELECT pg_terminate_backend(pid) FROM pg_stat_get_activity(NULL)
		WHERE application_name = 'cairn-postgres'`
	tooManyConnections = "53300"
)

func adminChores() []adminChore {
	repeat := func(statements ...string) func(choreTarget, context.Context) error {
		return func(w choreTarget, ctx context.Context) error { return w.repeat(ctx, statements) }
	}
	lock := func(table string) func(choreTarget, context.Context) error {
		return func(w choreTarget, ctx context.Context) error { return w.lock(ctx, table) }
	}
	breakConfig := func(file string) func(choreTarget, context.Context) error {
		return func(w choreTarget, ctx context.Context) error { return w.breakConfig(ctx, file) }
	}
	return []adminChore{
		{"lock pg_authid", lock("pg_authid")},
		{"stop the startup process", choreTarget.stopReplay},
		{"vacuum full", repeat("VACUUM FULL pg_class", "VACUUM FULL pg_authid", "VACUUM FULL pg_database")},
		{"exhaust connections", choreTarget.exhaustConnections},
		{"reload a bad postgresql.conf", breakConfig("postgresql.conf")},
		{"lock pg_class", lock("pg_class")},
		{"stop an auxiliary process", choreTarget.stopAuxiliary},
		{"reindex", repeat("REINDEX TABLE pg_class", "REINDEX TABLE pg_authid", "REINDEX TABLE pg_attribute")},
		{"reload a bad pg_hba.conf", breakConfig("pg_hba.conf")},
	}
}

func (w choreTarget) anyCopy() *Node { return pick(w.rand, []*Node{w.primary, w.standby}) }

// connect returns a session that is closed when ctx ends.
func (w choreTarget) connect(ctx context.Context, n *Node) (*pgx.Conn, error) {
	conn, err := pgx.Connect(ctx, "postgres://postgres@"+serverAddress(n.IP, w.id)+"/postgres?sslmode=disable")
	if err == nil {
		context.AfterFunc(ctx, func() { _ = conn.PgConn().Conn().Close() }) // the server ends the session
	}
	return conn, err
}

// repeat runs statements on the primary in turn. Some may fail, because they deadlock with clients.
func (w choreTarget) repeat(ctx context.Context, statements []string) error {
	conn, err := w.connect(ctx, w.primary)
	if err != nil {
		return err
	}
	worked := false
	for i := 0; !conn.IsClosed() && Sleep(ctx, PollInterval); i++ {
		_, err = conn.Exec(ctx, statements[i%len(statements)])
		worked = worked || err == nil
	}
	if worked {
		return nil
	}
	return errors.Join(err, ctx.Err())
}

// lock holds an exclusive lock on the primary, which the standbys replay.
func (w choreTarget) lock(ctx context.Context, table string) error {
	conn, err := w.connect(ctx, w.primary)
	if err == nil {
		_, err = conn.Exec(ctx, "BEGIN; LOCK "+table+"; "+endAgentSessions)
	}
	if err == nil {
		<-ctx.Done()
	}
	return err
}

// exhaustConnections takes all connection slots of a server, including those of its agent and of superusers.
func (w choreTarget) exhaustConnections(ctx context.Context) error {
	n := w.anyCopy()
	first, err := w.connect(ctx, n)
	for full := false; err == nil; {
		if _, err = w.connect(ctx, n); serverError(err).Code != tooManyConnections {
			continue
		}
		if full {
			<-ctx.Done()
			return nil
		}
		full = true
		_, err = first.Exec(ctx, endAgentSessions)
	}
	return err
}

// breakConfig appends badLine to a configuration file of a server, and makes the server reload the file.
func (w choreTarget) breakConfig(ctx context.Context, file string) error {
	n := w.anyCopy()
	f, err := os.OpenFile(filepath.Join(n.Postgres.dataDir(w.id), file), os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	defer w.repairFiles(w.id)
	_, err = f.WriteString(badLine)
	if err = errors.Join(err, f.Close()); err == nil {
		n.Postgres.reload(w.id)
		<-ctx.Done()
	}
	return err
}

// repairFiles removes the bad line from the files of all copies of a shard. It truncates, which works on a full disk.
func (a *Administrator) repairFiles(id shard.ID) {
	for _, n := range a.cluster.DatabaseNodes() {
		for _, file := range []string{"postgresql.conf", "pg_hba.conf"} {
			path := filepath.Join(n.Postgres.dataDir(id), file)
			text, _ := os.ReadFile(path) // a nemesis may have deleted the file
			if !bytes.HasSuffix(text, []byte(badLine)) || os.Truncate(path, int64(len(text)-len(badLine))) != nil {
				continue
			}
			n.Postgres.reload(id)
			if file == "postgresql.conf" {
				a.mu.Lock()
				a.repaired[id] = time.Now()
				a.mu.Unlock()
			}
		}
	}
}

// stopReplay pauses the startup process of a standby, which replays the WAL. If a fault occurs meanwhile, the process
// stays paused until the failover is over.
func (w choreTarget) stopReplay(ctx context.Context) error {
	return w.suspend(w.standby, "startup", func() {
		<-ctx.Done()
		for w.failingOver.Load() {
			<-time.After(PollInterval)
		}
	})
}

func (w choreTarget) stopAuxiliary(ctx context.Context) error {
	n := w.primary
	titles := []string{"checkpointer", "background writer", "walwriter", "autovacuum launcher", "walsender"}
	if w.anyCopy() == w.standby {
		n, titles = w.standby, []string{"checkpointer", "background writer", "walreceiver"}
	}
	return w.suspend(n, pick(w.rand, titles), func() { <-ctx.Done() })
}

// suspend pauses the server process with the given title until wait returns.
func (w choreTarget) suspend(n *Node, title string, wait func()) error {
	pids := n.Postgres.serverPIDs(w.id, roleBackend)
	i := slices.IndexFunc(pids, func(pid int) bool {
		line, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)) // empty if the process has exited
		return strings.HasPrefix(string(line), "postgres: "+title)
	})
	if i < 0 {
		return fmt.Errorf("%s has no %s", n.Name, title)
	}
	if err := syscall.Kill(pids[i], syscall.SIGSTOP); err != nil {
		return err
	}
	wait()
	_ = syscall.Kill(pids[i], syscall.SIGCONT) // a nemesis may have killed it
	return nil
}

func (m *PostgresMachine) dataDir(id shard.ID) string {
	return filepath.Join(m.disk, fmt.Sprint(id), "data")
}

// serverPIDs returns the processes of one shard's server.
func (m *PostgresMachine) serverPIDs(id shard.ID, roles ProcessRole) []int {
	pids, _ := m.PIDs(roles) // callers handle a server without processes
	return slices.DeleteFunc(pids, func(pid int) bool {
		dir, _ := os.Readlink(fmt.Sprintf("/proc/%d/cwd", pid))
		return dir != m.dataDir(id)
	})
}

func (m *PostgresMachine) reload(id shard.ID) {
	for _, pid := range m.serverPIDs(id, RolePostmaster) {
		_ = syscall.Kill(pid, syscall.SIGHUP) // it may have exited
	}
}
