package archive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// archiveTask runs beside the task of a copy, and may wait for the repository. On a primary, it archives the
// inherited WAL and maintains the wal.ArchiveProgress. On a standby, it checks that the node could use the repository.
type archiveTask struct {
	local   *local.Instance
	keeper  *Keeper
	started time.Time

	backups   []backup.Backup
	checkedAt time.Time // when they were read; zero after a failure

	branch   wal.Branch // zero until resume has succeeded
	progress wal.ArchiveProgress
	failedAt time.Time // when the archive first refused an inherited file
}

// Run runs until ctx ends.
func (k *Keeper) Run(ctx context.Context, c shard.Copy) {
	defer k.state.Update(func(a *archiveState) {
		a.ready = backlog{}
		a.missing = backlog{}
		a.archiver.Runs = false
		a.unusedSince = time.Time{}
	})
	t := &archiveTask{local: k.local, keeper: k, started: time.Now()}
	for interval, failures := tasks.Tick, 0; tasks.Wait(ctx, interval) == nil; {
		err := t.step(ctx)
		if ctx.Err() != nil {
			return
		}
		missing := t.inheritedBacklog()
		interval = tasks.Aligned(tasks.UpkeepInterval)
		if err == nil {
			failures = 0
		} else {
			failures++
		}
		if failures > 1 { // a single failure is usual after a change of leader
			missing.failure = err.Error()
		}
		before := k.state.Load()
		if err != nil || before.ready.failure != "" {
			interval, t.checkedAt = ArchiveRetryInterval, time.Time{}
			k.local.Server().WakeArchiver()
		}
		k.state.Update(func(a *archiveState) { a.missing, a.until = missing, t.progress.Until })
		if missing.failure != before.missing.failure {
			k.local.Log().Info("the state of the archive has changed", "error", err)
			c.Notify()
		}
	}
}

func (a *archiveTask) step(ctx context.Context) error {
	p, archive := a.local.Leadership(), a.keeper.destination()
	leads, err := a.keeper.permitArchiving(p)
	if err != nil {
		return err
	}
	// A standby has the file once its primary has set up the repository.
	if archive == nil ||
		!leads && (a.local.IsObserver() || !disk.Exists(a.local.Server().Path(wal.ProgressFile))) {
		return nil
	}
	recheck := time.Since(a.checkedAt) > repositoryCheckInterval
	if recheck && a.local.Repository() != nil {
		info, err := a.keeper.prepareRepository(ctx)
		if err != nil {
			return err
		}
		a.backups = info.Backups
		if err := a.recordArchivedTimeline(ctx, info); err != nil {
			return err
		}
	}
	if recheck {
		a.checkedAt = time.Now()
	}
	if !leads || a.keeper.state.Load().archiver.Mode != "on" || a.local.ObservedPosition().Offset == 0 {
		return nil
	}
	if err := a.resume(); err != nil {
		return err
	}
	a.progress.ArchivedTimeline = a.local.State().ArchivedTimeline
	skipErr := a.skipTakenNames(ctx)
	if a.progress.Timeline != a.branch.Timeline {
		err = a.archiveInherited(ctx, p, archive)
	}
	if a.progress.Timeline == a.branch.Timeline {
		a.followArchiver()
	}
	if err == nil && recheck {
		err = errors.Join(a.reviewGaps(ctx, archive), a.reviewHistory(ctx, archive))
	}
	if ctx.Err() != nil { // the data directory may have been replaced
		return ctx.Err()
	}
	return errors.Join(cmp.Or(err, skipErr), a.local.WAL().WriteProgress(a.progress),
		a.gapError(), a.secondWriterError())
}

// resume continues from the progress that the server has copied from its former primary. If there is none, all local
// segments count as unarchived.
func (a *archiveTask) resume() error {
	if a.branch.Timeline != 0 {
		return nil
	}
	at := a.local.ObservedPosition()
	b, err := a.local.WAL().ReadBranch(at.Epoch)
	if err != nil {
		return err
	}
	p, _ := a.local.WAL().ReadProgress()
	if end := b.End(p.Timeline); end != 0 {
		p.Next = min(p.Next, b.RoundDown(end)) // the former primary may have archived WAL that was discarded
	} else {
		p.Timeline = 0
		p.Next = b.RoundDown(at.Offset)
		for p.Next > 0 && a.local.WAL().HasSegment(b.Segment(p.Next-1)) {
			p.Next -= b.SegmentBytes
		}
	}
	p.InRepository = a.local.Repository() != nil
	a.branch = b
	a.progress = p
	return nil
}

// archiveInherited archives the segments and history files of earlier timelines. It does nothing while another process
// may be pushing the same files, because the tools do not lock them.
func (a *archiveTask) archiveInherited(ctx context.Context, p *local.Leadership, archive backup.Archive) error {
	b, progress := a.branch, &a.progress
	if busy, err := a.relieveArchiver(); busy || err != nil {
		return err
	} else if b.IsInherited(progress.Next) && a.predecessorMayRun(ctx, p) {
		return nil
	}
	if err := a.pushHistories(ctx, archive); err != nil {
		return err
	}
	for ; b.IsInherited(progress.Next); progress.Next += b.SegmentBytes {
		if err := a.pushSegment(ctx, archive, progress.Next); isAbsent(err) {
			progress.AddGap(wal.ArchiveGap{From: progress.Next, To: progress.Next + b.SegmentBytes})
		} else if err != nil {
			return err
		}
	}
	if b.Timeline > 1 && a.local.Repository() != nil {
		// Until the archive has the segment with the fork, a recovery would read the former primary's version of it.
		if _, err := a.keeper.switchSegment(ctx); err != nil {
			return err
		}
	}
	progress.Timeline = b.Timeline
	return nil
}

// relieveArchiver keeps the files of earlier timelines from blocking the server's archiver, which never skips a file.
// The archive may have other bytes for the incomplete last segment of a timeline, which no recovery needs. busy reports
// that the archiver is working on such a file, or on the history of its own timeline.
func (a *archiveTask) relieveArchiver() (busy bool, _ error) {
	own, fails := wal.HistoryName(a.branch.Timeline), a.keeper.ArchiverFailure() != ""
	if disk.Exists(a.local.WAL().StatusFile(own, wal.ReadySuffix)) && !fails {
		return true, nil
	}
	for _, path := range a.local.WAL().Files("[0-9A-F]???????*") {
		name := filepath.Base(path)
		ready, done := a.local.WAL().StatusFile(name, wal.ReadySuffix), a.local.WAL().StatusFile(name, wal.DoneSuffix)
		var err error
		switch {
		case name[:8] >= own[:8]:
		case !disk.Exists(ready): // a checkpoint would give a file without a status to the archiver
			err = os.WriteFile(done, nil, 0o600)
		case fails:
			err = os.Rename(ready, done)
		default:
			busy = true
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return false, err
		}
	}
	return busy || disk.Exists(a.local.WAL().StatusFile(own, wal.ReadySuffix)), nil
}

// predecessorMayRun reports whether a former primary may still be archiving. Its agent stops it within
// server.StopTimeout.
func (a *archiveTask) predecessorMayRun(ctx context.Context, p *local.Leadership) bool {
	c, followers := p.Members.Load(), a.local.Observed().Followers
	return time.Since(a.started) < server.StopTimeout && slices.ContainsFunc(c.Members, func(m shard.Member) bool {
		follows := slices.ContainsFunc(followers, func(f shard.Follower) bool { return f.Replica == m.Replica })
		host, port, err := supervisor.Address(m.Endpoint, a.local.ID())
		if follows || m.Replica == c.Replica || m.Observer || err != nil {
			return false
		}
		probe, err := a.local.DialPort(ctx, host, port, tasks.Tick)
		if err == nil {
			_ = probe.Close()
		}
		return !errors.Is(err, syscall.ECONNREFUSED)
	})
}

// pushHistories gives the archive a history file for each new timeline number, because a recovery stops searching at
// the first missing one. It starts with the newest, so that the search never ends at a placeholder.
func (a *archiveTask) pushHistories(ctx context.Context, archive backup.Archive) error {
	dir, err := datadir.MakeScratch(a.local.Dir(), scratchName)
	if err != nil {
		return err
	}
	defer datadir.RemoveScratch(dir)
	for t := a.branch.Timeline; t > max(1, a.progress.Timeline); t-- {
		path, history := filepath.Join(dir, wal.HistoryName(t)), a.branch.HistoryOf(t)
		// Without a repository, the agent cannot tell whether it would replace a file.
		if a.local.Repository() == nil && (history == wal.Placeholder || t == a.branch.Timeline) {
			continue
		}
		if err := os.WriteFile(path, []byte(history), 0o600); err != nil {
			return err
		}
		if err := a.push(ctx, archive, path); err != nil {
			return err
		}
	}
	return nil
}

// pushSegment archives an inherited segment. If the server lacks it, the result is that of FindArchived.
func (a *archiveTask) pushSegment(ctx context.Context, archive backup.Archive, lsn uint64) error {
	name := a.branch.Segment(lsn)
	if !a.local.WAL().HasSegment(name) {
		return a.keeper.FindArchived(ctx, archive, name)
	}
	return a.push(ctx, archive, a.local.Server().Path("pg_wal", name))
}

// push archives a file. A plain archive_command may refuse a file that the archive already has, and nothing can look
// into that archive. So a refusal is ignored if the command has accepted another file since its first refusal.
func (a *archiveTask) push(ctx context.Context, archive backup.Archive, path string) error {
	err := a.keeper.pushUnlessArchived(ctx, archive, path)
	if err == nil || a.local.Repository() != nil || a.local.WAL().Archiving() ||
		errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	if !a.failedAt.IsZero() && a.keeper.state.Load().archiver.LastSuccess.After(a.failedAt) {
		a.local.Log().Warn(
			"assuming that the archive has a file, because archive_command refuses it and accepts others",
			"error", err)
		return nil
	}
	a.failedAt = time.Now()
	_, switchErr := a.keeper.switchSegment(ctx)
	return errors.Join(err, switchErr)
}

// followArchiver advances the progress over the segments that the server has archived. A segment gets its status file
// before the flushed LSN passes its end.
func (a *archiveTask) followArchiver() {
	b, p := a.branch, &a.progress
	for end := b.RoundDown(a.local.ObservedPosition().Offset); p.Next < end; p.Next += b.SegmentBytes {
		if disk.Exists(a.local.WAL().StatusFile(b.Segment(p.Next), wal.ReadySuffix)) {
			return
		}
		if status, err := os.Stat(a.local.WAL().StatusFile(b.Segment(p.Next), wal.DoneSuffix)); err == nil {
			p.Until = status.ModTime()
		}
	}
}

// reviewGaps removes the gaps that another copy has filled, and the old gaps that no backup precedes.
func (a *archiveTask) reviewGaps(ctx context.Context, archive backup.Archive) error {
	for i := range a.progress.Gaps {
		for g := &a.progress.Gaps[i]; g.From < g.To && !g.Foreign; g.From += a.branch.SegmentBytes {
			if err := a.pushSegment(ctx, archive, g.From); isAbsent(err) {
				break
			} else if err != nil {
				return err
			}
		}
	}
	a.progress.Gaps = slices.DeleteFunc(a.progress.Gaps, func(g wal.ArchiveGap) bool {
		precedes := func(b backup.Backup) bool { return uint64(b.StartLSN) < g.To }
		return g.From >= g.To ||
			time.Since(g.Found) > health.EventWarningTTL && !slices.ContainsFunc(a.backups, precedes)
	})
	return nil
}

// reviewHistory archives the history of the primary's timeline again if the repository lacks it, as one does that the
// operator has created since the promotion. A restore needs that file, and not the one of another server.
func (a *archiveTask) reviewHistory(ctx context.Context, archive backup.Archive) error {
	t := a.branch.Timeline
	if t == 1 || t != a.progress.Timeline || a.local.Repository() == nil {
		return nil
	}
	same, err := a.matchesArchive(ctx, wal.HistoryName(t))
	switch {
	case isAbsent(err):
		return a.keeper.pushUnlessArchived(ctx, archive, a.local.Server().Path("pg_wal", wal.HistoryName(t)))
	case err == nil && !same:
		return foreignTimelineError(t)
	}
	return err
}

// gapError describes a gap that no backup follows.
func (a *archiveTask) gapError() error {
	for _, g := range a.progress.Gaps {
		follows := func(b backup.Backup) bool {
			return uint64(b.StartLSN) >= g.To && uint64(b.StopLSN) <= a.branch.End(shard.Epoch(b.Timeline))
		}
		switch {
		case g.From >= g.To || slices.ContainsFunc(a.backups, follows):
		case g.Foreign:
			return fmt.Errorf("the segments %s to %s were not archived, because another server has used their names: "+
				"stop that server, and take a new backup", a.branch.Segment(g.From), a.branch.Segment(g.To-1))
		default:
			return fmt.Errorf("the segments %s to %s were not archived, and the primary lacks them: "+
				"start the former primary's node, or take a new backup",
				a.branch.Segment(g.From), a.branch.Segment(g.To-1))
		}
	}
	return nil
}

// secondWriterError describes an archived timeline above the primary's own, such as that of a backup that was started
// by hand. Cairn cannot fence such a server.
func (a *archiveTask) secondWriterError() error {
	if newest := a.local.State().ArchivedTimeline; newest > a.branch.Timeline && a.local.Repository() != nil {
		return foreignTimelineError(newest)
	}
	return nil
}

func (a *archiveTask) inheritedBacklog() backlog {
	b := backlog{since: a.started}
	for lsn := a.progress.Next; a.branch.IsInherited(lsn); lsn += a.branch.SegmentBytes {
		b.bytes += int64(a.branch.SegmentBytes)
	}
	return b
}
