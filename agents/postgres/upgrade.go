package postgres

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/backup"
	"github.com/cairndb/cairn/agents/postgres/skeleton"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard"
)

// Major upgrades
//
// The primary shuts down, and runs pg_upgrade --link. Each standby replays the primary's last record, and combines its
// own tables with the new catalogs (see package skeleton). No table is copied, so the staged data shares its files with
// the present data. Until the switch, the agent starts the staged data only as a standby without a primary, which
// changes no table. That keeps the way back open.

// upgrade is one step of a major upgrade on one copy.
type upgrade struct {
	local      *instance
	archive    *keeper
	stage      stage
	step       *step
	to         programs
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
const (
	// skeletonFile exists on the source until the switch.
	skeletonFile = "cairn-skeleton.tar.gz"
	// predecessorFile lists the system identifiers before each upgrade. Clones inherit it, so that any later primary
	// can tell the database's own repository from that of another database.
	predecessorFile = "cairn-upgraded-from"
)

// upgradeStep runs a step. The Result of StepStop is the LSN of the primary's last checkpoint.
func (r *replacer) upgradeStep(ctx context.Context, s *step) (result shard.Progress, err error) {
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
		result.Skipped, err = u.clonesLater(), u.prepare(ctx)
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

func (r *replacer) newUpgrade(ctx context.Context, s *step) (u *upgrade, err error) {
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
	u.to, err = r.local.machine.installed.inspectRemote(ctx, filepath.Clean(s.Options["bin-dir"]))
	return u, err
}

// clonesLater reports whether the copy is no voter, and would keep the upgrade waiting for its replay.
func (u *upgrade) clonesLater() bool {
	votes := slices.ContainsFunc(u.step.Members, func(m shard.Member) bool {
		return m.Replica == u.step.Replica && m.Voter
	})
	return !votes && (u.local.wantsDelay() || !u.local.isHealthy())
}

// prepare shortens the time without writes. The checkpoint leaves less for the shutdown to write.
func (u *upgrade) prepare(ctx context.Context) error {
	if err := u.local.machine.installed.remember(u.to); err != nil || u.clonesLater() {
		return err
	}
	if err := u.local.dirs.removeOldData(); err != nil { // the switch needs that name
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
	conn, err := u.local.dialer.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	_, err = conn.Exec(ctx, "checkpoint")
	return err
}

// catchUp waits until a standby has replayed the WAL that the primary has now.
func (u *upgrade) catchUp(ctx context.Context) error {
	primary, err := u.local.dialer.connectPeer(ctx, u.step.Source.Endpoint)
	if err != nil {
		return err
	}
	defer primary.Close(ctx)
	var lsn uint64
	if err := primary.QueryRow(ctx, "select "+sqlFlushed).Scan(&lsn); err != nil {
		return err
	}
	return u.awaitReplay(ctx, lsn)
}

// awaitReplay waits until a standby has replayed up to an LSN. It fails if the replay stands still.
func (u *upgrade) awaitReplay(ctx context.Context, lsn uint64) error {
	u.step.report("replaying WAL", 0, 0)
	conn, err := u.local.dialer.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	previous, movedAt := uint64(0), time.Now()
	return poll(ctx, func() (bool, error) {
		replayed, err := queryReplayed(ctx, conn)
		switch {
		case err != nil || replayed >= lsn:
			return true, err
		case replayed != previous:
			previous, movedAt = replayed, time.Now()
		case time.Since(movedAt) > upgradeReplayIdle:
			return false, fmt.Errorf("the standby's replay stands still at %s, before %s: see %s",
				formatLSN(replayed), formatLSN(lsn), u.local.server.log)
		case u.step.Step == shard.StepComplete: // the server is about to end all sessions anyway
			return false, unblockReplay(ctx, conn)
		}
		return false, nil
	})
}

// stopPrimary shuts the primary down, which sends all its WAL to the standbys and to the archive. It returns the LSN
// of the last record.
func (u *upgrade) stopPrimary(ctx context.Context) (string, error) {
	u.step.report("shutting down", 0, 0)
	if err := u.local.stopServer(ctx); err != nil {
		return "", err
	}
	control, err := u.local.server.controlData(ctx)
	switch {
	case err != nil:
		return "", err
	case control["Database cluster state"] != "shut down":
		return "", fmt.Errorf("the primary has not shut down in order: see %s", u.local.server.log)
	case u.local.wal.archiving():
		return "", fmt.Errorf("the last WAL of version %d has not reached the archive: see %s",
			u.local.server.major(), u.local.server.log)
	}
	return control["Latest checkpoint location"], nil
}

// convertPrimary runs pg_upgrade. It leaves the staged server running, so that the standbys can fetch the skeleton.
func (u *upgrade) convertPrimary(ctx context.Context) error {
	staged := u.stage.server()
	if u.local.state.Load().Staged.Linked {
		return errors.New("the agent has restarted during the upgrade: try again")
	}
	if err := u.checkLastCheckpoint(ctx); err != nil {
		return err
	}
	if err := u.local.state.update(func(s *state) { s.Staged.Linked = true }); err != nil {
		return err
	}
	u.step.report("running pg_upgrade", 0, 0)
	err := os.Remove(u.local.server.path("standby.signal"))
	if err == nil {
		err = u.pgUpgrade(ctx, staged, fmt.Sprint("--jobs=", runtime.NumCPU()))
	}
	if err := errors.Join(err, u.stage.reclaimData(ctx)); err != nil {
		return err
	}
	f, err := os.OpenFile(staged.path(skeletonFile), os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	buffer := bufio.NewWriter(f)
	err = skeleton.Write(ctx, buffer, skeleton.Directory{Path: u.local.server.data, VersionDir: u.local.server.versionDir()},
		skeleton.Directory{Path: staged.data, VersionDir: staged.versionDir()})
	if err := errors.Join(err, buffer.Flush(), f.Close()); err != nil {
		return err
	}
	return u.startTrial(ctx, staged)
}

// checkLastCheckpoint proves that the files of the stopped server have the effects of exactly the primary's WAL.
func (u *upgrade) checkLastCheckpoint(ctx context.Context) error {
	control, err := u.local.server.controlData(ctx)
	lsn, timeline := control["Latest checkpoint location"], control["Latest checkpoint's TimeLineID"]
	if err == nil && (lsn != u.step.Result || timeline != fmt.Sprint(u.step.History)) {
		return fmt.Errorf("the last checkpoint is at %s on timeline %s, but the primary shut down at %s on timeline %d",
			lsn, timeline, u.step.Result, u.step.History)
	}
	return err
}

// reclaimData makes the present data a stopped standby again, wherever pg_upgrade has ended. That program runs a
// primary on the data, and then renames the control file. reclaimData does nothing outside of an upgrade.
func (s stage) reclaimData(ctx context.Context) error {
	if st := s.local.state.Load(); !st.Staged.Linked || !st.hasData() {
		return nil
	}
	if err := errors.Join(s.server().kill(ctx), s.local.server.kill(ctx)); err != nil || s.local.dirs.dataIsGone() {
		return err
	}
	if control := s.local.server.path("global", "pg_control"); !exists(control) {
		if err := os.Rename(control+".old", control); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return errors.Join(platform.SyncDir(s.local.server.path("global")), s.local.server.markStandby())
}

// convertStandby builds the staged data from the source's skeleton. It can be repeated after a restart.
func (u *upgrade) convertStandby(ctx context.Context) error {
	if u.local.state.Load().Staged.Complete { // the source may have switched already
		return nil
	}
	if u.local.server.running() {
		if err := u.awaitReplay(ctx, parseLSN(u.step.Result)+1); err != nil {
			return err
		}
	}
	if err := u.local.stopServer(ctx); err != nil {
		return err
	}
	if err := errors.Join(u.checkLastCheckpoint(ctx), u.stage.remove(ctx)); err != nil {
		return err
	}
	staged := u.stage.server()
	if err := u.buildFromSkeleton(ctx, staged); err != nil {
		return fmt.Errorf("build %s: %w", staged.data, err)
	}
	if err := u.copyConfiguration(staged); err != nil {
		return err
	}
	if _, err := staged.run(ctx, "initdb", "--sync-only", "-D", staged.data); err != nil {
		return err
	}
	return errors.Join(platform.SyncDir(filepath.Dir(staged.data)), u.startTrial(ctx, staged), staged.stop(ctx))
}

func (u *upgrade) buildFromSkeleton(ctx context.Context, staged server) error {
	transfer, activity := os.Link, "linking the tables"
	if u.keepFormer {
		transfer, activity = skeleton.Copy, "copying the tables"
	}
	u.step.report(activity, 0, 0)
	if err := u.local.state.update(func(s *state) { s.Staged.Linked = !u.keepFormer }); err != nil {
		return err
	}
	source, err := u.local.dialer.connectPeer(ctx, u.step.Source.Endpoint)
	if err != nil {
		return err
	}
	defer source.Close(ctx)
	file := bufio.NewReaderSize(&remoteFile{ctx: ctx, conn: source, path: skeletonFile}, remoteReadBytes)
	return skeleton.Build(ctx, file, u.local.server.data, staged.data, transfer)
}

// Read implements io.Reader.
func (f *remoteFile) Read(p []byte) (int, error) {
	ctx, cancel := context.WithTimeout(f.ctx, inspectTimeout)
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
func (r *replacer) removeLinkedData() error {
	former := r.local.server.at(r.local.server.realPath() + oldSuffix)
	err := errors.Join(os.RemoveAll(former.path("global", "pg_control")), os.RemoveAll(r.local.server.path(skeletonFile)))
	if err != nil {
		return err
	}
	r.start(func(context.Context) {
		if err := r.local.dirs.removeOldData(); err != nil {
			r.local.log.Warn("cannot delete the former data", "path", former.data, "error", err)
		}
	})
	return nil
}

// wasUpgradedFrom reports whether the data had a system identifier before one of its upgrades.
func (s server) wasUpgradedFrom(systemID uint64) bool {
	return slices.Contains(strings.Fields(s.predecessors()), fmt.Sprint(systemID))
}

// markFormerBackups gives the backups from before an upgrade a former system identifier, if the tool reports none.
// They would otherwise seem to belong to the new timeline 1.
func (s server) markFormerBackups(backups []backup.Backup) {
	var former uint64
	if _, err := fmt.Sscan(s.predecessors(), &former); err != nil {
		return
	}
	// The upper half of an identifier is the time of initdb. Cairn starts no backup between then and the switch.
	created := int64(s.systemID() >> 32)
	for i, b := range backups {
		if b.SystemID == 0 && b.Started.Unix() <= created {
			backups[i].SystemID = former
		}
	}
}

func (s server) predecessors() string {
	text, _ := os.ReadFile(s.path(predecessorFile)) // most data was never upgraded
	return string(text)
}

// analyze builds the planner's statistics. Since version 18, pg_upgrade keeps most of them.
func (r *replacer) analyze(ctx context.Context, s *step) error {
	s.report("collecting statistics", 0, 0)
	args := []string{
		"--all",
		"--analyze-in-stages",
		"--maintenance-db",
		r.local.dialer.localConninfo(r.local.server.readPIDFile()) + " dbname=template1",
	}
	if r.local.server.major() >= 18 {
		args = append(args, "--missing-stats-only")
	}
	if _, err := r.local.server.run(ctx, "vacuumdb", args...); err != nil {
		return fmt.Errorf("%w: run vacuumdb --all --analyze-in-stages", err)
	}
	return nil
}
