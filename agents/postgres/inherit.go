package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/cairndb/cairn/agents/postgres/backup"
	"github.com/cairndb/cairn/shard"
)

// archiveKeeper runs beside the task of a copy, and may wait for the repository. On a primary, it archives the
// inherited WAL and maintains the archiveProgress. On a standby, it checks that the node could use the repository.
type archiveKeeper struct {
	local   *instance
	keeper  *keeper
	started time.Time

	backups   []backup.Backup
	checkedAt time.Time // when they were read; zero after a failure

	branch   branch // zero until resume has succeeded
	progress archiveProgress
	failedAt time.Time // when the archive first refused an inherited file
}

// run runs until ctx ends.
func (k *keeper) run(ctx context.Context, c shard.Copy) {
	defer k.state.update(func(a *archiveState) {
		a.ready = backlog{}
		a.missing = backlog{}
		a.archiver.Runs = false
		a.unusedSince = time.Time{}
	})
	t := &archiveKeeper{local: k.local, keeper: k, started: time.Now()}
	for interval, failures := tick, 0; wait(ctx, interval) == nil; {
		err := t.step(ctx)
		if ctx.Err() != nil {
			return
		}
		missing := t.inheritedBacklog()
		interval = upkeepInterval
		if err == nil {
			failures = 0
		} else {
			failures++
		}
		if failures > 1 { // a single failure is usual after a change of leader
			missing.failure = err.Error()
		}
		before := k.state.load()
		if err != nil || before.ready.failure != "" {
			interval, t.checkedAt = archiveRetryInterval, time.Time{}
			k.local.server.wakeArchiver()
		}
		k.state.update(func(a *archiveState) { a.missing, a.until = missing, t.progress.Until })
		if missing.failure != before.missing.failure {
			k.local.log.Info("the state of the archive has changed", "error", err)
			c.Notify()
		}
	}
}

func (a *archiveKeeper) step(ctx context.Context) error {
	p, archive := a.local.leadership.Load(), a.keeper.destination()
	leads, err := a.keeper.permitArchiving(p)
	if err != nil {
		return err
	}
	// A standby has the file once its primary has set up the repository.
	if archive == nil || !leads && (a.local.isObserver() || !exists(a.local.server.path(progressFile))) {
		return nil
	}
	recheck := time.Since(a.checkedAt) > repositoryCheckInterval
	if recheck && a.local.repository() != nil {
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
	if !leads || a.keeper.state.load().archiver.Mode != "on" || a.local.observed.load().Held.Position.Offset == 0 {
		return nil
	}
	if err := a.resume(); err != nil {
		return err
	}
	a.progress.ArchivedTimeline = a.local.state.Load().ArchivedTimeline
	skipErr := a.skipTakenNames(ctx)
	if a.progress.Timeline != a.branch.timeline {
		err = a.archiveInherited(ctx, p, archive)
	}
	if a.progress.Timeline == a.branch.timeline {
		a.followArchiver()
	}
	if err == nil && recheck {
		err = errors.Join(a.reviewGaps(ctx, archive), a.reviewHistory(ctx, archive))
	}
	if ctx.Err() != nil { // the data directory may have been replaced
		return ctx.Err()
	}
	return errors.Join(cmp.Or(err, skipErr), a.local.wal.writeProgress(a.progress), a.gapError(), a.secondWriterError())
}

// resume continues from the progress that the server has copied from its former primary. If there is none, all local
// segments count as unarchived.
func (a *archiveKeeper) resume() error {
	if a.branch.timeline != 0 {
		return nil
	}
	at := a.local.observed.load().Held.Position
	b, err := a.local.wal.readBranch(at.Epoch)
	if err != nil {
		return err
	}
	p, _ := a.local.wal.readProgress()
	if end := b.end(p.Timeline); end != 0 {
		p.Next = min(p.Next, b.roundDown(end)) // the former primary may have archived WAL that was discarded
	} else {
		p.Timeline, p.Next = 0, b.roundDown(at.Offset)
		for p.Next > 0 && a.local.wal.hasSegment(b.segment(p.Next-1)) {
			p.Next -= b.segmentBytes
		}
	}
	p.InRepository = a.local.repository() != nil
	a.branch, a.progress = b, p
	return nil
}

// archiveInherited archives the segments and history files of earlier timelines. It does nothing while another process
// may be pushing the same files, because the tools do not lock them.
func (a *archiveKeeper) archiveInherited(ctx context.Context, p *leadership, archive backup.Archive) error {
	b, progress := a.branch, &a.progress
	if busy, err := a.relieveArchiver(); busy || err != nil {
		return err
	} else if b.isInherited(progress.Next) && a.predecessorMayRun(ctx, p) {
		return nil
	}
	if err := a.pushHistories(ctx, archive); err != nil {
		return err
	}
	for ; b.isInherited(progress.Next); progress.Next += b.segmentBytes {
		if err := a.pushSegment(ctx, archive, progress.Next); isAbsent(err) {
			progress.addGap(archiveGap{From: progress.Next, To: progress.Next + b.segmentBytes})
		} else if err != nil {
			return err
		}
	}
	if b.timeline > 1 && a.local.repository() != nil {
		// Until the archive has the segment with the fork, a recovery would read the former primary's version of it.
		if _, err := a.keeper.switchSegment(ctx); err != nil {
			return err
		}
	}
	progress.Timeline = b.timeline
	return nil
}

// relieveArchiver keeps the files of earlier timelines from blocking the server's archiver, which never skips a file.
// The archive may have other bytes for the incomplete last segment of a timeline, which no recovery needs. busy reports
// that the archiver is working on such a file, or on the history of its own timeline.
func (a *archiveKeeper) relieveArchiver() (busy bool, _ error) {
	own, fails := historyName(a.branch.timeline), a.keeper.archiverFailure() != ""
	if exists(a.local.wal.statusFile(own, readySuffix)) && !fails {
		return true, nil
	}
	for _, path := range a.local.wal.files("[0-9A-F]???????*") {
		name := filepath.Base(path)
		ready, done := a.local.wal.statusFile(name, readySuffix), a.local.wal.statusFile(name, doneSuffix)
		var err error
		switch {
		case name[:8] >= own[:8]:
		case !exists(ready): // a checkpoint would give a file without a status to the archiver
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
	return busy || exists(a.local.wal.statusFile(own, readySuffix)), nil
}

// predecessorMayRun reports whether a former primary may still be archiving. Its agent stops it within stopTimeout.
func (a *archiveKeeper) predecessorMayRun(ctx context.Context, p *leadership) bool {
	c, followers := p.members.Load(), a.local.observed.load().Followers
	return time.Since(a.started) < stopTimeout && slices.ContainsFunc(c.Members, func(m shard.Member) bool {
		follows := slices.ContainsFunc(followers, func(f shard.Follower) bool { return f.Replica == m.Replica })
		host, port, err := address(m.Endpoint, a.local.id)
		if follows || m.Replica == c.Replica || m.Observer || err != nil {
			return false
		}
		probe, err := (&net.Dialer{Timeout: tick}).DialContext(ctx, "tcp", net.JoinHostPort(host, fmt.Sprint(port)))
		if err == nil {
			_ = probe.Close()
		}
		return !errors.Is(err, syscall.ECONNREFUSED)
	})
}

// pushHistories gives the archive a history file for each new timeline number, because a recovery stops searching at
// the first missing one. It starts with the newest, so that the search never ends at a placeholder.
func (a *archiveKeeper) pushHistories(ctx context.Context, archive backup.Archive) error {
	dir, err := os.MkdirTemp(a.local.dir, scratchPattern)
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	for t := a.branch.timeline; t > max(1, a.progress.Timeline); t-- {
		path, history := filepath.Join(dir, historyName(t)), a.branch.historyOf(t)
		// Without a repository, the agent cannot tell whether it would replace a file.
		if a.local.repository() == nil && (history == placeholder || t == a.branch.timeline) {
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

// pushSegment archives an inherited segment. If the server lacks it, the result is that of findArchived.
func (a *archiveKeeper) pushSegment(ctx context.Context, archive backup.Archive, lsn uint64) error {
	name := a.branch.segment(lsn)
	if !a.local.wal.hasSegment(name) {
		return a.keeper.findArchived(ctx, archive, name)
	}
	return a.push(ctx, archive, a.local.server.path("pg_wal", name))
}

// push archives a file. A plain archive_command may refuse a file that the archive already has, and nothing can look
// into that archive. So a refusal is ignored if the command has accepted another file since its first refusal.
func (a *archiveKeeper) push(ctx context.Context, archive backup.Archive, path string) error {
	err := a.keeper.pushUnlessArchived(ctx, archive, path)
	if err == nil || a.local.repository() != nil || a.local.wal.archiving() || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	if !a.failedAt.IsZero() && a.keeper.state.load().archiver.LastSuccess.After(a.failedAt) {
		a.local.log.Warn("assuming that the archive has a file, because archive_command refuses it and accepts others",
			"error", err)
		return nil
	}
	a.failedAt = time.Now()
	_, switchErr := a.keeper.switchSegment(ctx)
	return errors.Join(err, switchErr)
}

// followArchiver advances the progress over the segments that the server has archived. A segment gets its status file
// before the flushed LSN passes its end.
func (a *archiveKeeper) followArchiver() {
	b, p := a.branch, &a.progress
	for end := b.roundDown(a.local.observed.load().Held.Position.Offset); p.Next < end; p.Next += b.segmentBytes {
		if exists(a.local.wal.statusFile(b.segment(p.Next), readySuffix)) {
			return
		}
		if status, err := os.Stat(a.local.wal.statusFile(b.segment(p.Next), doneSuffix)); err == nil {
			p.Until = status.ModTime()
		}
	}
}

// reviewGaps removes the gaps that another copy has filled, and the old gaps that no backup precedes.
func (a *archiveKeeper) reviewGaps(ctx context.Context, archive backup.Archive) error {
	for i := range a.progress.Gaps {
		for g := &a.progress.Gaps[i]; g.From < g.To && !g.Foreign; g.From += a.branch.segmentBytes {
			if err := a.pushSegment(ctx, archive, g.From); isAbsent(err) {
				break
			} else if err != nil {
				return err
			}
		}
	}
	a.progress.Gaps = slices.DeleteFunc(a.progress.Gaps, func(g archiveGap) bool {
		precedes := func(b backup.Backup) bool { return uint64(b.StartLSN) < g.To }
		return g.From >= g.To || time.Since(g.Found) > eventWarningTTL && !slices.ContainsFunc(a.backups, precedes)
	})
	return nil
}

// reviewHistory archives the history of the primary's timeline again if the repository lacks it, as one does that the
// operator has created since the promotion. A restore needs that file, and not the one of another server.
func (a *archiveKeeper) reviewHistory(ctx context.Context, archive backup.Archive) error {
	t := a.branch.timeline
	if t == 1 || t != a.progress.Timeline || a.local.repository() == nil {
		return nil
	}
	same, err := a.matchesArchive(ctx, historyName(t))
	switch {
	case isAbsent(err):
		return a.keeper.pushUnlessArchived(ctx, archive, a.local.server.path("pg_wal", historyName(t)))
	case err == nil && !same:
		return foreignTimelineError(t)
	}
	return err
}

// gapError describes a gap that no backup follows.
func (a *archiveKeeper) gapError() error {
	for _, g := range a.progress.Gaps {
		follows := func(b backup.Backup) bool {
			return uint64(b.StartLSN) >= g.To && uint64(b.StopLSN) <= a.branch.end(shard.Epoch(b.Timeline))
		}
		switch {
		case g.From >= g.To || slices.ContainsFunc(a.backups, follows):
		case g.Foreign:
			return fmt.Errorf("the segments %s to %s were not archived, because another server has used their names: "+
				"stop that server, and take a new backup", a.branch.segment(g.From), a.branch.segment(g.To-1))
		default:
			return fmt.Errorf("the segments %s to %s were not archived, and the primary lacks them: "+
				"start the former primary's node, or take a new backup",
				a.branch.segment(g.From), a.branch.segment(g.To-1))
		}
	}
	return nil
}

// secondWriterError describes an archived timeline above the primary's own, such as that of a backup that was started
// by hand. Cairn cannot fence such a server.
func (a *archiveKeeper) secondWriterError() error {
	if newest := a.local.state.Load().ArchivedTimeline; newest > a.branch.timeline && a.local.repository() != nil {
		return foreignTimelineError(newest)
	}
	return nil
}

func (a *archiveKeeper) inheritedBacklog() backlog {
	b := backlog{since: a.started}
	for lsn := a.progress.Next; a.branch.isInherited(lsn); lsn += a.branch.segmentBytes {
		b.bytes += int64(a.branch.segmentBytes)
	}
	return b
}

func (p *archiveProgress) addGap(g archiveGap) {
	if n := len(p.Gaps); n > 0 && p.Gaps[n-1].To == g.From && p.Gaps[n-1].Foreign == g.Foreign {
		p.Gaps[n-1].To = g.To
	} else if !p.isInGap(g.From) {
		g.Found = time.Now()
		p.Gaps = append(p.Gaps, g)
	}
}
