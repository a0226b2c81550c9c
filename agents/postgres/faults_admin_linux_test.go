//go:build servers

package postgres_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard/faulttest"
)

// This file imitates a database administrator who works on the shard while the clients run.

const (
	// badLine is misspelled on purpose. It is invalid both in postgresql.conf and in pg_hba.conf.
	badLine = "wrok_mem = 8MB\n"
	// endAgentSessions terminates the agent's sessions, so that the agent must log in again. It reads no catalog that a
	// chore locks.
	endAgentSessions = `SELECT pg_terminate_backend(pid) FROM pg_stat_get_activity(NULL)
		WHERE application_name = 'cairn-postgres'`
)

// serverChore disturbs one server until ctx ends. It calls started once the disturbance is in effect.
type serverChore func(ctx context.Context, m faulttest.Machine, started func()) error

func adminChores() []faulttest.Chore {
	// Most chores keep clients out, so they end after a time even if a fault lasts longer.
	on := func(index int, name string, do serverChore) faulttest.Chore {
		disturb := func(ctx context.Context, copies []faulttest.Machine, started func()) error {
			ctx, cancel := context.WithTimeout(ctx, faulttest.ChoreTime)
			defer cancel()
			defer repairFiles(copies)
			return do(ctx, copies[index], started)
		}
		return faulttest.Chore{Name: name, Do: disturb}
	}
	const primary, standby = 0, 1
	// With one copy gone, the shard needs both others, and a server with a bad postgresql.conf can neither lead nor
	// follow a new leader.
	delaying := func(c faulttest.Chore) faulttest.Chore {
		c.Delay = faulttest.ChoreTime
		return c
	}
	return []faulttest.Chore{
		on(primary, "lock-pg_authid", lockTable("pg_authid")),
		on(primary, "lock-pg_class", lockTable("pg_class")),
		on(primary, "vacuum-full", repeatOnTables("VACUUM FULL", "pg_class", "pg_authid", "pg_database")),
		on(primary, "reindex", repeatOnTables("REINDEX TABLE", "pg_class", "pg_authid", "pg_attribute")),
		on(primary, "exhaust-primary", exhaustConnections),
		on(standby, "exhaust-standby", exhaustConnections),
		delaying(on(primary, "bad-conf-on-primary", breakFile("postgresql.conf"))),
		delaying(on(standby, "bad-conf-on-standby", breakFile("postgresql.conf"))),
		on(primary, "bad-hba-on-primary", breakFile("pg_hba.conf")),
		on(standby, "bad-hba-on-standby", breakFile("pg_hba.conf")),
		on(primary, "stop-helper-of-primary",
			stopProcess("checkpointer", "background writer", "walwriter", "autovacuum launcher", "walsender")),
		on(standby, "stop-helper-of-standby", stopProcess("checkpointer", "background writer", "walreceiver")),
		{Name: "stop-replay", Do: func(ctx context.Context, copies []faulttest.Machine, started func()) error {
			return stopProcess("startup")(ctx, copies[standby], started) // until the failover is over
		}},
	}
}

// adminSession returns a session that is closed when ctx ends.
func adminSession(ctx context.Context, m faulttest.Machine) (*pgx.Conn, error) {
	conn, err := pgx.Connect(ctx, faultURL(m, 0))
	if err == nil {
		context.AfterFunc(ctx, func() { _ = conn.PgConn().Conn().Close() }) // the server ends the session
	}
	return conn, err
}

// lockTable holds an exclusive lock, which the standbys replay.
func lockTable(table string) serverChore {
	return func(ctx context.Context, m faulttest.Machine, started func()) error {
		conn, err := adminSession(ctx, m)
		if err == nil {
			_, err = conn.Exec(ctx, "BEGIN; LOCK "+table+"; "+endAgentSessions)
		}
		if err == nil {
			started()
			<-ctx.Done()
		}
		return err
	}
}

// repeatOnTables runs a command for some tables in turn. Some runs may fail, because they deadlock with clients.
func repeatOnTables(command string, tables ...string) serverChore {
	return func(ctx context.Context, m faulttest.Machine, started func()) error {
		conn, err := adminSession(ctx, m)
		if err != nil {
			return err
		}
		worked := false
		for i, tick := 0, time.Tick(250*time.Millisecond); !conn.IsClosed() && ctx.Err() == nil; i++ {
			_, err = conn.Exec(ctx, command+" "+tables[i%len(tables)])
			if err == nil {
				worked = true
				started()
			}
			<-tick
		}
		if worked {
			return nil
		}
		return errors.Join(err, ctx.Err())
	}
}

// exhaustConnections takes all connection slots of a server, including those of its agent and of superusers.
func exhaustConnections(ctx context.Context, m faulttest.Machine, started func()) error {
	first, err := adminSession(ctx, m)
	for full := false; err == nil; {
		if _, err = adminSession(ctx, m); sqlState(err) != tooManyConnections {
			continue
		}
		if full {
			started()
			<-ctx.Done()
			return nil
		}
		full = true
		_, err = first.Exec(ctx, endAgentSessions)
	}
	return err
}

// breakFile appends badLine to a configuration file, and makes the server reload the file.
func breakFile(name string) serverChore {
	return func(ctx context.Context, m faulttest.Machine, started func()) error {
		path := filepath.Join(m.Dir, "0/data", name)
		f, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND, 0)
		if err != nil {
			return err
		}
		_, err = f.WriteString(badLine)
		if err = errors.Join(err, f.Close()); err != nil {
			return err
		}
		reloadServer(m)
		started()
		<-ctx.Done()
		return nil
	}
}

// repairFiles removes badLine from the files of all copies, because a clone or a rewind may have spread it. It
// truncates, which works on a full disk.
func repairFiles(copies []faulttest.Machine) {
	for _, m := range copies {
		for _, name := range []string{"postgresql.conf", "pg_hba.conf"} {
			path := filepath.Join(m.Dir, "0/data", name)
			text, _ := os.ReadFile(path) // a fault may have deleted the file
			if bytes.HasSuffix(text, []byte(badLine)) && os.Truncate(path, int64(len(text)-len(badLine))) == nil {
				reloadServer(m)
			}
		}
	}
}

func reloadServer(m faulttest.Machine) {
	for _, pid := range m.ServerPIDs() {
		if program, _, _ := strings.Cut(processTitle(pid), "\x00"); filepath.Base(program) == "postgres" {
			_ = syscall.Kill(pid, syscall.SIGHUP) // it may have exited
		}
	}
}

func processTitle(pid int) string {
	line, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)) // empty if the process has exited
	return string(line)
}

// stopProcess stops the server process with one of some titles.
func stopProcess(titles ...string) serverChore {
	return func(ctx context.Context, m faulttest.Machine, started func()) error {
		title, pids := "postgres: "+titles[rand.N(len(titles))], m.ServerPIDs()
		i := slices.IndexFunc(pids, func(pid int) bool { return strings.HasPrefix(processTitle(pid), title) })
		if i < 0 {
			return fmt.Errorf("%s has no process %q", m.Name, title)
		}
		if err := syscall.Kill(pids[i], syscall.SIGSTOP); err != nil {
			return err
		}
		started()
		<-ctx.Done()
		_ = syscall.Kill(pids[i], syscall.SIGCONT) // a fault may have killed it
		return nil
	}
}
