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

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/platform"
)

// The spool
//
// A new primary may lack unarchived segments, for example if it was cloned while the repository was down. The copies
// that have such segments put them in a directory outside their data, which outlasts a rewind, a clone and a drop. The
// agent deletes each file there when it has archived it.

func (in *instance) spoolDir() string { return filepath.Join(in.dir, "unarchived") }

// followArchive copies the leader's archiveProgress, and spools the segments that only a standby can archive. Call it
// regularly, and before the copy discards its WAL. A failure is no reason to keep the copy from following.
func (s *standby) followArchive(ctx context.Context) {
	if s.archive() == nil || s.archiving.load().archiver.Mode == "off" || s.copy.Upstream != "" {
		return
	}
	if st := s.state.Load(); !st.hasData() || st.SystemID != s.source.SystemID {
		return
	}
	if err := s.copyProgress(ctx); err != nil && ctx.Err() == nil {
		s.log.Debug("cannot follow the leader's archive", "error", err)
	}
}

func (s *standby) copyProgress(ctx context.Context) error {
	leader, err := s.leader.get(ctx)
	if err != nil {
		return err
	}
	p, err := queryProgress(ctx, leader)
	if err != nil {
		return err
	}
	s.archiving.update(func(a *archiveState) { // a primary without the section cannot know that it should have one
		if s.repository() == nil || p != nil && p.InRepository {
			a.unusedSince = time.Time{}
		} else if a.unusedSince.IsZero() {
			a.unusedSince = time.Now()
		}
	})
	if p == nil {
		return nil
	}
	if p.Timeline != s.source.Timeline || len(p.Gaps) > 0 {
		if err := s.spoolMissing(ctx, leader, *p); err != nil {
			return err
		}
	}
	end := max(s.source.Flushed, s.lastObserved().Held.Heard.Offset)
	return errors.Join(s.server.writeProgress(*p), s.keepUnarchived(*p, end))
}

// spoolMissing spools the segments that the leader has inherited, but neither has nor has archived.
func (s *standby) spoolMissing(ctx context.Context, leader *pgx.Conn, p archiveProgress) error {
	b, theirs, err := s.queryLeaderWAL(ctx, leader)
	if err != nil {
		return err
	}
	ours, err := s.server.completeSegments()
	for _, name := range slices.Sorted(maps.Keys(ours)) {
		lsn := ours[name].Offset
		missing := p.isInGap(lsn) || lsn >= p.Next && !slices.Contains(theirs, name)
		if missing && b.isInherited(lsn) && b.segment(lsn) == name && name > s.lastSpooled {
			if err := errors.Join(s.spool(name, false /* move */), ctx.Err()); err != nil {
				return err
			}
			s.lastSpooled = name
		}
	}
	return err
}

// queryLeaderWAL returns the leader's branch, and the names in its pg_wal.
func (s *standby) queryLeaderWAL(ctx context.Context, leader *pgx.Conn) (b branch, names []string, err error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	b = branch{timeline: s.source.Timeline, history: s.source.History}
	err = leader.QueryRow(ctx,
		"select bytes_per_wal_segment, array(select name from pg_ls_waldir()) from pg_control_init()").
		Scan(&b.segmentBytes, &names)
	return b, names, err
}

// spoolBeforeDrop moves the unarchived segments of a stopped server to the spool. It leaves out those that a standby
// has received from its last primary, whose own archiver is responsible for them.
func (in *instance) spoolBeforeDrop() error {
	p, ok := in.server.readProgress()
	if !ok {
		return nil
	}
	timeline := in.server.newestHistory()
	segments, err := in.server.completeSegments()
	for name, start := range segments {
		orphaned := start.Epoch < timeline || exists(in.server.statusFile(name, readySuffix))
		if orphaned && (start.Offset >= p.Next || p.isInGap(start.Offset)) {
			err = errors.Join(err, in.spool(name, true /* move */))
		}
	}
	return err
}

// spool copies or moves a segment to the spool. A hard link would not do, because the server recycles its files.
func (in *instance) spool(name string, move bool) error {
	from, to := in.server.path("pg_wal", name), filepath.Join(in.spoolDir(), name)
	if err := errors.Join(os.MkdirAll(in.spoolDir(), 0o700), platform.SyncDir(in.dir)); err != nil || exists(to) {
		return err
	}
	if !move || os.Rename(from, to) != nil { // pg_wal may be on another file system
		if full := checkDisk(in.dir); full != "" {
			return errors.New(full)
		}
		if err := copyFile(from, to); err != nil {
			return err
		}
	}
	in.log.Info("keeping a segment until it is archived", "path", to)
	return platform.SyncDir(in.spoolDir())
}

// drainSpools archives the spooled segments of all copies, including dropped ones, until ctx ends.
func (a *Agent) drainSpools(ctx context.Context) {
	for wait(ctx, archiveRetryInterval) == nil {
		for _, in := range a.allInstances() {
			err := in.drainSpool(ctx)
			_, left := in.readSpool()
			if err != nil {
				left.failure = fmt.Sprintf("cannot archive the WAL in %s: %v", in.spoolDir(), err)
			}
			if err != nil && in.archiving.load().spooled.failure == "" {
				in.log.Warn("cannot archive the WAL of a former primary", "path", in.spoolDir(), "error", err)
			}
			in.archiving.update(func(a *archiveState) { a.spooled = left })
		}
	}
}

// readSpool returns the spooled segments in order. It ignores those of a database that the shard no longer has.
func (in *instance) readSpool() (paths []string, b backlog) {
	all, _ := filepath.Glob(filepath.Join(in.spoolDir(), segmentPattern)) // the pattern is valid
	id := in.state.Load().SystemID
	for _, path := range all {
		if info, err := os.Stat(path); err == nil && (id == 0 || checkSegment(path, id) == nil) {
			paths = append(paths, path)
			b.add(backlog{bytes: info.Size(), since: info.ModTime()})
		}
	}
	return paths, b
}

func (in *instance) drainSpool(ctx context.Context) error {
	paths, _ := in.readSpool()
	archive := in.archive()
	if len(paths) == 0 || archive == nil {
		return nil
	}
	if c := in.latestCopy.Load(); c != nil && in.state.Load().Phase != absent {
		// Several copies may have the same segments. A lock on the primary lets one of them push at a time.
		leader, err := in.connectPeer(ctx, c.Leader.Endpoint)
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
		if err := in.pushUnlessArchived(ctx, archive, path); err != nil {
			return err
		}
		if err := os.Remove(path); err != nil {
			return err
		}
	}
	return nil
}
