package rebuild

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Standbys and the repository
//
// A standby gets data and WAL from the repository when that spares the primary a clone. The agent runs the tool's
// restore_command itself. The server would run it before each attempt to stream, so a repository that hangs would stop
// every failover, and a fenced standby could still receive the WAL of its former primary.

// fetchProgress is the state of FetchAhead.
type fetchProgress struct {
	from, to uint64    // the server's LSN, and the end of the fetched segments
	replayed int64     // the progress of the local replay, which also shows before the server is consistent
	at       time.Time // when any of these last changed
}

// FetchAhead fetches the segments that the leader lacks, up to fetchAheadBytes beyond an LSN. The caller has found,
// with Leader.LacksWAL, that the leader cannot send the WAL at that LSN.
func (r *Rebuilder) FetchAhead(ctx context.Context, lsn uint64) error {
	b, theirs, err := r.leader.queryWAL(ctx, r.leader.Session.Conn)
	if err != nil {
		return err
	}
	if done := r.local.Observed().Outage.Work.Done; r.fetched.from != lsn || done > 0 && done != r.fetched.replayed {
		r.fetched.from, r.fetched.replayed = lsn, done
		r.fetched.at = time.Now()
	} else if time.Since(r.fetched.at) > fetchedReplayTimeout {
		return errors.New("the server does not replay its segments")
	}
	if r.local.State().Phase == durable.Whole {
		if err := r.archive.FindArchived(ctx, r.local.Repository(), b.Segment(lsn)); err != nil {
			return err
		}
		at, err := r.detach(ctx)
		if err != nil {
			return err
		}
		r.local.Log().Info("catching up from the archive", "lsn", wal.FormatLSN(lsn))
		return r.local.Record(durable.CatchUpBegan{At: at})
	}
	// The leader cannot send the segment of lsn, even if it has the file of that segment's last timeline.
	canSend := func(start uint64) bool { return start > lsn && slices.Contains(theirs, b.Segment(start)) }
	next := max(b.RoundDown(lsn), r.fetched.to)
	for ; next < lsn+fetchAheadBytes+b.SegmentBytes && !canSend(next); next = r.fetched.to {
		if err := r.fetchSegment(ctx, r.local.Server(), b.Segment(next)); err != nil {
			return err
		}
		r.fetched.to = next + b.SegmentBytes
		r.fetched.at = time.Now()
	}
	return nil
}

// fetchSegment copies a segment from the archive to a server's pg_wal.
func (r *Rebuilder) fetchSegment(ctx context.Context, to server.Server, name string) error {
	assert.Debug(to.Data != r.local.Server().Data || r.local.State().Phase == durable.Recovering,
		"a whole copy gets WAL from the archive")
	ctx, cancel := context.WithTimeout(ctx, archive.TransferTimeout)
	defer cancel()
	path := to.Path("pg_wal", "fetched"+datadir.ScratchSuffix, name)
	dir := filepath.Dir(path)
	defer datadir.RemoveScratch(dir)
	if err := errors.Join(datadir.RemoveScratch(dir), os.MkdirAll(dir, 0o700)); err != nil {
		return err
	}
	if err := r.local.RepositoryFor(to).Fetch(ctx, name, path); err != nil {
		return err
	}
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	if err := errors.Join(f.Sync(), f.Close(), wal.CheckSegment(path, r.leader.Source.SystemID)); err != nil {
		return err
	}
	return errors.Join(os.Rename(path, to.Path("pg_wal", name)), disk.SyncDir(to.Path("pg_wal")))
}

// MayUseRepository reports whether the leader can commit without this copy. If not, the database is down, and must not
// also depend on the repository. A copy that has started to use the repository continues.
func (r *Rebuilder) MayUseRepository(ctx context.Context) bool {
	if r.local.Repository() == nil || r.copy.Mode.Upstream != "" {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	c := *r.local.LatestCopy()
	c.Replica = c.Leader.Replica
	senders, err := session.QuerySenders(ctx, r.leader.Session.Conn)
	return r.local.State().Origin == durable.FromBackup || r.fetched.to != 0 || c.Mode.All ||
		err == nil && session.MajorityStreams(c, senders, session.FindVoter)
}

// cloneBackup fills a new data directory from the last backup, and reports whether it has done so. It tries only once
// until the copy is whole, so the caller falls back to the leader whatever is wrong with the backup.
func (r *Rebuilder) cloneBackup(ctx context.Context, to server.Server, tablespaces []local.Tablespace) bool {
	hasTried := r.local.State().Origin == durable.FromBackup || r.clones.filledDisk
	if !r.local.Config().Backup.TakesBackups() || hasTried || !r.MayUseRepository(ctx) {
		return false
	}
	b, err := r.chooseBackup(ctx)
	if err == nil {
		r.local.Log().Info("restoring a backup", "backup", b.Name)
		err = r.restoreBackup(ctx, b, to, tablespaces)
	}
	if err != nil {
		r.local.Log().Info("not cloning from a backup", "reason", errors.Join(err, r.local.Dirs().RemoveNewData()))
	}
	return err == nil
}

// chooseBackup returns the last intact backup in the leader's history, unless its recovery would take longer than a
// clone.
func (r *Rebuilder) chooseBackup(ctx context.Context) (b backup.Backup, _ error) {
	p, err := archive.QueryProgress(ctx, r.leader.Session.Conn)
	if p == nil || err != nil {
		return b, errors.Join(errors.New("the leader has archived nothing"), err)
	}
	info, err := r.archive.ReadRepository(ctx)
	usable := slices.DeleteFunc(info.Backups, func(b backup.Backup) bool {
		return b.Damaged || !r.leader.Source.DescendsFrom(b) || p.HasGapAfter(uint64(b.StartLSN))
	})
	if len(usable) == 0 {
		return b, errors.Join(errors.New("no intact backup leads to the present data"), err)
	}
	b = usable[len(usable)-1]
	if wal := int64(r.leader.Source.Flushed) - int64(b.StartLSN); wal > max(b.Bytes, minReplayBytes) {
		return b, fmt.Errorf("backup %s is followed by %d MiB of WAL", b.Name, wal>>20)
	}
	return b, nil
}

// restoreBackup writes a backup, the WAL that makes it consistent, and the leader's present configuration files.
func (r *Rebuilder) restoreBackup(
	ctx context.Context, b backup.Backup, to server.Server, tablespaces []local.Tablespace,
) error {
	branch, _, err := r.leader.queryWAL(ctx, r.leader.Session.Conn)
	if err != nil {
		return err
	}
	locations, err := r.stageBackupTablespaces(ctx, b, tablespaces)
	if err != nil {
		return err
	}
	err = whileGrowing(ctx, append(slices.Collect(maps.Values(locations)), to.Data), func(ctx context.Context) error {
		return r.paceRestore(ctx, b, func(run backup.Runner) error {
			return r.local.Repository().Restore(ctx, b.Name, to.Data, locations, run)
		})
	})
	if err != nil {
		return err
	} else if to.SystemID() != r.leader.Source.SystemID {
		return fmt.Errorf("backup %s belongs to another database", b.Name)
	}
	if err := r.verifyClone(ctx, to); err != nil {
		return err
	}
	for lsn := branch.RoundDown(uint64(b.StartLSN)); lsn < uint64(b.StopLSN); lsn += branch.SegmentBytes {
		if err := r.fetchSegment(ctx, to, branch.Segment(lsn)); err != nil {
			return err
		}
	}
	for t := branch.Timeline; t > 1; t-- {
		if _, err := disk.WriteFile(to.Path("pg_wal", wal.HistoryName(t)), branch.HistoryOf(t)); err != nil {
			return err
		}
	}
	return r.leader.refreshConfig(ctx, to)
}

// stageBackupTablespaces returns the directories for the tablespaces of a backup, by OID.
func (r *Rebuilder) stageBackupTablespaces(
	ctx context.Context, b backup.Backup, present []local.Tablespace,
) (map[uint32]string, error) {
	ctx, cancel := context.WithTimeout(ctx, archive.RepositoryTimeout)
	defer cancel()
	locations, err := r.local.Repository().Tablespaces(ctx, b.Name)
	if err != nil {
		return nil, err
	}
	if len(locations) != len(present) ||
		slices.ContainsFunc(present, func(t local.Tablespace) bool { return locations[t.OID] == "" }) {
		return nil, fmt.Errorf("backup %s does not have the leader's tablespaces", b.Name)
	}
	for _, t := range present {
		locations[t.OID] = r.local.Dirs().SiblingDir(t.Local, local.NewSuffix)
	}
	_, err = r.local.Dirs().StageTablespaces(present)
	return locations, err
}

// whileGrowing runs f, and cancels it if the size of the directories is the same after a cloneStallTimeout.
func whileGrowing(ctx context.Context, dirs []string, f func(context.Context) error) error {
	var before int64
	checkGrowth := func() error {
		size := server.TotalSize(ctx, dirs)
		if size == before {
			return fmt.Errorf("nothing was written for %s", cloneStallTimeout)
		}
		before = size
		return nil
	}
	return tasks.RunWatched(ctx, cloneStallTimeout, checkGrowth, f)
}
