package postgres

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/platform"
)

// The spool
//
// A new primary may lack unarchived segments, for example if it was cloned while the repository was down. The copies
// that have such segments put them in a directory outside their data, which outlasts a rewind, a clone and a drop. The
// agent deletes each file there when it has archived it.

func (k *keeper) spoolDir() string { return filepath.Join(k.local.dir, "unarchived") }

// followArchive copies the leader's archiveProgress, and spools the segments that only a standby can archive. Call it
// regularly, and before the copy discards its WAL. A failure is no reason to keep the copy from following.
func (r *rebuilder) followArchive(ctx context.Context) {
	if !r.archive.isInUse() || r.copy.Upstream != "" {
		return
	}
	if st := r.local.state.Load(); !st.hasData() || st.SystemID != r.leader.source.SystemID {
		return
	}
	if err := r.copyProgress(ctx); err != nil && ctx.Err() == nil {
		r.local.log.Debug("cannot follow the leader's archive", "error", err)
	}
}

func (r *rebuilder) copyProgress(ctx context.Context) error {
	leader, err := r.leader.session.get(ctx)
	if err != nil {
		return err
	}
	p, err := queryProgress(ctx, leader)
	if err != nil {
		return err
	}
	r.archive.observeLeader(p)
	if p == nil {
		return nil
	}
	if p.Timeline != r.leader.source.Timeline || len(p.Gaps) > 0 {
		if err := r.spoolMissing(ctx, leader, *p); err != nil {
			return err
		}
	}
	end := max(r.leader.source.Flushed, r.local.observed.load().Held.Heard.Offset)
	return errors.Join(r.local.wal.writeProgress(*p), r.archive.keepUnarchived(*p, end))
}

// spoolMissing spools the segments that the leader has inherited, but neither has nor has archived.
func (r *rebuilder) spoolMissing(ctx context.Context, leader *pgx.Conn, p archiveProgress) error {
	b, theirs, err := r.leader.queryWAL(ctx, leader)
	if err != nil {
		return err
	}
	ours, err := r.local.wal.completeSegments()
	for _, name := range slices.Sorted(maps.Keys(ours)) {
		lsn := ours[name].Offset
		missing := p.isInGap(lsn) || lsn >= p.Next && !slices.Contains(theirs, name)
		if missing && b.isInherited(lsn) && b.segment(lsn) == name && name > r.lastSpooled {
			if err := errors.Join(r.archive.spool(name, false /* move */), ctx.Err()); err != nil {
				return err
			}
			r.lastSpooled = name
		}
	}
	return err
}

// queryWAL returns the leader's branch, and the names in its pg_wal.
func (l *leaderLink) queryWAL(ctx context.Context, leader *pgx.Conn) (b branch, names []string, err error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	b = branch{timeline: l.source.Timeline, history: l.source.History}
	err = leader.QueryRow(ctx,
		"select bytes_per_wal_segment, array(select name from pg_ls_waldir()) from pg_control_init()").
		Scan(&b.segmentBytes, &names)
	return b, names, err
}

// spoolBeforeDrop moves the unarchived segments of a stopped server to the spool. It leaves out those that a standby
// has received from its last primary, whose own archiver is responsible for them.
func (k *keeper) spoolBeforeDrop() error {
	p, ok := k.local.wal.readProgress()
	if !ok {
		return nil
	}
	timeline := k.local.wal.newestHistory()
	segments, err := k.local.wal.completeSegments()
	for name, start := range segments {
		orphaned := start.Epoch < timeline || exists(k.local.wal.statusFile(name, readySuffix))
		if orphaned && (start.Offset >= p.Next || p.isInGap(start.Offset)) {
			err = errors.Join(err, k.spool(name, true /* move */))
		}
	}
	return err
}

// spool copies or moves a segment to the spool. A hard link would not do, because the server recycles its files.
func (k *keeper) spool(name string, move bool) error {
	from, to := k.local.server.path("pg_wal", name), filepath.Join(k.spoolDir(), name)
	if err := errors.Join(os.MkdirAll(k.spoolDir(), 0o700), platform.SyncDir(k.local.dir)); err != nil || exists(to) {
		return err
	}
	if !move || os.Rename(from, to) != nil { // pg_wal may be on another file system
		if full := checkDisk(k.local.dir); full != "" {
			return errors.New(full)
		}
		if err := copyFile(from, to); err != nil {
			return err
		}
	}
	k.local.log.Info("keeping a segment until it is archived", "path", to)
	return platform.SyncDir(k.spoolDir())
}

// drainSpools archives the spooled segments of all copies, including dropped ones, until ctx ends.
func (a *Agent) drainSpools(ctx context.Context) {
	for wait(ctx, archiveRetryInterval) == nil {
		for _, m := range a.allCopies() {
			m.archive.drainSpool(ctx)
		}
	}
}

// drainSpool archives the spooled segments, and records what is left for the status.
func (k *keeper) drainSpool(ctx context.Context) {
	err := k.pushSpooled(ctx)
	_, left := k.readSpool()
	if err != nil {
		left.failure = fmt.Sprintf("cannot archive the WAL in %s: %v", k.spoolDir(), err)
	}
	if err != nil && k.state.load().spooled.failure == "" {
		k.local.log.Warn("cannot archive the WAL of a former primary", "path", k.spoolDir(), "error", err)
	}
	k.state.update(func(a *archiveState) { a.spooled = left })
}

// readSpool returns the spooled segments in order. It ignores those of a database that the shard no longer has.
func (k *keeper) readSpool() (paths []string, b backlog) {
	all, _ := filepath.Glob(filepath.Join(k.spoolDir(), segmentPattern)) // the pattern is valid
	id := k.local.state.Load().SystemID
	for _, path := range all {
		if info, err := os.Stat(path); err == nil && (id == 0 || checkSegment(path, id) == nil) {
			paths = append(paths, path)
			b.add(backlog{bytes: info.Size(), since: info.ModTime()})
		}
	}
	return paths, b
}

func (k *keeper) pushSpooled(ctx context.Context) error {
	paths, _ := k.readSpool()
	archive := k.destination()
	if len(paths) == 0 || archive == nil {
		return nil
	}
	if c := k.local.latestCopy.Load(); c != nil && k.local.state.Load().Phase != absent {
		// Several copies may have the same segments. A lock on the primary lets one of them push at a time.
		leader, err := k.local.dialer.connectPeer(ctx, c.Leader.Endpoint)
		if err != nil {
			return err
		}
		defer leader.Close(ctx)
		queryCtx, cancel := context.WithTimeout(ctx, queryTimeout)
		defer cancel()
		var locked bool
		err = leader.QueryRow(queryCtx, "select pg_try_advisory_lock(hashtext('cairn-postgres archive'))").Scan(&locked)
		if !locked {
			return err
		}
	}
	for _, path := range paths {
		if err := k.pushUnlessArchived(ctx, archive, path); err != nil {
			return err
		}
		if err := os.Remove(path); err != nil {
			return err
		}
	}
	return nil
}
