package postgres

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"syscall"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
)

// Adoption
//
// A running primary becomes the shard's first leader without a restart, and keeps its timeline. No other copy is whole
// yet (see phase), so Cairn cannot choose another leader. The primary keeps its own synchronous_standby_names until a
// majority of the copies streams from it. The standbys become whole only after the agent has replaced that setting with
// Cairn's quorum rule.

var errReleased = errors.New("the server was released: drop its shard group")

// foreignServer is a running server that the agent does not manage yet.
type foreignServer struct {
	Standby                        bool
	SystemID                       uint64
	Port                           int
	ConfigFile, HBAFile, Libraries string
	RecoveryTarget                 string // the name of a recovery_target parameter that is set, if any
	Addresses, Sockets             string // see state.Addresses
	HasPatroni                     bool   // Patroni has a session, which it keeps for as long as it runs
}

// inspectForeign returns a session on the server in the adopted directory, or an error if the agent could not manage
// that server.
func (in *instance) inspectForeign(ctx context.Context) (_ *pgx.Conn, f foreignServer, err error) {
	if err := in.server.checkVersion(); err != nil {
		return nil, f, err
	}
	if !in.server.running() {
		return nil, f, refuse("adopt: no server of user %s runs in %s: start it", in.account.superuser, in.server.data)
	}
	conn, err := in.dialer.connect(ctx)
	if err != nil {
		return nil, f, refuse("adopt: %w: pg_hba.conf needs the rule `local all %s peer`", err, in.account.superuser)
	}
	// The agent must remember the server's addresses if they come from one of two sources that will not last. The
	// command line is lost at the next start. postgresql.auto.conf may have entries of an earlier agent, for example
	// after a backup was restored, and this agent removes those entries.
	f, err = queryOne[foreignServer](ctx, conn, `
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
	_, listed := in.settings.Load().Parameters["shared_preload_libraries"]
	switch {
	case err != nil:
	case f.HasPatroni: // even a paused Patroni rewrites the settings for replication
		err = refuse("adopt: Patroni still manages the server in %s: run patronictl pause --wait, then stop Patroni",
			in.server.data)
	case f.Port != in.port:
		err = refuse("adopt: the server in %s uses port %d, but shard %d needs port %d: change listen",
			in.server.data, f.Port, in.id, in.port)
	case in.checkPort() == nil: // the port is free, so the server is not listening there
		err = refuse("adopt: the server in %s does not listen on %s: change its listen_addresses, and restart it",
			in.server.data, in.host)
	case f.RecoveryTarget != "":
		err = refuse(
			"adopt: the server in %s has a %s, at which a standby would stop: remove it, and restart the server",
			in.server.data, f.RecoveryTarget)
	case f.Libraries != "" && !listed && !strings.Contains(f.Libraries, "cairn"):
		err = refuse("adopt: the server in %s loads libraries: add `shared_preload_libraries: %s` to parameters",
			in.server.data, f.Libraries)
	case !f.Standby && exists(in.server.path("standby.signal")):
		err = refuse(
			"adopt: the primary in %s is managed by another agent, or %s was deleted: stop the server, and start it again",
			in.server.data, in.dir)
	}
	if err != nil {
		return nil, f, errors.Join(err, conn.Close(ctx))
	}
	return conn, f, nil
}

// foreignPrimary returns the position of a running primary that has yet to be adopted. ok is false if there is no such
// primary.
func (in *instance) foreignPrimary(ctx context.Context) (held shard.Held, ok bool, err error) {
	if phase := in.state.Load().Phase; !in.adopts || phase != absent && phase != empty || isEmpty(in.server.data) {
		return held, false, nil
	}
	conn, f, err := in.inspectForeign(ctx)
	if err != nil {
		return held, false, err
	}
	defer conn.Close(ctx)
	if f.Standby {
		return held, false, nil
	} else if in.state.Load().Phase == empty {
		// Cairn has already told this copy to follow another leader. This primary has an unrelated history, so its
		// position must not be compared with the positions of the other copies.
		return held, false, refuse("%s is not a standby of the shard's leader: it was left alone", in.server.data)
	}
	err = conn.QueryRow(ctx, "select "+sqlTimeline+", "+sqlFlushed).Scan(&held.Position.Epoch, &held.Position.Offset)
	held.Whole, held.History = true, uint64(held.Position.Epoch)-1
	return held, err == nil, err
}

// adoptPrimary takes over a running primary.
func (p *promoter) adoptPrimary(ctx context.Context, c shard.Copy) (*pgx.Conn, error) {
	conn, f, err := p.local.inspectForeign(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Close(ctx)
	if f.Standby {
		return nil, fmt.Errorf("adopt: the server in %s is a standby", p.local.server.data)
	}
	p.local.log.Info("adopting the primary; waiting for its standbys", "path", p.local.server.data)
	if err := p.local.admitAgents(f.HBAFile); err != nil {
		return nil, err
	}
	p.local.server.signal(syscall.SIGHUP)
	if err := errors.Join(p.local.dialer.ensureAgentRole(ctx, conn, p.local.state.Load().Restored), ensureSlots(ctx, conn, c)); err != nil {
		return nil, err
	}
	err = poll(ctx, func() (bool, error) {
		senders, err := querySenders(ctx, conn)
		if err == nil {
			err = p.replication.reportFollowers(ctx, conn, c, senders)
		}
		return majorityStreams(c, senders, nonVoterName), err
	})
	if err != nil {
		return nil, fmt.Errorf("adopt: wait for a majority of the standbys: %w", err)
	}
	if err := p.local.state.update(func(s *state) {
		f.record(s, whole, c.Epoch)
		s.Primary = true
	}); err != nil {
		return nil, err
	}
	return p.replication.setRule(ctx, c, false /* commitsWait */)
}

// adoptStandby takes over a running standby. The next call of step points the standby at the leader.
func (r *rebuilder) adoptStandby(ctx context.Context) error {
	conn, f, err := r.local.inspectForeign(ctx)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	if !f.Standby {
		return refuse("%s is not a standby of the leader at %s: it was left alone",
			r.local.server.data, r.copy.Leader.Endpoint)
	} else if f.SystemID != r.leader.source.SystemID {
		return r.leader.refuseOtherCluster(f.SystemID)
	}
	r.local.log.Info("adopting the standby", "path", r.local.server.data)
	err = r.local.state.update(func(st *state) {
		f.record(st, recovering, r.copy.Epoch)
		st.Attached, st.Floor = r.copy.Epoch, shard.Position{Epoch: r.leader.source.Timeline, Offset: r.leader.source.Flushed}
	})
	return errors.Join(inProgress("connecting"), err)
}

// record stores in s what the agent must remember about a server that it adopts at epoch e.
func (f *foreignServer) record(s *state, p phase, e shard.Epoch) {
	s.Phase = p
	s.SystemID = f.SystemID
	s.Adopted = e
	s.ConfigFile = f.ConfigFile
	s.HBAFile = f.HBAFile
	s.Addresses, s.Sockets = f.Addresses, f.Sockets
}

func (l *leaderLink) refuseOtherCluster(id uint64) error {
	return refuse("%s belongs to another cluster (system identifier %d, not %d): it was left alone",
		l.local.server.data, id, l.source.SystemID)
}

// Release hands the servers of this node back to the operator, without a restart. Replication continues as it is, but
// nothing fences or fails over any more, and dropping the group deletes no data. All shards must be paused.
func (a *Agent) Release(ctx context.Context) error {
	pausing, cancel := context.WithTimeout(ctx, pauseArrival)
	defer cancel()
	for _, m := range a.allCopies() {
		mayRelease := func() (bool, error) {
			st := m.local.state.Load()
			return st.Phase == absent || st.Paused, nil
		}
		if poll(pausing, mayRelease) != nil {
			return fmt.Errorf("shard %d is not paused: run cairn shard pause %s/%[1]d", m.local.id, a.cfg.Group)
		}
	}
	for _, m := range a.allCopies() {
		if err := m.local.calls.runExclusive(ctx, func() error { return m.local.release() }); err != nil {
			return fmt.Errorf("shard %d: %w", m.local.id, err)
		}
	}
	return nil
}

func (in *instance) release() error {
	st := in.state.Load()
	if st.Phase == absent {
		return nil
	}
	in.calls.stopTask()
	if err := in.state.update(func(s *state) { s.Released = true }); err != nil || !st.hasData() {
		return err
	}
	defer in.self.stop()
	in.server.signalAll(anyTitle, syscall.SIGCONT)
	in.warnings.setf(topicProblem, "%v", errReleased)
	if st.Primary {
		if err := os.RemoveAll(in.server.path("standby.signal")); err != nil {
			return err
		}
	}
	if c := in.latestCopy.Load(); c != nil && st.Delayed { // the server has to receive its WAL itself from now on
		return in.configure(role{primary: c.Leader.Endpoint, name: nonVoterName(c.Replica), slot: slotName(c.Replica)})
	}
	return in.reconfigure()
}

// releasedParameters reduces the agent's parameters to those that a server needs to continue without the agent.
// cairn.managed still lists them, so that the operator can reset them, and a later adoption replaces them.
func releasedParameters(p map[string]string) map[string]string {
	for _, name := range []string{groupParameter, "cairn.epoch", "restart_after_crash", "restore_command"} {
		delete(p, name)
	}
	// Removing the rule could bring back one from before the adoption, which names standbys that no longer exist.
	if rule := p["synchronous_standby_names"]; rule == noStandby || rule == selfName {
		p["synchronous_standby_names"] = ""
	}
	return withManagedList(p)
}

var authenticationFileLine = regexp.MustCompile(`(?m)^\s*(hba|ident)_file\s*=\s*'.*/pg_(hba|ident)\.conf'.*\n`)

// forgetSourcePaths makes a clone read the pg_hba.conf and pg_ident.conf in its own data directory, if that is where
// the agent writes its rules. Patroni puts their absolute paths into postgresql.conf, and those suit only the source.
func (in *instance) forgetSourcePaths(clone server) error {
	if file := in.state.Load().HBAFile; file != "" && file != in.server.path("pg_hba.conf") {
		return nil
	}
	content, err := os.ReadFile(clone.path("postgresql.conf"))
	if err == nil {
		_, err = writeFile(clone.path("postgresql.conf"), authenticationFileLine.ReplaceAllString(string(content), ""))
	}
	return err
}
