package local

import (
	"context"
	"errors"
	"strings"
	"syscall"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Adoption
//
// A running primary becomes the shard's first leader without a restart, and keeps its timeline. No other copy is whole
// yet (see Phase), so Cairn cannot choose another leader. The primary keeps its own synchronous_standby_names until a
// majority of the copies streams from it. The standbys become whole only after the agent has replaced that setting with
// Cairn's quorum rule.

// ErrReleased is the answer of a copy that was handed back to the operator.
var ErrReleased = errors.New("the server was released: release those of all nodes, and then drop the shard group")

// ForeignServer is a running server that the agent does not manage yet.
type ForeignServer struct {
	Standby                        bool
	SystemID                       uint64
	Port                           int
	ConfigFile, HBAFile, Libraries string
	RecoveryTarget                 string // the name of a recovery_target parameter that is set, if any
	Addresses, Sockets             string // see durable.ServerFiles
	HasPatroni                     bool   // Patroni has a session, which it keeps for as long as it runs
}

// InspectForeign returns a session on the server in the adopted directory, or an error if the agent could not manage
// that server.
func (in *Instance) InspectForeign(ctx context.Context) (_ *pgx.Conn, f ForeignServer, err error) {
	if err := in.server.CheckVersion(); err != nil {
		return nil, f, err
	}
	if !in.server.Running() {
		return nil, f, tasks.Refuse("adopt: no server of user %s runs in %s: start it",
			in.machine.Account.Superuser, in.server.Data)
	}
	conn, err := in.dialer.Connect(ctx)
	if err != nil {
		return nil, f, tasks.Refuse("adopt: %w: pg_hba.conf needs the rule `local all %s peer`",
			err, in.machine.Account.Superuser)
	}
	// The agent must remember the server's addresses if they come from one of two sources that will not last. The
	// command line is lost at the next start. postgresql.auto.conf may have entries of an earlier agent, for example
	// after a backup was restored, and this agent removes those entries.
	f, err = session.QueryOne[ForeignServer](ctx, conn, `
		with transient as (select name, setting from pg_settings
		                   where source = 'command line' or sourcefile like '%/postgresql.auto.conf')
		select pg_is_in_recovery(), system_identifier, current_setting('port')::int,
		       current_setting('config_file'), current_setting('hba_file'),
		       current_setting('shared_preload_libraries'),
		       (select coalesce(min(name), '') from pg_settings
		        where name ~ '^recovery_target(_lsn|_name|_time|_xid)?$' and setting <> ''),
		       coalesce((select setting from transient where name = 'listen_addresses'), ''),
		       coalesce((select setting from transient where name = 'unix_socket_directories'), ''),
		       exists (select from pg_stat_activity where application_name ~ '^Patroni( heartbeat| restapi)?$')
		from pg_control_system()`)
	_, listed := in.machine.Settings.Load().Parameters["shared_preload_libraries"]
	switch {
	case err != nil:
	case f.HasPatroni: // even a paused Patroni rewrites the settings for replication
		err = tasks.Refuse(
			"adopt: Patroni still manages the server in %s: run patronictl pause --wait, then stop Patroni",
			in.server.Data)
	case f.Port != in.port:
		err = tasks.Refuse("adopt: the server in %s uses port %d, but shard %d needs port %d: change listen",
			in.server.Data, f.Port, in.id, in.port)
	case in.CheckPort() == nil: // the port is free, so the server is not listening there
		err = tasks.Refuse(
			"adopt: the server in %s does not listen on %s: change its listen_addresses, and restart it",
			in.server.Data, in.host)
	case f.RecoveryTarget != "":
		err = tasks.Refuse(
			"adopt: the server in %s has a %s, at which a standby would stop: remove it, and restart the server",
			in.server.Data, f.RecoveryTarget)
	case f.Libraries != "" && !listed && !strings.Contains(f.Libraries, "cairn"):
		err = tasks.Refuse(
			"adopt: the server in %s loads libraries: add `shared_preload_libraries: %s` to parameters",
			in.server.Data, f.Libraries)
	case !f.Standby && disk.Exists(in.server.Path("standby.signal")):
		err = tasks.Refuse(
			"adopt: the primary in %s is managed by another agent, or %s was deleted: stop the server, and start it again",
			in.server.Data, in.dir)
	}
	if err != nil {
		return nil, f, errors.Join(err, conn.Close(ctx))
	}
	return conn, f, nil
}

// foreignPrimary returns the position of a running primary that has yet to be adopted. ok is false if there is no such
// primary.
func (in *Instance) foreignPrimary(ctx context.Context) (held shard.Held, ok bool, err error) {
	if phase := in.State().Phase; !in.adopts || phase != durable.Absent && phase != durable.Empty ||
		disk.IsEmpty(in.server.Data) {
		return held, false, nil
	}
	conn, f, err := in.InspectForeign(ctx)
	if err != nil {
		return held, false, err
	}
	defer conn.Close(ctx)
	if f.Standby {
		return held, false, nil
	} else if in.State().Phase == durable.Empty {
		// Cairn has already told this copy to follow another leader. This primary has an unrelated history, so its
		// position must not be compared with the positions of the other copies.
		return held, false, tasks.Refuse("%s is not a standby of the shard's leader: it was left alone",
			in.server.Data)
	}
	err = conn.QueryRow(ctx, "select "+session.SQLTimeline+", "+session.SQLFlushed).
		Scan(&held.Position.Epoch, &held.Position.Offset)
	held.Whole = true
	held.Origin.History = uint64(held.Position.Epoch) - 1
	return held, err == nil, err
}

// Adoption returns what the agent must remember about a server that it adopts at epoch e.
func (f *ForeignServer) Adoption(e shard.Epoch) durable.Adoption {
	return durable.Adoption{
		Epoch:    e,
		SystemID: f.SystemID,
		Files: durable.ServerFiles{
			ConfigFile: f.ConfigFile,
			HBAFile:    f.HBAFile,
			Addresses:  f.Addresses,
			Sockets:    f.Sockets,
		},
	}
}

// Release stops the task, and leaves the server with settings that work without the agent.
func (in *Instance) Release() error {
	st := in.State()
	if st.Phase == durable.Absent {
		return nil
	}
	in.calls.StopTask()
	if err := in.Record(durable.Released{}); err != nil || !st.HasData() {
		return err
	}
	defer in.self.Stop()
	in.server.SignalAll(server.AnyTitle, syscall.SIGCONT)
	in.warnings.Setf(TopicProblem, "%v", ErrReleased)
	if st.IsPrimary() {
		if err := disk.RemoveFile(in.server.Path("standby.signal")); err != nil {
			return err
		}
	}
	if c := in.LatestCopy(); c != nil && st.Delayed { // the server has to receive its WAL itself from now on
		return in.Configure(Role{
			Primary: c.Leader.Endpoint,
			Name:    conf.NonVoterName(c.Replica),
			Slot:    conf.SlotName(c.Replica),
		})
	}
	return in.Reconfigure()
}
