package archive

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Backups on a standby
//
// Cairn asks the primary's agent for each backup, and that agent may pass the copying on:
//
//  1. The primary's agent chooses a donor, and posts the notice session.BackupWanted.
//  2. The donor's agent posts session.BackupRunning, and runs the tool for as long as it sees the request.
//  3. When that notice is gone, the primary's agent commits and archives all WAL, and looks into the repository.
//
// If the repository has no new backup then, the primary takes it. See docs/design/postgres-backups.md.

// delegation is the primary's side of one backup on a standby.
type delegation struct {
	keeper *Keeper
	conn   *pgx.Conn // on the primary; closing it withdraws the request
	copy   shard.Copy
}

// deputy is a standby's side of the backups of one epoch.
type deputy struct {
	keeper   *Keeper
	local    *local.Instance
	copy     shard.Copy
	primary  session.Session
	answered int64 // the number of the last request that it has worked on
}

// ServeBackups takes the backups that the leader of c asks for, until ctx ends. A primary returns at once.
func (k *Keeper) ServeBackups(ctx context.Context, c shard.Copy) {
	if !k.local.Config().Backup.BacksUpStandbys() || c.Mode.Upstream != "" || c.Replica == c.Leader.Replica {
		return
	}
	open := func(ctx context.Context) (*pgx.Conn, error) {
		return k.local.Dialer().ConnectPeer(ctx, c.Leader.Endpoint)
	}
	d := deputy{keeper: k, local: k.local, copy: c, primary: session.Session{Open: open}}
	defer d.primary.Close()
	for tasks.Wait(ctx, tasks.Aligned(tasks.UpkeepInterval)) == nil {
		if !k.local.Observed().Streaming || k.local.State().Paused || k.local.IsObserver() {
			continue
		}
		// The standby's task reports a primary that does not answer.
		if request, err := d.readRequest(ctx); err != nil || request == 0 || request == d.answered {
			continue
		} else if err := d.backUp(ctx, request); err != nil {
			k.local.Log().Warn("abandoned the backup for the primary", "error", err)
		}
	}
}

func (d *deputy) readRequest(ctx context.Context) (int64, error) {
	conn, err := d.primary.Get(ctx)
	if err != nil {
		return 0, err
	}
	return session.BackupWanted.Read(ctx, conn, d.copy.Replica)
}

func (d *deputy) backUp(ctx context.Context, request int64) error {
	d.answered = request
	defer d.primary.Close() // removes the notice
	if err := session.BackupRunning.Post(ctx, d.primary.Conn, d.copy.Replica, request); err != nil {
		return err
	}
	d.local.Log().Info("taking a backup for the primary")
	checkRequest := func() error {
		wanted, err := session.BackupWanted.Read(ctx, d.primary.Conn, d.copy.Replica)
		if err == nil && wanted != request {
			return errors.New("the primary has withdrawn its request")
		}
		return err
	}
	return tasks.RunWatched(ctx, tasks.UpkeepInterval, checkRequest, func(ctx context.Context) error {
		if err := d.keeper.refuseDamagedCopy(ctx); err != nil {
			return err
		}
		return d.local.Repository().BackUp(ctx, false /* incremental */)
	})
}

// backUpStandby returns nil if a standby of the primary c has added a backup that can be restored.
func (k *Keeper) backUpStandby(ctx context.Context, c shard.Copy) error {
	conn, err := k.local.Dialer().Connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	var start shard.Position
	err = conn.QueryRow(ctx, "select "+session.SQLTimeline+", "+session.SQLFlushed).Scan(&start.Epoch, &start.Offset)
	if err != nil {
		return err
	}
	donor, err := session.PrepareDonor(ctx, conn, c)
	if err != nil {
		return err
	}
	k.local.Log().Info("asking a standby for the backup", "standby", donor.Endpoint)
	d := delegation{keeper: k, conn: conn, copy: c}
	if err := d.awaitCopying(ctx, donor); err != nil {
		return err
	}
	if err := d.secureWAL(ctx, start.Epoch); err != nil {
		return err
	}
	info, err := k.ReadRepository(ctx)
	isNew := func(b backup.Backup) bool {
		return shard.Epoch(b.Timeline) == start.Epoch && uint64(b.StartLSN) >= start.Offset
	}
	if err == nil && !slices.ContainsFunc(info.Backups, isNew) {
		return fmt.Errorf("the standby at %s has added no backup: see the log of its agent", donor.Endpoint)
	}
	return err
}

// awaitCopying posts the request, and waits until the donor has stopped working on it.
func (d delegation) awaitCopying(ctx context.Context, donor shard.Member) error {
	asked := time.Now()
	request := asked.UnixMicro()
	if err := session.BackupWanted.Post(ctx, d.conn, donor.Replica, request); err != nil {
		return err
	}
	for accepted := false; tasks.Wait(ctx, tasks.Tick) == nil; {
		switch running, err := session.BackupRunning.Read(ctx, d.conn, donor.Replica); {
		case err != nil:
			return err
		case running == request:
			accepted = true
		case accepted:
			return nil
		case time.Since(asked) > acceptBackupTimeout:
			return fmt.Errorf("the agent of the standby at %s does not take the backup", donor.Endpoint)
		}
		// The agent of a standby whose disk hangs would keep its notice.
		if err := session.CheckDonor(ctx, d.conn, d.copy, donor); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// secureWAL waits until all present WAL is committed and archived. A standby also replays WAL that no quorum has. Like
// a backup of the primary, secureWAL waits for as long as the archiver needs.
func (d delegation) secureWAL(ctx context.Context, timeline shard.Epoch) error {
	if _, err := d.conn.Exec(ctx, "set synchronous_commit = on"); err != nil {
		return err
	}
	lsn, err := SwitchSegmentOn(ctx, d.conn)
	if err != nil {
		return err
	}
	return tasks.Poll(ctx, func() (bool, error) {
		p, _ := d.keeper.local.WAL().ReadProgress() // a new primary may not have the file yet
		return p.Timeline == timeline && p.Next >= lsn, nil
	})
}
