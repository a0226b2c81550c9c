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
	*instance
	started time.Time

	backups   []backup.Backup
	checkedAt time.Time // when they were read; zero after a failure

	branch   branch // zero until resume has succeeded
	progress archiveProgress
	failedAt time.Time // when the archive first refused an inherited file
}

// keepArchive runs until ctx ends.
func (in *instance) keepArchive(ctx context.Context, c shard.Copy) {
	defer in.archiving.update(func(a *archiveState) {
		a.ready, a.missing, a.archiver.Runs, a.unusedSince = backlog{}, backlog{}, false, time.Time{}
	})
	k := &archiveKeeper{instance: in, started: time.Now()}
	for interval, failures := tick, 0; wait(ctx, interval) == nil; {
		err := k.step(ctx)
		if ctx.Err() != nil {
			return
		}
		missing := k.inheritedBacklog()
		if interval = upkeepInterval; err == nil {
			failures = 0
		} else if failures++; failures > 1 { // a single failure is usual after a change of leader
			missing.failure = err.Error()
		}
		before := in.archiving.load()
		if err != nil || before.ready.failure != "" {
			interval, k.checkedAt = archiveRetryInterval, time.Time{}
			in.server.wakeArchiver()
		}
		in.archiving.update(func(a *archiveState) { a.missing, a.until = missing, k.progress.Until })
		if missing.failure != before.missing.failure {
			in.log.Info("the state of the archive has changed", "error", err)
			c.Notify()
		}
	}
}

func (k *archiveKeeper) step(ctx context.Context) error {
	p, archive := k.primary.Load(), k.archive()
	leads, err := p.permitArchiving()
	if err != nil {
		return err
	}
	// A standby has the file once its primary has set up the repository.
	if archive == nil || !leads && (k.isObserver() || !exists(k.server.path(progressFile))) {
		return nil
	}
	recheck := time.Since(k.checkedAt) > repositoryCheckInterval
	if recheck && k.repository() != nil {
		info, err := k.prepareRepository(ctx)
		if err != nil {
			return err
		}
		k.backups = info.Backups
		if err := k.recordArchivedTimeline(ctx, info); err != nil {
			return err
		}
	}
	if recheck {
		k.checkedAt = time.Now()
	}
	if !leads || k.archiving.load().archiver.Mode != "on" || k.lastObserved().Held.Position.Offset == 0 {
		return nil
	}
	if err := k.resume(); err != nil {
		return err
	}
	k.progress.ArchivedTimeline = k.state.Load().ArchivedTimeline
	skipErr := k.skipTakenNames(ctx)
	if k.progress.Timeline != k.branch.timeline {
		err = k.archiveInherited(ctx, p, archive)
	}
	if k.progress.Timeline == k.branch.timeline {
		k.followArchiver()
	}
	if err == nil && recheck {
		err = errors.Join(k.reviewGaps(ctx, archive), k.reviewHistory(ctx, archive))
	}
	if ctx.Err() != nil { // the data directory may have been replaced
		return ctx.Err()
	}
	return errors.Join(cmp.Or(err, skipErr), k.server.writeProgress(k.progress), k.gapError(), k.secondWriterError())
}

// resume continues from the progress that the server has copied from its former primary. If there is none, all local
// segments count as unarchived.
func (k *archiveKeeper) resume() error {
	if k.branch.timeline != 0 {
		return nil
	}
	at := k.lastObserved().Held.Position
	b, err := k.server.readBranch(at.Epoch)
	if err != nil {
		return err
	}
	p, _ := k.server.readProgress()
	if end := b.end(p.Timeline); end != 0 {
		p.Next = min(p.Next, b.roundDown(end)) // the former primary may have archived WAL that was discarded
	} else {
		p.Timeline, p.Next = 0, b.roundDown(at.Offset)
		for p.Next > 0 && k.server.hasSegment(b.segment(p.Next-1)) {
			p.Next -= b.segmentBytes
		}
	}
	p.InRepository = k.repository() != nil
	k.branch, k.progress = b, p
	return nil
}

// archiveInherited archives the segments and history files of earlier timelines. It does nothing while another process
// may be pushing the same files, because the tools do not lock them.
func (k *archiveKeeper) archiveInherited(ctx context.Context, p *primary, archive backup.Archive) error {
	b, progress := k.branch, &k.progress
	if busy, err := k.relieveArchiver(); busy || err != nil {
		return err
	} else if b.isInherited(progress.Next) && k.predecessorMayRun(ctx, p) {
		return nil
	}
	if err := k.pushHistories(ctx, archive); err != nil {
		return err
	}
	for ; b.isInherited(progress.Next); progress.Next += b.segmentBytes {
		if err := k.pushSegment(ctx, archive, progress.Next); isAbsent(err) {
			progress.addGap(archiveGap{From: progress.Next, To: progress.Next + b.segmentBytes})
		} else if err != nil {
			return err
		}
	}
	if b.timeline > 1 && k.repository() != nil {
		// Until the archive has the segment with the fork, a recovery would read the former primary's version of it.
		if _, err := k.switchSegment(ctx); err != nil {
			return err
		}
	}
	progress.Timeline = b.timeline
	return nil
}

// relieveArchiver keeps the files of earlier timelines from blocking the server's archiver, which never skips a file.
// The archive may have other bytes for the incomplete last segment of a timeline, which no recovery needs. busy reports
// that the archiver is working on such a file, or on the history of its own timeline.
func (k *archiveKeeper) relieveArchiver() (busy bool, _ error) {
	own, fails := historyName(k.branch.timeline), k.archiving.load().ready.failure != ""
	if exists(k.server.statusFile(own, readySuffix)) && !fails {
		return true, nil
	}
	for _, path := range k.server.walFiles("[0-9A-F]???????*") {
		name := filepath.Base(path)
		ready, done := k.server.statusFile(name, readySuffix), k.server.statusFile(name, doneSuffix)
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
	return busy || exists(k.server.statusFile(own, readySuffix)), nil
}

// predecessorMayRun reports whether a former primary may still be archiving. Its agent stops it within stopTimeout.
func (k *archiveKeeper) predecessorMayRun(ctx context.Context, p *primary) bool {
	c, followers := p.members.Load(), k.lastObserved().Followers
	return time.Since(k.started) < stopTimeout && slices.ContainsFunc(c.Members, func(m shard.Member) bool {
		follows := slices.ContainsFunc(followers, func(f shard.Follower) bool { return f.Replica == m.Replica })
		host, port, err := address(m.Endpoint, k.id)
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
func (k *archiveKeeper) pushHistories(ctx context.Context, archive backup.Archive) error {
	dir, err := os.MkdirTemp(k.dir, scratchPattern)
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	for t := k.branch.timeline; t > max(1, k.progress.Timeline); t-- {
		path, history := filepath.Join(dir, historyName(t)), k.branch.historyOf(t)
		// Without a repository, the agent cannot tell whether it would replace a file.
		if k.repository() == nil && (history == placeholder || t == k.branch.timeline) {
			continue
		}
		if err := os.WriteFile(path, []byte(history), 0o600); err != nil {
			return err
		}
		if err := k.push(ctx, archive, path); err != nil {
			return err
		}
	}
	return nil
}

// pushSegment archives an inherited segment. If the server lacks it, the result is that of findArchived.
func (k *archiveKeeper) pushSegment(ctx context.Context, archive backup.Archive, lsn uint64) error {
	name := k.branch.segment(lsn)
	if !k.server.hasSegment(name) {
		return k.findArchived(ctx, archive, name)
	}
	return k.push(ctx, archive, k.server.path("pg_wal", name))
}

// push archives a file. A plain archive_command may refuse a file that the archive already has, and nothing can look
// into that archive. So a refusal is ignored if the command has accepted another file since its first refusal.
func (k *archiveKeeper) push(ctx context.Context, archive backup.Archive, path string) error {
	err := k.pushUnlessArchived(ctx, archive, path)
	if err == nil || k.repository() != nil || k.server.archiving() || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	if !k.failedAt.IsZero() && k.archiving.load().archiver.LastSuccess.After(k.failedAt) {
		k.log.Warn("assuming that the archive has a file, because archive_command refuses it and accepts others",
			"error", err)
		return nil
	}
	k.failedAt = time.Now()
	_, switchErr := k.switchSegment(ctx)
	return errors.Join(err, switchErr)
}

// followArchiver advances the progress over the segments that the server has archived. A segment gets its status file
// before the flushed LSN passes its end.
func (k *archiveKeeper) followArchiver() {
	b, p := k.branch, &k.progress
	for end := b.roundDown(k.lastObserved().Held.Position.Offset); p.Next < end; p.Next += b.segmentBytes {
		if exists(k.server.statusFile(b.segment(p.Next), readySuffix)) {
			return
		}
		if status, err := os.Stat(k.server.statusFile(b.segment(p.Next), doneSuffix)); err == nil {
			p.Until = status.ModTime()
		}
	}
}

// reviewGaps removes the gaps that another copy has filled, and the old gaps that no backup precedes.
func (k *archiveKeeper) reviewGaps(ctx context.Context, archive backup.Archive) error {
	for i := range k.progress.Gaps {
		for g := &k.progress.Gaps[i]; g.From < g.To && !g.Foreign; g.From += k.branch.segmentBytes {
			if err := k.pushSegment(ctx, archive, g.From); isAbsent(err) {
				break
			} else if err != nil {
				return err
			}
		}
	}
	k.progress.Gaps = slices.DeleteFunc(k.progress.Gaps, func(g archiveGap) bool {
		precedes := func(b backup.Backup) bool { return uint64(b.StartLSN) < g.To }
		return g.From >= g.To || time.Since(g.Found) > eventWarningTTL && !slices.ContainsFunc(k.backups, precedes)
	})
	return nil
}

// reviewHistory archives the history of the primary's timeline again if the repository lacks it, as one does that the
// operator has created since the promotion. A restore needs that file, and not the one of another server.
func (k *archiveKeeper) reviewHistory(ctx context.Context, archive backup.Archive) error {
	t := k.branch.timeline
	if t == 1 || t != k.progress.Timeline || k.repository() == nil {
		return nil
	}
	same, err := k.matchesArchive(ctx, historyName(t))
	switch {
	case isAbsent(err):
		return k.pushUnlessArchived(ctx, archive, k.server.path("pg_wal", historyName(t)))
	case err == nil && !same:
		return foreignTimelineError(t)
	}
	return err
}

// gapError describes a gap that no backup follows.
func (k *archiveKeeper) gapError() error {
	for _, g := range k.progress.Gaps {
		follows := func(b backup.Backup) bool {
			return uint64(b.StartLSN) >= g.To && uint64(b.StopLSN) <= k.branch.end(shard.Epoch(b.Timeline))
		}
		switch {
		case g.From >= g.To || slices.ContainsFunc(k.backups, follows):
		case g.Foreign:
			return fmt.Errorf("the segments %s to %s were not archived, because another server has used their names: "+
				"stop that server, and take a new backup", k.branch.segment(g.From), k.branch.segment(g.To-1))
		default:
			return fmt.Errorf("the segments %s to %s were not archived, and the primary lacks them: "+
				"start the former primary's node, or take a new backup",
				k.branch.segment(g.From), k.branch.segment(g.To-1))
		}
	}
	return nil
}

// secondWriterError describes an archived timeline above the primary's own, such as that of a backup that was started
// by hand. Cairn cannot fence such a server.
func (k *archiveKeeper) secondWriterError() error {
	if newest := k.state.Load().ArchivedTimeline; newest > k.branch.timeline && k.repository() != nil {
		return foreignTimelineError(newest)
	}
	return nil
}

func (k *archiveKeeper) inheritedBacklog() backlog {
	b := backlog{since: k.started}
	for lsn := k.progress.Next; k.branch.isInherited(lsn); lsn += k.branch.segmentBytes {
		b.bytes += int64(k.branch.segmentBytes)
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
