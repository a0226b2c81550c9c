package rebuild

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strconv"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

const sqlDatabaseBytes = "select sum(pg_database_size(oid))::int8 from pg_database"

// Clone copies the leader's data from a backup, from another standby, or else from the leader itself. The copy's
// present data stays in use until that has succeeded, and the new pages are verified.
func (r *Rebuilder) Clone(ctx context.Context, reason string) error {
	at, err := r.Freeze(ctx)
	if err != nil {
		return err
	}
	rate, err := r.awaitCopyRate(ctx)
	switch {
	case err != nil:
		return err
	case r.local.State().Paused:
		return local.ErrPaused
	case !r.local.Server().Running():
		if err := r.local.CheckPort(); err != nil {
			return err
		}
	}
	version, err := r.local.Machine().Installed.Matching(ctx, r.leader.Session.Conn)
	if err != nil {
		return err
	}
	tablespaces, err := r.prepareClone(ctx)
	if err != nil {
		return err
	}
	r.local.Log().Info("cloning the leader",
		"reason", reason, "leader", r.copy.Leader.Endpoint, "max_bytes_per_second", rate)
	r.local.SetActivity("cloning")
	next := r.local.Dirs().NewData()
	next.Bin = version.Bin
	r.FollowArchive(ctx)
	origin := durable.FromLeader
	err = r.guardDisks(ctx, tablespaces, func(ctx context.Context) error {
		switch {
		case r.cloneBackup(ctx, next, tablespaces):
			origin = durable.FromBackup
		case r.cloneStandby(ctx, next, tablespaces):
			origin = durable.FromStandby
		default:
			return r.clonePrimary(ctx, next, tablespaces)
		}
		return nil
	})
	if err := r.onCloneEnded(ctx, err); err != nil {
		return errors.Join(err, r.local.Dirs().RemoveNewData())
	}
	r.reportDiscardedSlots(ctx)
	if err := r.local.Stop(ctx, "replace its data"); err != nil {
		return err
	}
	if err := r.local.Record(durable.CloneWritten{At: at, Origin: origin}); err != nil {
		return tasks.AsRefusal(err)
	}
	if err := r.local.Install(next, durable.CloneInstalled{SystemID: next.SystemID()}); err != nil {
		return tasks.AsRefusal(err)
	}
	r.rebuiltAt = time.Now()
	r.fetched = fetchProgress{}
	return InProgress("starting the clone")
}

// checkSpace refuses a clone that would fail only after it has copied everything, or would fill the disk of other
// shards.
func (r *Rebuilder) checkSpace(ctx context.Context, tablespaces []local.Tablespace) error {
	dir := r.local.Server().RealPath()
	var inside, outside syscall.Stat_t
	if err := syscall.Stat(filepath.Dir(dir), &outside); err != nil {
		return tasks.Refuse("cannot clone into %s: %w", dir, err)
	}
	if syscall.Stat(dir, &inside) == nil && inside.Dev != outside.Dev {
		return tasks.Refuse("cannot clone into %s, which is a mount point: use a directory below it", dir)
	}
	var total int64
	err := r.leader.Session.Conn.QueryRow(ctx, sqlDatabaseBytes).Scan(&total)
	if err != nil {
		return err
	}
	r.local.Observe(func(o *local.Observation) { o.Outage.CloneBytes = total })
	// Add up the needed bytes by device. The total is first charged to the device of the data directory, and the size
	// of each tablespace is then moved to the device of its location.
	needed, places := map[uint64]int64{uint64(outside.Dev): total}, map[uint64]string{}
	for _, t := range tablespaces {
		var bytes int64
		var location syscall.Stat_t
		err := r.leader.Session.Conn.QueryRow(ctx, "select coalesce(pg_tablespace_size($1::oid), 0)",
			t.OID).Scan(&bytes)
		if err := errors.Join(err, syscall.Stat(t.Local, &location)); err != nil {
			return err
		}
		needed[uint64(outside.Dev)] -= bytes
		needed[uint64(location.Dev)] += bytes
		places[uint64(location.Dev)] = filepath.Join(t.Local, t.VersionDir)
	}
	places[uint64(outside.Dev)] = dir
	for device, place := range places {
		var volume syscall.Statfs_t
		if err := syscall.Statfs(filepath.Dir(place), &volume); err != nil {
			return tasks.Refuse("cannot clone into %s: %w", place, err)
		}
		need := needed[device] + int64(disk.CloneReserve(volume.Blocks*uint64(volume.Bsize)))
		if free := int64(volume.Bavail) * int64(volume.Bsize); free < need {
			return tasks.Refuse(
				"a clone needs %d MiB beside %s, and %d MiB are free: make room, or move that directory to another disk",
				need>>20, place, free>>20)
		} else if place == dir {
			r.spareBytes = free - need
		}
	}
	return nil
}

func (r *Rebuilder) clonePrimary(ctx context.Context, to server.Server, all []local.Tablespace) error {
	r.leader.advanceOwnSlot(ctx)
	if err := r.baseBackup(ctx, r.copy.Leader.Endpoint, to, all, "--slot", r.leader.Slot()); err != nil {
		return err
	}
	if err := r.verifyClone(ctx, to); err != nil {
		return err
	}
	return r.leader.fetchConfig(ctx, to)
}

// baseBackup copies the server at an endpoint with pg_basebackup.
func (r *Rebuilder) baseBackup(
	ctx context.Context, from string, to server.Server, all []local.Tablespace, options ...string,
) error {
	args, err := r.local.Dirs().StageTablespaces(all)
	if err != nil {
		return err
	}
	r.local.Observe(func(o *local.Observation) { o.Outage.Source = from })
	defer r.local.Observe(func(o *local.Observation) { o.Outage.Source = "" })
	// The tool cannot answer its WAL sender while it syncs a segment, and the clone keeps the disk busy.
	patience := fmt.Sprintf(" options='-c wal_sender_timeout=%d'", cloneStallTimeout.Milliseconds())
	args = append(args, "--pgdata", to.Data, "--dbname", r.leader.toolConninfo(from)+patience,
		"--no-password", "--checkpoint=fast", "--no-manifest", "--wal-method=stream")
	return r.paceBaseBackup(ctx, to, func(paced server.Server) error {
		return r.leader.RunTool(ctx, paced, "pg_basebackup", append(args, options...)...)
	})
}

// placeTablespaces returns the leader's tablespaces, or refuses if this machine has no place for one of them.
func (r *Rebuilder) placeTablespaces(ctx context.Context) ([]local.Tablespace, error) {
	all, err := queryTablespaces(ctx, r.leader.Session.Conn)
	for i := range all {
		t := &all[i]
		t.Local = t.Location
		for _, l := range r.local.Server().TablespaceLinks() {
			if filepath.Base(l.Path) == strconv.Itoa(int(t.OID)) && !r.local.Dirs().IsSiblingDir(l.Location) {
				t.Local = l.Location
			}
		}
		r.local.Machine().WantTablespace(*t)
		if err := r.local.Dirs().CheckPlace("tablespace "+t.Name, t.Local, t.VersionDir); err != nil {
			return nil, err
		}
	}
	return all, err
}

func queryTablespaces(ctx context.Context, conn *pgx.Conn) ([]local.Tablespace, error) {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	return session.QueryAll[local.Tablespace](ctx, conn, `
		select oid, spcname, pg_tablespace_location(oid), `+server.SQLVersionDir+` from pg_tablespace
		where pg_tablespace_location(oid) like '/%' order by oid`)
}
