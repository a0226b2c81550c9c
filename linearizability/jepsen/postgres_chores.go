package jepsen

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

// chore is a piece of an administrator's work. do lasts until ctx ends, and then undoes its effect. It returns an error
// if it had none.
type chore struct {
	name string
	do   func(workplace, context.Context) error
}

// workplace is a shard at the start of a chore.
type workplace struct {
	*administrator
	id               shard.ID
	rand             *base.Rand
	primary, standby *Node
}

const (
	// badLine is an error in postgresql.conf, and in pg_hba.conf.
	badLine = "wrok_mem = 8MB\n"
	// endAgentSessions makes the agent log in again. It reads no catalog that a chore locks.
	endAgentSessions = `SELECT pg_terminate_backend(pid) FROM pg_stat_get_activity(NULL)
		WHERE application_name = 'cairn-postgres'`
	tooManyConnections = "53300"
)

func chores() []chore {
	repeat := func(statements ...string) func(workplace, context.Context) error {
		return func(w workplace, ctx context.Context) error { return w.repeat(ctx, statements) }
	}
	lock := func(table string) func(workplace, context.Context) error {
		return func(w workplace, ctx context.Context) error { return w.lock(ctx, table) }
	}
	spoil := func(file string) func(workplace, context.Context) error {
		return func(w workplace, ctx context.Context) error { return w.spoil(ctx, file) }
	}
	return []chore{
		{"lock pg_authid", lock("pg_authid")},
		{"stop the startup process", workplace.stopReplay},
		{"vacuum full", repeat("VACUUM FULL pg_class", "VACUUM FULL pg_authid", "VACUUM FULL pg_database")},
		{"exhaust connections", workplace.exhaustConnections},
		{"reload a bad postgresql.conf", spoil("postgresql.conf")},
		{"lock pg_class", lock("pg_class")},
		{"stop an auxiliary process", workplace.stopAuxiliary},
		{"reindex", repeat("REINDEX TABLE pg_class", "REINDEX TABLE pg_authid", "REINDEX TABLE pg_attribute")},
		{"reload a bad pg_hba.conf", spoil("pg_hba.conf")},
	}
}

func (w workplace) anyCopy() *Node { return pick(w.rand, []*Node{w.primary, w.standby}) }

// connect returns a session that is closed when ctx ends.
func (w workplace) connect(ctx context.Context, n *Node) (*pgx.Conn, error) {
	conn, err := pgx.Connect(ctx, "postgres://postgres@"+serverAddress(n.IP, w.id)+"/postgres?sslmode=disable")
	if err == nil {
		context.AfterFunc(ctx, func() { _ = conn.PgConn().Conn().Close() }) // the server ends the session
	}
	return conn, err
}

// repeat runs statements on the primary in turn. Some may fail, because they deadlock with clients.
func (w workplace) repeat(ctx context.Context, statements []string) error {
	conn, err := w.connect(ctx, w.primary)
	if err != nil {
		return err
	}
	worked := false
	for i := 0; !conn.IsClosed() && pause(ctx, nil, pollInterval); i++ {
		_, err = conn.Exec(ctx, statements[i%len(statements)])
		worked = worked || err == nil
	}
	if worked {
		return nil
	}
	return errors.Join(err, ctx.Err())
}

// lock holds an exclusive lock on the primary, which the standbys replay.
func (w workplace) lock(ctx context.Context, table string) error {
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
func (w workplace) exhaustConnections(ctx context.Context) error {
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

// spoil appends a bad line to a file of a server, and reloads it.
func (w workplace) spoil(ctx context.Context, file string) error {
	n := w.anyCopy()
	f, err := os.OpenFile(filepath.Join(n.machine.dataDir(w.id), file), os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	defer w.repairFiles(w.id)
	_, err = f.WriteString(badLine)
	if err = errors.Join(err, f.Close()); err == nil {
		n.machine.reload(w.id)
		<-ctx.Done()
	}
	return err
}

// repairFiles removes the bad line from the files of all copies of a shard. It truncates, which works on a full disk.
func (a *administrator) repairFiles(id shard.ID) {
	for _, n := range a.c.Nodes {
		for _, file := range []string{"postgresql.conf", "pg_hba.conf"} {
			path := filepath.Join(n.machine.dataDir(id), file)
			text, _ := os.ReadFile(path) // a nemesis may have deleted it
			if !bytes.HasSuffix(text, []byte(badLine)) || os.Truncate(path, int64(len(text)-len(badLine))) != nil {
				continue
			}
			if n.machine.reload(id); file == "postgresql.conf" {
				a.mu.Lock()
				a.repaired[id] = time.Now()
				a.mu.Unlock()
			}
		}
	}
}

// stopReplay stops the startup process of a standby. If a fault occurs, that lasts until the failover is over.
func (w workplace) stopReplay(ctx context.Context) error {
	return w.stop(w.standby, "startup", func() {
		<-ctx.Done()
		for w.failingOver.Load() {
			<-time.After(pollInterval)
		}
	})
}

func (w workplace) stopAuxiliary(ctx context.Context) error {
	n := w.primary
	titles := []string{"checkpointer", "background writer", "walwriter", "autovacuum launcher", "walsender"}
	if w.anyCopy() == w.standby {
		n, titles = w.standby, []string{"checkpointer", "background writer", "walreceiver"}
	}
	return w.stop(n, pick(w.rand, titles), func() { <-ctx.Done() })
}

// stop stops a process of a server until wait returns.
func (w workplace) stop(n *Node, title string, wait func()) error {
	pids := n.machine.serverPIDs(w.id, roleBackend)
	i := slices.IndexFunc(pids, func(pid int) bool {
		line, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)) // empty after the exit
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

func (m *machine) dataDir(id shard.ID) string { return filepath.Join(m.disk, fmt.Sprint(id), "data") }

// serverPIDs returns the processes of one shard's server.
func (m *machine) serverPIDs(id shard.ID, roles role) []int {
	pids, _ := m.pids(roles) // callers handle a server without processes
	return slices.DeleteFunc(pids, func(pid int) bool {
		dir, _ := os.Readlink(fmt.Sprintf("/proc/%d/cwd", pid))
		return dir != m.dataDir(id)
	})
}

func (m *machine) reload(id shard.ID) {
	for _, pid := range m.serverPIDs(id, rolePostmaster) {
		_ = syscall.Kill(pid, syscall.SIGHUP) // it may have exited
	}
}
