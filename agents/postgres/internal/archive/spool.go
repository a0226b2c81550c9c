package archive

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// The spool
//
// A new primary may lack unarchived segments, for example if it was cloned while the repository was down. The copies
// that have such segments put them in a directory outside their data, which outlasts a rewind, a clone and a drop. The
// agent deletes each file there when it has archived it.

func (k *Keeper) spoolDir() string { return filepath.Join(k.local.Dir(), "unarchived") }

// SpoolBeforeDrop moves the unarchived segments of a stopped server to the spool. It leaves out those that a standby
// has received from its last primary, whose own archiver is responsible for them.
func (k *Keeper) SpoolBeforeDrop() error {
	p, ok := k.local.WAL().ReadProgress()
	if !ok {
		return nil
	}
	timeline := k.local.WAL().NewestHistory()
	segments, err := k.local.WAL().CompleteSegments()
	for name, start := range segments {
		orphaned := start.Epoch < timeline || disk.Exists(k.local.WAL().StatusFile(name, wal.ReadySuffix))
		if orphaned && (start.Offset >= p.Next || p.IsInGap(start.Offset)) {
			err = errors.Join(err, k.Spool(name, true /* move */))
		}
	}
	return err
}

// Spool copies or moves a segment to the spool. A hard link would not do, because the server recycles its files.
func (k *Keeper) Spool(name string, move bool) error {
	from, to := k.local.Server().Path("pg_wal", name), filepath.Join(k.spoolDir(), name)
	err := errors.Join(os.MkdirAll(k.spoolDir(), 0o700), disk.SyncDir(k.local.Dir()))
	if other, ok := errors.AsType[wal.OtherDatabase](wal.CheckSegment(to, k.local.State().SystemID)); ok && err == nil {
		err = k.setForeignAside(to, other.Found)
	}
	if err != nil || disk.Exists(to) {
		return err
	}
	if !move || os.Rename(from, to) != nil { // pg_wal may be on another file system
		if full := server.CheckDisk(k.local.Dir()); full != "" {
			return errors.New(full)
		}
		if err := disk.CopyFile(from, to); err != nil {
			return err
		}
	}
	k.local.Log().Info("keeping a segment until it is archived", "path", to)
	return disk.SyncDir(k.spoolDir())
}

// setForeignAside moves a spooled segment of an earlier database to the kept data, because its name is needed again.
func (k *Keeper) setForeignAside(path string, systemID uint64) error {
	dir := k.local.KeptSpoolDir(systemID)
	if err := disk.MkdirAll(dir); err != nil {
		return err
	}
	if err := os.Rename(path, filepath.Join(dir, filepath.Base(path))); err != nil {
		return err
	}
	return disk.SyncDir(dir)
}

// DrainSpool archives the spooled segments, and records what is left for the status.
func (k *Keeper) DrainSpool(ctx context.Context) {
	err := k.pushSpooled(ctx)
	_, left := k.readSpool()
	if err != nil {
		left.failure = fmt.Sprintf("cannot archive the WAL in %s: %v", k.spoolDir(), err)
	}
	if err != nil && k.state.Load().spooled.failure == "" {
		k.local.Log().Warn("cannot archive the WAL of a former primary", "path", k.spoolDir(), "error", err)
	}
	k.state.Update(func(a *archiveState) { a.spooled = left })
}

// readSpool returns the spooled segments in order. It ignores those of a database that the shard no longer has.
func (k *Keeper) readSpool() (paths []string, b backlog) {
	all, _ := filepath.Glob(filepath.Join(k.spoolDir(), wal.SegmentPattern)) // the pattern is valid
	st := k.local.State()
	isDropped := st.SystemID == 0 && st.Epoch == 0 // a later group with the same name may have another archive
	for _, path := range all {
		if info, err := os.Stat(path); err == nil && (isDropped || wal.CheckSegment(path, st.SystemID) == nil) {
			paths = append(paths, path)
			b.add(backlog{bytes: info.Size(), since: info.ModTime()})
		}
	}
	return paths, b
}

func (k *Keeper) pushSpooled(ctx context.Context) error {
	paths, _ := k.readSpool()
	archive := k.destination()
	if len(paths) == 0 || archive == nil {
		return nil
	}
	if c := k.local.LatestCopy(); c != nil && k.local.State().Phase != durable.Absent {
		// Several copies may have the same segments. A lock on the primary lets one of them push at a time.
		leader, err := k.local.Dialer().ConnectPeer(ctx, c.Leader.Endpoint)
		if err != nil {
			return err
		}
		defer leader.Close(ctx)
		queryCtx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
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
		if err := disk.RemoveFile(path); err != nil {
			return err
		}
	}
	return nil
}
