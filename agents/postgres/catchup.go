package postgres

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/cairndb/cairn/agents/postgres/backup"
	"github.com/cairndb/cairn/internal/platform"
)

// Standbys and the repository
//
// A standby gets data and WAL from the repository when that spares the primary a clone. The agent runs the tool's
// restore_command itself. The server would run it before each attempt to stream, so a repository that hangs would stop
// every failover, and a fenced standby could still receive the WAL of its former primary.

// fetchProgress is the state of fetchAhead.
type fetchProgress struct {
	from, to uint64    // the server's LSN, and the end of the fetched segments
	at       time.Time // when either last changed
}

// catchUp continues a copy whose next WAL, from an LSN on, the leader has removed. It clones the leader if the archive
// cannot help.
func (r *rebuilder) catchUp(ctx context.Context, lsn uint64) error {
	reason := "the leader no longer has the WAL from " + formatLSN(lsn)
	if r.local.state.Load().Paused || !r.mayUseRepository(ctx) {
		return r.clone(ctx, reason)
	}
	if err := r.fetchAhead(ctx, lsn); ctx.Err() != nil || r.leader.session.conn.IsClosed() {
		return errors.Join(err, inProgress("connecting"))
	} else if err != nil {
		return r.clone(ctx, fmt.Sprint(reason, ", and the archive does not help: ", err))
	}
	return inProgress("replaying WAL from the archive")
}

// awaitConsistency handles the clone of a backup that grants no session, for the given reason. It may need more WAL
// than the tool has reported.
func (r *rebuilder) awaitConsistency(ctx context.Context, reason error) error {
	if at, err := r.local.wal.minRecoveryPoint(ctx); err == nil && at.Offset != 0 && r.leader.lacksWAL(ctx, at.Offset) {
		return r.catchUp(ctx, at.Offset)
	}
	return reason
}

// fetchAhead fetches the segments that the leader lacks, up to fetchAheadBytes beyond an LSN.
func (r *rebuilder) fetchAhead(ctx context.Context, lsn uint64) error {
	b, theirs, err := r.leader.queryWAL(ctx, r.leader.session.conn)
	if err != nil {
		return err
	}
	if r.fetched.from != lsn {
		r.fetched.from, r.fetched.at = lsn, time.Now()
	} else if time.Since(r.fetched.at) > fetchedReplayTimeout {
		return errors.New("the server does not replay its segments")
	}
	// The position of a whole copy must be final once the copy is fenced. With fetched segments, it would still grow.
	if r.local.state.Load().Phase == whole {
		if err := r.archive.findArchived(ctx, r.local.repository(), b.segment(lsn)); err != nil {
			return err
		}
		floor, err := r.freezeFloor(ctx)
		if err != nil {
			return err
		}
		r.local.log.Info("catching up from the archive", "lsn", formatLSN(lsn))
		return r.local.state.update(func(s *state) { s.Phase, s.Floor = recovering, floor })
	}
	next := max(b.roundDown(lsn), r.fetched.to)
	for ; next < lsn+fetchAheadBytes+b.segmentBytes && !slices.Contains(theirs, b.segment(next)); next = r.fetched.to {
		if err := r.fetchSegment(ctx, r.local.server, b.segment(next)); err != nil {
			return err
		}
		r.fetched.to, r.fetched.at = next+b.segmentBytes, time.Now()
	}
	return nil
}

// fetchSegment copies a segment from the archive to a server's pg_wal.
func (r *rebuilder) fetchSegment(ctx context.Context, to server, name string) error {
	ctx, cancel := context.WithTimeout(ctx, transferTimeout)
	defer cancel()
	path := to.path("pg_wal", "cairn_fetched", name)
	defer os.RemoveAll(filepath.Dir(path))
	if err := errors.Join(os.RemoveAll(filepath.Dir(path)), os.MkdirAll(filepath.Dir(path), 0o700)); err != nil {
		return err
	}
	if err := r.local.repositoryFor(to).Fetch(ctx, name, path); err != nil {
		return err
	}
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	if err := errors.Join(f.Sync(), f.Close(), checkSegment(path, r.leader.source.SystemID)); err != nil {
		return err
	}
	return errors.Join(os.Rename(path, to.path("pg_wal", name)), platform.SyncDir(to.path("pg_wal")))
}

// mayUseRepository reports whether the leader can commit without this copy. If not, the database is down, and must not
// also depend on the repository. A copy that has started to use the repository continues.
func (r *rebuilder) mayUseRepository(ctx context.Context) bool {
	if r.local.repository() == nil || r.copy.Upstream != "" {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	c := *r.local.latestCopy.Load()
	c.Replica = c.Leader.Replica
	senders, err := querySenders(ctx, r.leader.session.conn)
	return r.local.state.Load().FromBackup || r.fetched.to != 0 || c.All ||
		err == nil && majorityStreams(c, senders, func(replica uint64) string { return voterName(replica, c.Epoch) })
}

// cloneBackup fills a new data directory from the last backup, and reports whether it has done so. It tries only once
// until the copy is whole, so the caller falls back to the leader whatever is wrong with the backup.
func (r *rebuilder) cloneBackup(ctx context.Context, to server, tablespaces []tablespace) bool {
	if !r.local.cfg.Backup.TakesBackups() || r.local.state.Load().FromBackup || !r.mayUseRepository(ctx) {
		return false
	}
	b, err := r.chooseBackup(ctx)
	if err == nil {
		r.local.log.Info("restoring a backup", "backup", b.Name)
		err = r.restoreBackup(ctx, b, to, tablespaces)
	}
	if err != nil {
		r.local.log.Info("not cloning from a backup", "reason", errors.Join(err, r.local.dirs.removeNewData()))
	}
	return err == nil
}

// chooseBackup returns the last backup in the leader's history, unless its recovery would take longer than a clone.
func (r *rebuilder) chooseBackup(ctx context.Context) (b backup.Backup, _ error) {
	p, err := queryProgress(ctx, r.leader.session.conn)
	if p == nil || err != nil {
		return b, errors.Join(errors.New("the leader has archived nothing"), err)
	}
	info, err := r.archive.readRepository(ctx)
	usable := slices.DeleteFunc(info.Backups, func(b backup.Backup) bool {
		return !r.leader.source.descendsFrom(b) || p.hasGapAfter(uint64(b.StartLSN))
	})
	if len(usable) == 0 {
		return b, errors.Join(errors.New("no backup leads to the present data"), err)
	}
	b = usable[len(usable)-1]
	if wal := int64(r.leader.source.Flushed) - int64(b.StartLSN); wal > max(b.Bytes, minReplayBytes) {
		return b, fmt.Errorf("backup %s is followed by %d MiB of WAL", b.Name, wal>>20)
	}
	return b, nil
}

// restoreBackup writes a backup, the WAL that makes it consistent, and the leader's present configuration files.
func (r *rebuilder) restoreBackup(ctx context.Context, b backup.Backup, to server, tablespaces []tablespace) error {
	wal, _, err := r.leader.queryWAL(ctx, r.leader.session.conn)
	if err != nil {
		return err
	}
	locations, err := r.stageBackupTablespaces(ctx, b, tablespaces)
	if err != nil {
		return err
	}
	err = whileGrowing(ctx, append(slices.Collect(maps.Values(locations)), to.data), func(ctx context.Context) error {
		return r.local.repository().Restore(ctx, b.Name, to.data, locations)
	})
	if err != nil {
		return err
	} else if to.systemID() != r.leader.source.SystemID {
		return fmt.Errorf("backup %s belongs to another database", b.Name)
	}
	for lsn := wal.roundDown(uint64(b.StartLSN)); lsn < uint64(b.StopLSN); lsn += wal.segmentBytes {
		if err := r.fetchSegment(ctx, to, wal.segment(lsn)); err != nil {
			return err
		}
	}
	for t := wal.timeline; t > 1; t-- {
		if _, err := writeFile(to.path("pg_wal", historyName(t)), wal.historyOf(t)); err != nil {
			return err
		}
	}
	return r.leader.refreshConfig(ctx, to)
}

// stageBackupTablespaces returns the directories for the tablespaces of a backup, by OID.
func (r *rebuilder) stageBackupTablespaces(
	ctx context.Context, b backup.Backup, present []tablespace,
) (map[uint32]string, error) {
	ctx, cancel := context.WithTimeout(ctx, repositoryTimeout)
	defer cancel()
	locations, err := r.local.repository().Tablespaces(ctx, b.Name)
	if err != nil {
		return nil, err
	}
	if len(locations) != len(present) ||
		slices.ContainsFunc(present, func(t tablespace) bool { return locations[t.OID] == "" }) {
		return nil, fmt.Errorf("backup %s does not have the leader's tablespaces", b.Name)
	}
	for _, t := range present {
		locations[t.OID] = r.local.dirs.siblingDir(t.local, newSuffix)
	}
	_, err = r.local.dirs.stageTablespaces(present)
	return locations, err
}

// refreshConfig replaces the configuration files of a backup, which may admit clients that the leader now rejects.
func (l *leaderLink) refreshConfig(ctx context.Context, to server) error {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	for _, name := range localFiles {
		var content []byte
		err := l.session.conn.QueryRow(ctx, "select pg_read_binary_file($1, 0, 1 << 24, true)", name).Scan(&content)
		if err == nil && content == nil {
			err = os.RemoveAll(to.path(name))
		} else if err == nil {
			_, err = writeFile(to.path(name), string(content))
		}
		if err != nil {
			return err
		}
	}
	return l.fetchConfig(ctx, to)
}
