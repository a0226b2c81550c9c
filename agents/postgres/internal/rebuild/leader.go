package rebuild

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Leader is a standby's view of the server that it follows. Only the standby's task uses it.
type Leader struct {
	Session session.Session
	Source  wal.Source // the leader's server, as of the last step in which the copy did not stream

	local *local.Instance
	copy  shard.Copy
}

// ToolTimeouts are the options of a connection string that make a program notice a dead link.
const ToolTimeouts = " tcp_user_timeout=10000 keepalives_idle=5 keepalives_interval=1"

// SQLDropSlot drops the slot with the name $1, if it exists.
const SQLDropSlot = "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = $1"

// NewLeader returns the leader of c. It does not connect yet.
func NewLeader(in *local.Instance, c shard.Copy) *Leader {
	open := func(ctx context.Context) (*pgx.Conn, error) { return in.Dialer().ConnectPeer(ctx, c.Leader.Endpoint) }
	return &Leader{Session: session.Session{Open: open}, local: in, copy: c}
}

// RefuseOtherCluster returns the refusal for local data whose system identifier is not the leader's.
func (l *Leader) RefuseOtherCluster(id uint64) error {
	return tasks.Refuse("%s belongs to another cluster (system identifier %d, not %d): it was left alone",
		l.local.Server().Data, id, l.Source.SystemID)
}

// cannotRead reports whether the leader's server lacks the permission for a file or directory.
func (l *Leader) cannotRead(ctx context.Context, path string) bool {
	if path == "" {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	_, err := l.Session.Conn.Exec(ctx, "select pg_read_binary_file($1, 0, 0, true)", path)
	return session.HasCode(err, session.NoPermission)
}

// refreshConfig replaces the configuration files of a backup or a donor, which may admit more than the leader.
func (l *Leader) refreshConfig(ctx context.Context, to server.Server) error {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	for _, name := range conf.LocalFiles {
		var content []byte
		err := l.Session.Conn.QueryRow(ctx, "select pg_read_binary_file($1, 0, 1 << 24, true)", name).Scan(&content)
		if err == nil && content == nil {
			err = disk.RemoveFile(to.Path(name))
		} else if err == nil {
			_, err = disk.WriteFile(to.Path(name), string(content))
		}
		if err != nil {
			return err
		}
	}
	return l.fetchConfig(ctx, to)
}

// RunTool runs a program that connects with toolConninfo, and writes to the directory of target.
func (l *Leader) RunTool(ctx context.Context, target server.Server, program string, args ...string) error {
	_, err := disk.WriteFile(l.local.Dialer().ToolPassfile(),
		session.PassfileLine("*", "*", l.local.Dialer().Password()))
	if err == nil {
		_, err = target.Run(ctx, program, args...)
	}
	return err
}

func (l *Leader) toolConninfo(endpoint string) string {
	return l.local.Dialer().ToolConninfo(endpoint, conf.NonVoterName(l.copy.Replica)) +
		" dbname=" + session.QuoteOption(l.Session.Conn.Config().Database) + ToolTimeouts
}

// refuseIfReady turns the error of pg_basebackup into a refusal. If the leader has gone, the failure is not this
// copy's fault, and the error is returned unchanged.
func (l *Leader) refuseIfReady(ctx context.Context, err error) error {
	if l.Inspect(ctx) != nil {
		return err
	}
	return tasks.AsRefusal(err)
}

// fetchConfig fetches the primary's configuration files if the clone lacks them. That happens if they are outside the
// primary's data directory, as on Debian.
func (l *Leader) fetchConfig(ctx context.Context, to server.Server) error {
	if disk.Exists(to.Path("postgresql.conf")) {
		return nil
	}
	conn, err := l.Session.Get(ctx)
	if err != nil {
		return err
	}
	files, err := session.QueryAll[struct{ Name, Content string }](ctx, conn, `
		select 'postgresql.conf', coalesce(string_agg(
		       format(E'%s = ''%s''\n', name, replace(replace(setting, '\', '\\'), '''', '''''')),
		       '' order by seqno), '')
		from pg_file_settings
		where sourcefile not like '%/postgresql.auto.conf'
		      and name not in ('data_directory', 'hba_file', 'ident_file', 'external_pid_file')
		union all select 'pg_hba.conf', pg_read_file(current_setting('hba_file'))
		union all select 'pg_ident.conf', coalesce(pg_read_file(current_setting('ident_file'), 0, 1 << 24, true), '')`)
	for _, f := range files {
		if _, err := disk.WriteFile(to.Path(f.Name), f.Content); err != nil {
			return err
		}
	}
	return err
}

// ForkPoint returns the position up to which a timeline of this copy and that of the leader have the same WAL.
func (l *Leader) ForkPoint(timeline shard.Epoch) shard.Position {
	history, _ := os.ReadFile(l.local.Server().Path("pg_wal", wal.HistoryName(timeline))) // timeline 1 has none
	for t := timeline; t > 0; t-- {
		if lsn := min(wal.ForkLSN(string(history), timeline, t), l.Source.ForkOf(t)); lsn > 0 {
			return shard.Position{Epoch: t, Offset: lsn}
		}
	}
	return shard.Position{}
}

// advanceOwnSlot moves this copy's slot to the end of the leader's WAL, before a clone. A receiver that asks for
// removed WAL moves the slot back to that WAL. The clone's checkpoint would then invalidate the slot, and PostgreSQL 18
// refuses to stream from an invalid slot. If the slot is invalid already, the leader soon replaces it.
func (l *Leader) advanceOwnSlot(ctx context.Context) {
	if !l.Source.Managed {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	_ = tasks.Poll(ctx, func() (bool, error) { // if the slot stays unusable, pg_basebackup reports the reason
		conn := l.Session.Conn
		_, err := conn.Exec(ctx, "select pg_replication_slot_advance($1, pg_current_wal_flush_lsn())", l.Slot())
		return err == nil || conn.IsClosed(), nil
	})
}

// writeRecord makes the leader write and flush some WAL. The commit waits for no standby.
func (l *Leader) writeRecord(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	conn, err := l.Session.Get(ctx)
	if err != nil {
		return err
	}
	_, err = conn.Exec(ctx, "select pg_logical_emit_message(true, 'cairn', 'rewind')")
	return err
}

// queryWAL returns the leader's branch, and the names in its pg_wal.
func (l *Leader) queryWAL(ctx context.Context, leader *pgx.Conn) (b wal.Branch, names []string, err error) {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	b = wal.Branch{Timeline: l.Source.Timeline, History: l.Source.History}
	err = leader.QueryRow(ctx,
		"select bytes_per_wal_segment, array(select name from pg_ls_waldir()) from pg_control_init()").
		Scan(&b.SegmentBytes, &names)
	return b, names, err
}

// Inspect returns an error unless the leader's server is ready for this copy.
func (l *Leader) Inspect(ctx context.Context) error {
	conn, err := l.Session.Get(ctx)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	foreign := l.copy.Mode.Upstream != ""
	if foreign {
		if err := l.prepareUpstream(ctx, conn); err != nil {
			return err
		}
	}
	// "offset 0" keeps the subquery separate, so that its functions, which fail during recovery, run only on a primary.
	l.Source, err = session.QueryOne[wal.Source](ctx, conn, `
		select system_identifier, timeline, flushed,
		       coalesce(pg_read_file('pg_wal/' || upper(lpad(to_hex(timeline), 8, '0')) || '.history',
		                             0, 1 << 24, true), ''),
		       epoch <> '' or $3,
		       coalesce(current_setting('`+conf.GroupParameter+`', true), '')
		from pg_control_system(), coalesce(current_setting('cairn.epoch', true), '') epoch,
		     (select `+session.SQLTimeline+` timeline, `+session.SQLFlushed+` flushed
		      where not pg_is_in_recovery() offset 0) position
		where (epoch in ($1, '') or $3) and exists (select from pg_replication_slots where slot_name = $2)`,
		fmt.Sprint(l.copy.Epoch), l.Slot(), foreign)
	if errors.Is(err, pgx.ErrNoRows) {
		return InProgress("the leader is not ready")
	}
	if !foreign && l.Source.Group != "" && l.Source.Group != fmt.Sprint(l.copy.GroupID) {
		l.Source = wal.Source{}
		return errors.New("the group of this copy was dropped, and that server belongs to a new one: " +
			"start this machine's Cairn node, which deletes the copy")
	}
	// A copy becomes whole only after the adoption of its leader. So a whole copy that finds an adoption in progress
	// may belong to a dropped group, and the server does not show its group yet.
	if err == nil && !l.Source.Managed && l.local.State().Phase == durable.Whole {
		return InProgress("the leader is not ready")
	}
	return err
}

// LacksWAL reports whether the leader lacks the file from which it would send the WAL that follows an LSN. For the last
// segment of a timeline, that is the file of the next timeline. If the next timeline has ended in the same segment, its
// file may be missing although other timelines have one: a promotion renames it to *.partial.
func (l *Leader) LacksWAL(ctx context.Context, lsn uint64) (gone bool) {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	// At the start of a segment, pg_walfile_name names the previous segment before PostgreSQL 17. An odd LSN has the
	// same meaning in all versions.
	timeline, end, next := l.Source.TimelineOf(lsn)
	err := l.Session.Conn.QueryRow(ctx, `
		select $1::pg_lsn < pg_current_wal_flush_lsn() and not exists (
			select from pg_ls_waldir(), substr(pg_walfile_name($2), 9) segment
			where name = case substr(pg_walfile_name($3), 9) when segment then $5::text else $4::text end || segment)`,
		wal.FormatLSN(lsn), wal.FormatLSN(lsn|1), wal.FormatLSN(end|1),
		fmt.Sprintf("%08X", uint64(timeline)), fmt.Sprintf("%08X", uint64(next))).Scan(&gone)
	return err == nil && gone
}

// Slot returns the name of the copy's slot on the server that it streams from.
func (l *Leader) Slot() string {
	if l.copy.Mode.Upstream != "" {
		return l.local.UpstreamSlot()
	}
	return conf.SlotName(l.copy.Replica)
}

// prepareUpstream checks the foreign primary, and creates the copy's slot there.
func (l *Leader) prepareUpstream(ctx context.Context, conn *pgx.Conn) error {
	found, err := session.QueryOne[struct{ Superuser, Standby bool }](ctx, conn,
		"select current_setting('is_superuser')::bool, pg_is_in_recovery()")
	switch {
	case err != nil:
		return err
	case !found.Superuser:
		return errors.New("role cairn lacks an attribute there: ALTER ROLE cairn SUPERUSER")
	case found.Standby:
		return errors.New("it is a standby, and only a primary can be followed")
	}
	if _, err := l.local.Machine().Installed.Matching(ctx, conn); err != nil {
		return err
	}
	if _, err := conn.Exec(ctx, SQLDropSlot+" and wal_status = 'lost'", l.Slot()); err != nil {
		return err
	}
	_, err = conn.Exec(ctx, `
		select pg_create_physical_replication_slot($1, true)
		where not exists (select from pg_replication_slots where slot_name = $1)`, l.Slot())
	return err
}
