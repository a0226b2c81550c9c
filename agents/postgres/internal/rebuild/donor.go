package rebuild

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Clones of a standby
//
// A donor supplies only files. The copy's floor does not depend on the donor, its WAL receiver gets no credentials for
// the donor, and it becomes whole only by streaming from the leader. See docs/design/postgres-backups.md.

// donation is one clone of a standby. It has its own session on the primary, which carries its notice.
type donation struct {
	copy             shard.Copy
	donor            shard.Member
	primary, standby *pgx.Conn
}

// cloneStandby fills a new data directory from another standby, and reports whether it has done so. It copies only once
// until the copy is whole, so the caller falls back to the leader whatever is wrong with the standby.
func (r *Rebuilder) cloneStandby(ctx context.Context, to server.Server, all []local.Tablespace) bool {
	hasTried := r.clones.usedDonor || r.local.State().Origin == durable.FromStandby
	if r.copy.Mode.Upstream != "" || !r.leader.Source.Managed || hasTried {
		return false
	}
	err := r.copyDonor(ctx, to, all)
	if err != nil {
		r.local.Log().Info("not cloning from a standby", "reason", errors.Join(err, r.local.Dirs().RemoveNewData()))
	}
	return err == nil
}

func (r *Rebuilder) copyDonor(ctx context.Context, to server.Server, all []local.Tablespace) (err error) {
	d := donation{copy: r.copy}
	d.copy.Members = r.local.LatestCopy().Members
	d.primary, err = r.leader.Session.Open(ctx)
	if err != nil {
		return err
	}
	defer d.primary.Close(ctx)
	r.leader.advanceOwnSlot(ctx) // before the checkpoint at which the clone starts
	d.donor, err = session.PrepareDonor(ctx, d.primary, d.copy)
	if err != nil {
		return err
	}
	d.standby, err = r.local.Dialer().ConnectPeer(ctx, d.donor.Endpoint)
	if err != nil {
		return err
	}
	defer d.standby.Close(ctx)
	if err := d.checkTablespaces(ctx, all); err != nil {
		return err
	}
	r.local.Log().Info("copying the files of a standby", "standby", d.donor.Endpoint)
	r.clones.usedDonor = true
	upkeep := func() error { return d.upkeep(ctx) }
	err = tasks.RunWatched(ctx, tasks.UpkeepInterval, upkeep, func(ctx context.Context) error {
		return r.baseBackup(ctx, d.donor.Endpoint, to, all) // with a temporary slot on the donor
	})
	if err != nil {
		return err
	}
	// A copy never returns to an epoch, so the donor has followed no other leader in the meantime.
	if err := session.CheckDonor(ctx, d.primary, d.copy, d.donor); err != nil {
		return err
	} else if to.SystemID() != r.leader.Source.SystemID {
		return fmt.Errorf("the server at %s has another database", d.donor.Endpoint)
	}
	if err := r.verifyClone(ctx, to); err != nil {
		return err
	}
	return r.leader.refreshConfig(ctx, to)
}

// checkTablespaces compares the donor's tablespaces with the leader's. pg_basebackup would write a tablespace with
// another location directly to that location.
func (d donation) checkTablespaces(ctx context.Context, leaders []local.Tablespace) error {
	donors, err := queryTablespaces(ctx, d.standby)
	same := func(a, b local.Tablespace) bool { return a.OID == b.OID && a.Location == b.Location }
	if err == nil && !slices.EqualFunc(donors, leaders, same) {
		return fmt.Errorf("the standby at %s has its tablespaces in other places than the leader", d.donor.Endpoint)
	}
	return err
}

// upkeep checks the donor, and tells the primary what it would see of a clone of itself: how much is left, and which
// WAL the clone has. The primary would otherwise keep all WAL until the clone ends.
func (d donation) upkeep(ctx context.Context) error {
	if err := session.CheckDonor(ctx, d.primary, d.copy, d.donor); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, donorTimeout)
	defer cancel()
	var bytesLeft int64
	var received string
	err := d.standby.QueryRow(ctx, `
		select greatest(max(backup_total - backup_streamed), 1), coalesce(min(restart_lsn), '0/0')::text
		from pg_stat_get_activity(null) left join pg_stat_progress_basebackup using (pid)
		     left join pg_replication_slots on active_pid = pid
		where application_name = $1`, conf.NonVoterName(d.copy.Replica)).Scan(&bytesLeft, &received)
	if err != nil {
		return err
	}
	_, err = d.primary.Exec(ctx, `
		select pg_replication_slot_advance(slot_name, $2::pg_lsn) from pg_replication_slots
		where slot_name = $1 and not active and restart_lsn < $2::pg_lsn`, conf.SlotName(d.copy.Replica), received)
	if err != nil {
		return err
	}
	return session.CloneRunning.Post(ctx, d.primary, d.copy.Replica, bytesLeft)
}
