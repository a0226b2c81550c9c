package replace

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Major upgrades
//
// The primary shuts down, and runs pg_upgrade --link. Each standby replays the primary's last record, and combines its
// own tables with the new catalogs (see skeleton.go). No table is copied, so the staged data shares its files with
// the present data. Until the switch, the agent starts the staged data only as a standby without a primary, which
// changes no table. That keeps the way back open.

// upgrade is one step of a major upgrade on one copy.
type upgrade struct {
	local      *local.Instance
	archive    *archive.Keeper
	stage      stage
	step       *step
	to         server.Programs
	rehearse   bool // the check includes rehearseSchema
	keepFormer bool // standbys copy their tables instead of linking them, so that their former data stays usable
}

// remoteFile reads a file on the machine of another server.
type remoteFile struct {
	ctx    context.Context
	conn   *pgx.Conn
	path   string
	offset int
}

// Files in the upgraded data directory.
// skeletonFile exists on the source until the switch.
const skeletonFile = "cairn-skeleton.tar.gz"

// upgradeStep runs a step. The Result of StepStop is the LSN of the primary's last checkpoint.
func (r *Replacer) upgradeStep(ctx context.Context, s *step) (result shard.Progress, err error) {
	if s.Step == shard.StepFinish {
		return result, r.analyze(ctx, s)
	}
	u, err := r.newUpgrade(ctx, s)
	if err != nil {
		return result, err
	}
	switch s.Step {
	case shard.StepCheck:
		result.Notes, err = u.check(ctx)
	case shard.StepPrepare:
		result.Skipped = u.clonesLater()
		err = u.prepare(ctx)
	case shard.StepStop:
		result.Result, err = u.stopPrimary(ctx)
	case shard.StepComplete:
		if s.isSource() {
			err = u.convertPrimary(ctx)
		} else {
			err = u.convertStandby(ctx)
		}
	}
	return result, err
}

func (r *Replacer) newUpgrade(ctx context.Context, s *step) (u *upgrade, err error) {
	u = &upgrade{local: r.local, archive: r.archive, stage: r.stage, step: s, rehearse: true}
	switches := map[string]*bool{"keep-former": &u.keepFormer, "rehearse": &u.rehearse}
	for name, value := range s.Options {
		if switches[name] != nil && (value == "true" || value == "false") {
			*switches[name] = value == "true"
		} else if name != "bin-dir" {
			return nil, fmt.Errorf("unknown option %s=%s (valid options: keep-former=true, rehearse=false)",
				name, value)
		}
	}
	u.to, err = r.local.Machine().Installed.InspectRemote(ctx, filepath.Clean(s.Options["bin-dir"]))
	return u, err
}

// clonesLater reports whether the copy is no voter, and would keep the upgrade waiting for its replay.
func (u *upgrade) clonesLater() bool {
	votes := slices.ContainsFunc(u.step.Members, func(m shard.Member) bool {
		return m.Replica == u.step.Replica && m.Voter
	})
	return !votes && (u.local.WantsDelay() || !u.local.IsHealthy())
}

// prepare shortens the time without writes. The checkpoint leaves less for the shutdown to write.
func (u *upgrade) prepare(ctx context.Context) error {
	if err := u.local.Machine().Installed.Remember(u.to); err != nil || u.clonesLater() {
		return err
	}
	if err := u.local.Dirs().RemoveOldData(); err != nil { // the switch needs that name
		return err
	}
	if u.step.isSource() {
		if err := u.stage.remove(ctx); err != nil {
			return err
		}
		if err := u.initdb(ctx, u.stage.server()); err != nil {
			return err
		}
	} else if err := u.catchUp(ctx); err != nil {
		return err
	}
	u.step.report("writing a checkpoint", 0, 0)
	conn, err := u.local.Dialer().Connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	_, err = conn.Exec(ctx, "checkpoint")
	return err
}

// catchUp waits until a standby has replayed the WAL that the primary has now.
func (u *upgrade) catchUp(ctx context.Context) error {
	primary, err := u.local.Dialer().ConnectPeer(ctx, u.step.Source.Endpoint)
	if err != nil {
		return err
	}
	defer primary.Close(ctx)
	var lsn uint64
	if err := primary.QueryRow(ctx, "select "+session.SQLFlushed).Scan(&lsn); err != nil {
		return err
	}
	return u.awaitReplay(ctx, lsn)
}

// awaitReplay waits until a standby has replayed up to an LSN. It fails if the replay stands still.
func (u *upgrade) awaitReplay(ctx context.Context, lsn uint64) error {
	u.step.report("replaying WAL", 0, 0)
	conn, err := u.local.Dialer().Connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	previous, movedAt := uint64(0), time.Now()
	return tasks.Poll(ctx, func() (bool, error) {
		replayed, err := session.QueryReplayed(ctx, conn)
		switch {
		case err != nil || replayed >= lsn:
			return true, err
		case replayed != previous:
			previous, movedAt = replayed, time.Now()
		case time.Since(movedAt) > upgradeReplayIdle:
			return false, fmt.Errorf("the standby's replay stands still at %s, before %s: see %s",
				wal.FormatLSN(replayed), wal.FormatLSN(lsn), u.local.Server().LogFile)
		case u.step.Step == shard.StepComplete: // the server is about to end all sessions anyway
			return false, session.UnblockReplay(ctx, conn)
		}
		return false, nil
	})
}

// stopPrimary shuts the primary down, which sends all its WAL to the standbys and to the archive. It returns the LSN
// of the last record.
func (u *upgrade) stopPrimary(ctx context.Context) (string, error) {
	u.step.report("shutting down", 0, 0)
	if err := u.local.StopServer(ctx); err != nil {
		return "", err
	}
	control, err := u.local.Server().ControlData(ctx)
	switch {
	case err != nil:
		return "", err
	case control["Database cluster state"] != "shut down":
		return "", fmt.Errorf("the primary has not shut down in order: see %s", u.local.Server().LogFile)
	case u.local.WAL().Archiving():
		return "", fmt.Errorf("the last WAL of version %d has not reached the archive: see %s",
			u.local.Server().Major(), u.local.Server().LogFile)
	}
	return control["Latest checkpoint location"], nil
}

// convertPrimary runs pg_upgrade. It leaves the staged server running, so that the standbys can fetch the skeleton.
func (u *upgrade) convertPrimary(ctx context.Context) error {
	staged := u.stage.server()
	if u.local.State().Staged.Linked {
		return errors.New("the agent has restarted during the upgrade: try again")
	}
	if err := u.checkLastCheckpoint(ctx); err != nil {
		return err
	}
	if err := u.local.Record(durable.UpgradeBegan{Linked: true}); err != nil {
		return err
	}
	u.step.report("running pg_upgrade", 0, 0)
	err := disk.RemoveFile(u.local.Server().Path("standby.signal"))
	if err == nil {
		err = u.pgUpgradeUnlessHung(ctx, staged)
	}
	if err := errors.Join(err, u.stage.reclaimData(ctx)); err != nil {
		return err
	}
	f, err := os.OpenFile(staged.Path(skeletonFile), os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	buffer := bufio.NewWriter(f)
	present := u.local.Server()
	err = writeSkeleton(ctx, buffer, dataDirectory{Path: present.Data, VersionDir: present.VersionDir()},
		dataDirectory{Path: staged.Data, VersionDir: staged.VersionDir()})
	if err := errors.Join(err, buffer.Flush(), f.Close()); err != nil {
		return err
	}
	return u.startTrial(ctx, staged)
}

// checkLastCheckpoint proves that the files of the stopped server have the effects of exactly the primary's WAL.
func (u *upgrade) checkLastCheckpoint(ctx context.Context) error {
	control, err := u.local.Server().ControlData(ctx)
	lsn, timeline := control["Latest checkpoint location"], control["Latest checkpoint's TimeLineID"]
	if err == nil && (lsn != u.step.Result || timeline != fmt.Sprint(u.step.History)) {
		return fmt.Errorf("the last checkpoint is at %s on timeline %s, but the primary shut down at %s on timeline %d",
			lsn, timeline, u.step.Result, u.step.History)
	}
	return err
}

// convertStandby builds the staged data from the source's skeleton. It can be repeated after a restart.
func (u *upgrade) convertStandby(ctx context.Context) error {
	if u.local.State().Staged.Complete { // the source may have switched already
		return nil
	}
	if u.local.Server().Running() {
		if err := u.awaitReplay(ctx, wal.ParseLSN(u.step.Result)+1); err != nil {
			return err
		}
	}
	if err := u.local.StopServer(ctx); err != nil {
		return err
	}
	if err := errors.Join(u.checkLastCheckpoint(ctx), u.stage.remove(ctx)); err != nil {
		return err
	}
	staged := u.stage.server()
	if err := u.buildFromSkeleton(ctx, staged); err != nil {
		return fmt.Errorf("build %s: %w", staged.Data, err)
	}
	if err := u.copyConfiguration(staged); err != nil {
		return err
	}
	if _, err := staged.Run(ctx, "initdb", "--sync-only", "-D", staged.Data); err != nil {
		return err
	}
	return errors.Join(disk.SyncDir(filepath.Dir(staged.Data)), u.startTrial(ctx, staged), staged.Stop(ctx))
}

func (u *upgrade) buildFromSkeleton(ctx context.Context, staged server.Server) error {
	transfer, activity := os.Link, "linking the tables"
	if u.keepFormer {
		transfer, activity = copyContent, "copying the tables"
	}
	u.step.report(activity, 0, 0)
	if err := u.local.Record(durable.UpgradeBegan{Linked: !u.keepFormer}); err != nil {
		return err
	}
	source, err := u.local.Dialer().ConnectPeer(ctx, u.step.Source.Endpoint)
	if err != nil {
		return err
	}
	defer source.Close(ctx)
	file := bufio.NewReaderSize(&remoteFile{ctx: ctx, conn: source, path: skeletonFile}, remoteReadBytes)
	return buildSkeleton(ctx, file, u.local.Server().Data, staged.Data, transfer)
}

// Read implements io.Reader.
func (f *remoteFile) Read(p []byte) (int, error) {
	ctx, cancel := context.WithTimeout(f.ctx, server.InspectTimeout)
	defer cancel()
	var data []byte
	err := f.conn.QueryRow(ctx, "select pg_read_binary_file($1, $2, $3)", f.path, f.offset, len(p)).Scan(&data)
	f.offset += len(data)
	if err == nil && len(data) == 0 {
		err = io.EOF
	}
	return copy(p, data), err
}

// removeLinkedData deletes the former data after a switch, because the new server is about to change its tables. The
// control file goes first, so that no server can start on what a crash leaves behind. r.mu is held.
func (r *Replacer) removeLinkedData() error {
	former := r.local.Server().At(r.local.Server().RealPath() + datadir.OldSuffix)
	err := errors.Join(disk.RemoveFile(former.Path("global", "pg_control")),
		disk.RemoveFile(r.local.Server().Path(skeletonFile)))
	if err != nil {
		return err
	}
	r.start(func(context.Context) {
		if err := r.local.Dirs().RemoveOldData(); err != nil {
			r.local.Log().Warn("cannot delete the former data", "path", former.Data, "error", err)
		}
	})
	return nil
}

// analyze builds the planner's statistics. Since version 18, pg_upgrade keeps most of them.
func (r *Replacer) analyze(ctx context.Context, s *step) error {
	s.report("collecting statistics", 0, 0)
	args := []string{
		"--all",
		"--analyze-in-stages",
		"--maintenance-db",
		r.local.Dialer().LocalConninfo(r.local.Server().ReadPIDFile()) + " dbname=template1",
	}
	if r.local.Server().Major() >= 18 {
		args = append(args, "--missing-stats-only")
	}
	if _, err := r.local.Server().Run(ctx, "vacuumdb", args...); err != nil {
		return fmt.Errorf("%w: run vacuumdb --all --analyze-in-stages", err)
	}
	return nil
}
