package replace

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Restores
//
// Every copy restores the same backup, and replays the archive to the same position, while the shard serves. No server
// on the staged data is ever promoted, so a restore writes no WAL, uses no timeline, and only reads the repository.
// After the switch, the copies look like the standbys of a primary that died at the target, and an ordinary election
// follows.

// restore is one step of a restore on one copy.
type restore struct {
	local    *local.Instance
	archive  *archive.Keeper
	stage    stage
	step     *step
	staged   server.Server
	target   restoreTarget
	takeOver bool
	plan     durable.RestorePlan
	skipped  string   // the name of the newest backup, if the plan avoids it because it is damaged
	notes    []string // for the operator, about the staged data
	// reserve returns the bytes that must stay free on a disk of the given size.
	reserve func(size uint64) uint64
}

// obstacleError is a failure that says nothing about the backups, such as a lack of space.
type obstacleError struct{ error }

// advisedError has advice for the operator of a restore, such as to give up commits. A drill reports only the cause,
// because its database is intact.
type advisedError struct {
	cause  error
	advice string
}

func (e advisedError) Error() string { return e.cause.Error() + ": " + e.advice }

// newRestore returns a step of a restore.
func (r *Replacer) newRestore(s *step) *restore {
	return &restore{
		local:   r.local,
		archive: r.archive,
		stage:   r.stage,
		step:    s,
		staged:  r.stage.server(),
		reserve: disk.Reserve,
	}
}

// run runs the step.
func (r *restore) run(ctx context.Context) (result shard.Progress, err error) {
	s := r.step
	r.target, r.takeOver, err = parseRestoreOptions(s.Options)
	if err != nil {
		return result, err
	}
	if s.Result != "" {
		if err := json.Unmarshal([]byte(s.Result), &r.plan); err != nil {
			return result, fmt.Errorf("read the plan of the restore: %w", err)
		}
	}
	switch s.Step {
	case shard.StepCheck:
		if r.origin(r.local.Server()) == nil && r.local.IsObserver() {
			return shard.Progress{Skipped: true}, nil
		}
		result.Notes, err = r.check(ctx)
	case shard.StepPrepare:
		err = r.prepare(ctx)
		result.Notes = r.notes
	case shard.StepStop:
		result.Notes, err = r.stopShard(ctx)
		return result, err
	case shard.StepComplete:
		result.Notes, err = r.complete(ctx)
	case shard.StepFinish:
		if r.local.Repository() != nil {
			_, err = r.flushArchive(ctx)
		}
		return result, err
	}
	if err != nil || !s.isSource() {
		return shard.Progress{}, err
	}
	plan, err := json.Marshal(r.plan)
	result.Result = string(plan)
	result.History = uint64(r.plan.NewestTimeline)
	return result, err
}

// origin returns the repository from which a server is restored, or nil. Nothing else opens Config.RestoreFrom,
// and the result has no method that writes.
func (r *restore) origin(s server.Server) backup.Reader {
	if cfg := r.local.Config(); cfg.RestoreFrom != nil {
		return cfg.RestoreFrom.Open(cfg.RestoreFromDir(), r.local.BackupServer(s))
	}
	return r.local.RepositoryFor(s)
}

// prepare restores the backup, replays the WAL, and checks the result. After a restart of the agent, it continues the
// replay.
func (r *restore) prepare(ctx context.Context) error {
	saved := r.local.State().Staged.Restore
	if saved.Backup != "" && r.step.isSource() {
		r.plan = saved
	}
	if saved.End != (shard.Position{}) {
		return nil
	}
	if saved.Backup == "" {
		if err := r.restoreBackup(ctx); err != nil {
			return err
		}
	}
	if err := r.watch(ctx, r.replay); err != nil {
		return err
	}
	if err := r.checkResult(ctx); err != nil {
		return err
	}
	return r.savePlan(r.plan)
}

func (r *restore) savePlan(plan durable.RestorePlan) error {
	return r.local.Record(durable.RestorePlanned{Plan: plan})
}

// restoreBackup writes the files of the backup to the staged directories.
func (r *restore) restoreBackup(ctx context.Context) error {
	if r.step.isSource() && r.plan.InPlace {
		archived, err := r.flushArchive(ctx)
		if err != nil { // the archive may have the target all the same
			r.local.Log().Warn("restoring without the primary's latest WAL", "reason", err)
		}
		if err := r.makePlan(ctx, archived); err != nil {
			return err
		}
		_, err = r.primaryPosition(ctx)
		r.plan.Lossless = r.target.isLatest() && err == nil
	}
	if err := r.stage.remove(ctx); err != nil {
		return err
	}
	locations, err := r.tablespaceLocations(ctx)
	if err != nil {
		return err
	}
	dirs := map[uint32]string{}
	for oid, location := range locations {
		dirs[oid] = r.local.Dirs().SiblingDir(location, local.StagedSuffix)
		if err := errors.Join(os.MkdirAll(dirs[oid], 0o700), r.local.Dirs().RecordOwnedDir(dirs[oid])); err != nil {
			return err
		}
	}
	r.local.Log().Info("restoring a backup",
		"backup", r.plan.Backup, "target", r.target.String(), "path", r.staged.Data)
	err = r.watch(ctx, func(ctx context.Context) error {
		runner := r.toolRunner(slices.Collect(maps.Values(dirs)))
		return r.origin(r.local.Server()).Restore(ctx, r.plan.Backup, r.staged.Data, dirs, runner)
	})
	if err != nil {
		return err
	}
	if len(dirs) > 0 { // with this file, the server would link to the original locations again
		if err := disk.RemoveFile(r.staged.Path("tablespace_map")); err != nil {
			return err
		}
	}
	if _, err := r.local.Machine().Installed.Find(r.staged.Major()); err != nil {
		return fmt.Errorf("backup %s needs other programs: %w", r.plan.Backup, err)
	}
	if err := errors.Join(r.checkOwner(r.staged.SystemID()),
		r.checkPlaces(slices.Sorted(maps.Values(locations)), r.staged.VersionDir()), r.copyLocalFiles()); err != nil {
		return err
	}
	unfinished := r.plan
	unfinished.End = shard.Position{}
	return r.savePlan(unfinished)
}

// copyLocalFiles gives the staged data the node's configuration files, so that a restore takes back no change of a rule
// or a certificate. Another database keeps its own settings and rules, if its backup has them.
func (r *restore) copyLocalFiles() error {
	files := conf.ReadFiles(r.local.Server())
	if r.staged.SystemID() != r.local.Server().SystemID() {
		maps.DeleteFunc(files, func(name, _ string) bool {
			return filepath.Ext(name) == ".conf" && disk.Exists(r.staged.Path(name))
		})
	}
	if _, ok := files["postgresql.conf"]; !ok && !disk.Exists(r.staged.Path("postgresql.conf")) {
		files["postgresql.conf"] = "" // Debian keeps it outside the data directory, and so outside the backup
	}
	return conf.WriteFiles(r.staged, files)
}

// connectPrimary opens a session on the shard's latest leader.
func (r *restore) connectPrimary(ctx context.Context) (*pgx.Conn, error) {
	c := r.local.LatestCopy()
	if c == nil {
		return nil, errors.New("the shard has no primary")
	}
	return r.local.Dialer().ConnectPeer(ctx, c.Leader.Endpoint)
}

// flushArchive waits until the primary has archived all its WAL, including what it has inherited. It returns the
// end of that WAL.
func (r *restore) flushArchive(ctx context.Context) (uint64, error) {
	r.step.report("waiting for the primary's archiver", 0, 0)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stalled := time.AfterFunc(flushArchiveTimeout, func() { cancel(errors.New("its archiver makes no progress")) })
	defer stalled.Stop()
	conn, err := r.connectPrimary(ctx)
	if err != nil {
		return 0, err
	}
	defer conn.Close(ctx)
	var timeline shard.Epoch
	if err := conn.QueryRow(ctx, "select "+session.SQLTimeline).Scan(&timeline); err != nil {
		return 0, err
	}
	lsn, err := archive.SwitchSegmentOn(ctx, conn)
	if err != nil {
		return 0, err
	}
	var archived uint64
	err = tasks.Poll(ctx, func() (bool, error) {
		p, err := archive.QueryProgress(ctx, conn)
		if p != nil && p.Next > archived {
			archived = p.Next
			stalled.Reset(flushArchiveTimeout)
		}
		return p != nil && p.Timeline == timeline && p.Next >= lsn, err
	})
	if err != nil {
		return 0, fmt.Errorf("the primary has not archived its WAL up to %s (%w): see cairn status",
			wal.FormatLSN(lsn), cmp.Or(context.Cause(ctx), err))
	}
	return lsn, nil
}

// stopShard shuts the primary down, which archives its last segment. A later restore can then undo this one. A
// damaged primary may be the reason for the restore, so the step fails only if the restore needs that segment.
func (r *restore) stopShard(ctx context.Context) (notes []string, _ error) {
	if !r.plan.Lossless && (!r.plan.InPlace || !r.local.State().IsPrimary()) {
		return nil, nil
	}
	stopErr := r.local.StopServer(ctx)
	control, err := r.local.Server().ControlData(ctx)
	switch {
	case errors.Join(stopErr, err) == nil && control["Database cluster state"] == "shut down" &&
		!r.local.WAL().Archiving():
		if r.target.isLatest() && !r.step.isSource() {
			return nil, r.checkArchivedUpTo(ctx, wal.ParseLSN(control["Latest checkpoint location"]))
		}
		return nil, nil
	case r.target.isLatest():
		return nil, fmt.Errorf("the primary could not archive its last commits: repair the archive, "+
			"or give those commits up with --to-lsn %s", wal.FormatLSN(r.plan.End.Offset))
	}
	return []string{"The former primary could not archive its last commits. Only the former data has them."}, nil
}

// complete finishes the staged data while the shard is stopped.
func (r *restore) complete(ctx context.Context) (notes []string, _ error) {
	if staged := r.local.State().Staged; staged.Complete { // the agent has restarted
		r.plan = staged.Restore
	} else if err := r.completeOnce(ctx); err != nil {
		return nil, err
	}
	return []string{
		fmt.Sprintf("The restored data ends at %s on timeline %d.", wal.FormatLSN(r.plan.End.Offset), r.plan.End.Epoch),
	}, nil
}

func (r *restore) completeOnce(ctx context.Context) error {
	if r.local.State().Staged.Restore.End == (shard.Position{}) || r.staged.SystemID() == 0 {
		return fmt.Errorf("%s has disappeared: repeat the restore", r.staged.Data)
	}
	if r.target.isLatest() && r.plan.InPlace { // add what the shard has committed during the restore
		if r.step.isSource() {
			if err := r.makePlan(ctx, 0 /* flushed */); err != nil {
				return err
			}
		}
		if err := r.watch(ctx, r.replay); err != nil {
			return err
		}
		if err := r.checkNothingIsLost(ctx); err != nil {
			return err
		}
	}
	for _, l := range r.staged.TablespaceLinks() { // the replay of DROP TABLESPACE could not remove the link
		if !disk.Exists(filepath.Join(l.Location, r.staged.VersionDir())) {
			if err := disk.RemoveFile(l.Path); err != nil {
				return err
			}
		}
	}
	var abandoned shard.Epoch
	if r.plan.InPlace {
		abandoned = shard.Epoch(r.step.History)
	}
	return errors.Join(r.markRestored(r.plan.End.Epoch, abandoned, time.Now()), r.savePlan(r.plan))
}

// markRestored puts the restoreComment into the history of the next timeline. A promotion starts that history with a
// copy of its parent's file, even for timeline 1, which usually has none.
func (r *restore) markRestored(parent, abandoned shard.Epoch, now time.Time) error {
	path := r.staged.Path("pg_wal", wal.HistoryName(parent))
	history, err := os.ReadFile(path)
	if err != nil && parent > 1 {
		return err
	}
	if abandoned != 0 {
		history = fmt.Appendf(history, "%s%d\n", abandonedComment, abandoned)
	}
	_, err = disk.WriteFile(path, string(history)+restoreComment+now.UTC().Format(time.RFC3339Nano)+"\n")
	return err
}
