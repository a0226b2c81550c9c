package postgres

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard"
)

// Suffixes of the directories beside the data directory: new data while it is written, and the previous data until the
// new copy is whole.
const (
	newSuffix = ".cairn-new"
	oldSuffix = ".cairn-old"
)

// keptSuffix returns the suffix for data that only an operator may delete.
func keptSuffix() string { return fmt.Sprint(".cairn-kept-", time.Now().Unix()) }

// localFiles belong to a node, but clones and rewinds replace them with those of the primary.
var localFiles = []string{
	"postgresql.conf", autoFile, privateFile, "pg_hba.conf", "pg_ident.conf", "server.crt", "server.key",
	"postgresql.base.conf", // Patroni moves the original postgresql.conf there, and includes it
}

// initdb creates the shard's first copy.
func (in *instance) initdb(ctx context.Context) error {
	next := in.newData()
	if err := errors.Join(in.checkPort(), os.RemoveAll(next.data)); err != nil {
		return err
	}
	in.log.Info("creating the database", "path", in.server.data)
	args := []string{"-D", next.data, "--data-checksums", "--encoding=UTF8", "--auth=reject"}
	if file := in.agent.cfg.SuperuserPasswordFile; file != "" {
		args = append(args, "--pwfile", file)
	}
	if _, err := in.server.run(ctx, "initdb", args...); err != nil {
		return err
	}
	return in.install(next, whole)
}

// clone copies the leader's data from a backup, or with pg_basebackup. The copy's present data stays in use until that
// has succeeded.
func (s *standby) clone(ctx context.Context, reason string) error {
	floor, err := s.freezeFloor(ctx)
	if err != nil {
		return err
	}
	if st := s.state.Load(); st.Phase == lost {
		if err := s.update(func(s *state) { s.Phase, s.Floor = partial, floor }); err != nil {
			return refusal{err}
		}
	}
	rate, err := s.awaitCopyRate(ctx)
	switch {
	case err != nil:
		return err
	case s.state.Load().Paused:
		return errPaused
	case rate == 0:
		return errors.New("copying is paused")
	case !s.server.running():
		if err := s.checkPort(); err != nil {
			return err
		}
	}
	version, err := s.agent.installed.matching(ctx, s.leader.conn)
	if err != nil {
		return err
	}
	tablespaces, err := s.prepareClone(ctx)
	if err != nil {
		return err
	}
	s.log.Info("cloning the leader", "reason", reason, "leader", s.copy.Leader.Endpoint, "max_bytes_per_second", rate)
	s.updateObserved(func(o *observation) { o.activity = "cloning" })
	next := s.newData()
	next.bin = version.bin
	s.followArchive(ctx)
	fromBackup := s.cloneBackup(ctx, next, tablespaces)
	if !fromBackup {
		err = s.baseBackup(ctx, next, tablespaces, rate)
	}
	if err := s.onCloneEnded(ctx, err); err != nil {
		return errors.Join(err, s.removeNewData())
	}
	if err := s.stop(ctx, "replace its data"); err != nil {
		return err
	}
	if err := s.update(func(s *state) { s.Phase, s.Floor, s.FromBackup = partial, floor, fromBackup }); err != nil {
		return refusal{err}
	}
	if err := s.install(next, recovering); err != nil {
		return refusal{err}
	}
	s.stuckSince, s.fetched = time.Time{}, fetchProgress{}
	return inProgress("starting the clone")
}

// replaceSuperseded replaces data from before a recovery by a clone. The copy stays whole until the clone is complete,
// so that another recovery can use it if the leader is lost meanwhile.
func (s *standby) replaceSuperseded(ctx context.Context) error {
	const reason = "the shard was recovered from another copy"
	if s.server.running() {
		if err := s.stop(ctx, reason); err != nil {
			return err
		}
	}
	if err := s.inspectSource(ctx); err != nil {
		return err
	}
	return s.clone(ctx, reason)
}

// freezeFloor returns the value for state.Floor: a position that covers everything that the copy has acknowledged. It
// also stops a whole copy from acknowledging more.
func (s *standby) freezeFloor(ctx context.Context) (shard.Position, error) {
	st := s.state.Load()
	if st.hasData() && st.Superseded { // it has acknowledged nothing since the recovery
		return shard.Position{}, nil
	}
	switch st.Phase {
	case lost:
		return shard.Position{Epoch: s.source.Timeline, Offset: s.source.Flushed}, nil
	case whole:
		if err := errors.Join(s.update(func(s *state) { s.Attached = 0 }), s.disconnect(ctx)); err != nil {
			return shard.Position{}, err
		}
		held, err := s.held(ctx)
		return held.Position, err
	default:
		return st.Floor, nil
	}
}

// checkSpace refuses a clone that would fail only after it has copied everything, or would fill the disk of other
// shards.
func (s *standby) checkSpace(ctx context.Context, tablespaces []tablespace) error {
	dir := s.server.realPath()
	var inside, outside syscall.Stat_t
	if err := syscall.Stat(filepath.Dir(dir), &outside); err != nil {
		return refuse("cannot clone into %s: %w", dir, err)
	}
	if syscall.Stat(dir, &inside) == nil && inside.Dev != outside.Dev {
		return refuse("cannot clone into %s, which is a mount point: use a directory below it", dir)
	}
	var total int64
	err := s.leader.conn.QueryRow(ctx, "select sum(pg_database_size(oid))::int8 from pg_database").Scan(&total)
	if err != nil {
		return err
	}
	// Add up the needed bytes by device. The total is first charged to the device of the data directory, and the size
	// of each tablespace is then moved to the device of its location.
	needed, places := map[uint64]int64{uint64(outside.Dev): total}, map[uint64]string{}
	for _, t := range tablespaces {
		var bytes int64
		var location syscall.Stat_t
		err := s.leader.conn.QueryRow(ctx, "select coalesce(pg_tablespace_size($1::oid), 0)", t.OID).Scan(&bytes)
		if err := errors.Join(err, syscall.Stat(t.local, &location)); err != nil {
			return err
		}
		needed[uint64(outside.Dev)] -= bytes
		needed[uint64(location.Dev)] += bytes
		places[uint64(location.Dev)] = filepath.Join(t.local, t.VersionDir)
	}
	places[uint64(outside.Dev)] = dir
	for device, place := range places {
		var disk syscall.Statfs_t
		if err := syscall.Statfs(filepath.Dir(place), &disk); err != nil {
			return refuse("cannot clone into %s: %w", place, err)
		}
		if free := int64(disk.Bavail) * int64(disk.Bsize); free < needed[device] {
			return refuse("a clone needs %d MiB beside %s, and %d MiB are free: make room, or delete that directory",
				needed[device]>>20, place, free>>20)
		}
	}
	return nil
}

func (s *standby) baseBackup(ctx context.Context, to server, tablespaces []tablespace, bytesPerSecond int64) error {
	args, err := s.stageTablespaces(tablespaces)
	if err != nil {
		return err
	}
	args = append(args, "--pgdata", to.data, "--dbname", s.toolConninfo(), "--no-password", "--checkpoint=fast",
		"--no-manifest", "--wal-method=stream", "--slot", s.slot(),
		fmt.Sprintf("--max-rate=%dk", min(max(bytesPerSecond>>10, 32), 1<<20)))
	s.advanceOwnSlot(ctx)
	if err := s.runTool(ctx, to, "pg_basebackup", args...); err != nil {
		return err
	}
	return s.fetchConfig(ctx, to)
}

// runTool runs a program that connects with toolConninfo, and writes to the directory of target.
func (s *standby) runTool(ctx context.Context, target server, program string, args ...string) error {
	_, err := writeFile(s.toolPassfile(), passfileLine("*", "*", s.password()))
	if err == nil {
		_, err = target.run(ctx, program, args...)
	}
	return err
}

// toolTimeouts are the options of a connection string that make a program notice a dead link.
const toolTimeouts = " tcp_user_timeout=10000 keepalives_idle=5 keepalives_interval=1"

func (s *standby) toolConninfo() string {
	return s.conninfo(s.copy.Leader.Endpoint, nonVoterName(s.copy.Replica), s.toolPassfile()) +
		" dbname=" + quoteOption(s.leader.conn.Config().Database) + toolTimeouts
}

// refuseIfLeaderReady turns the error of pg_basebackup into a refusal. If the leader has gone, the failure is not this
// copy's fault, and the error is returned unchanged.
func (s *standby) refuseIfLeaderReady(ctx context.Context, err error) error {
	if s.inspectSource(ctx) != nil {
		return err
	}
	return refusal{err}
}

// fetchConfig fetches the primary's configuration files if the clone lacks them. That happens if they are outside the
// primary's data directory, as on Debian.
func (s *standby) fetchConfig(ctx context.Context, to server) error {
	if exists(to.path("postgresql.conf")) {
		return nil
	}
	conn, err := s.leader.get(ctx)
	if err != nil {
		return err
	}
	files, err := queryAll[struct{ Name, Content string }](ctx, conn, `
		select 'postgresql.conf', coalesce(string_agg(
		       format(E'%s = ''%s''\n', name, replace(replace(setting, '\', '\\'), '''', '''''')),
		       '' order by seqno), '')
		from pg_file_settings
		where sourcefile not like '%/postgresql.auto.conf'
		      and name not in ('data_directory', 'hba_file', 'ident_file', 'external_pid_file')
		union all select 'pg_hba.conf', pg_read_file(current_setting('hba_file'))
		union all select 'pg_ident.conf', coalesce(pg_read_file(current_setting('ident_file'), 0, 1 << 24, true), '')`)
	for _, f := range files {
		if _, err := writeFile(to.path(f.Name), f.Content); err != nil {
			return err
		}
	}
	return err
}

func (in *instance) newData() server {
	return in.server.at(in.server.realPath() + newSuffix)
}

// install replaces the data directory of a stopped server.
func (in *instance) install(next server, p phase) error {
	id := next.systemID()
	if err := in.forgetSourcePaths(next); err != nil {
		return err
	}
	if err := errors.Join(writeFiles(next, readFiles(in.server)), next.markStandby()); err != nil {
		return err
	}
	dir := in.server.realPath()
	suffix := oldSuffix
	if previous := in.server.systemID(); previous != 0 && (previous != id || in.state.Load().Superseded) {
		suffix = keptSuffix()
		in.updateObserved(func(o *observation) {
			o.setAsideDir = dir + suffix
			o.SetAside = "a database that the leader does not have is in " + dir + suffix
		})
	}
	if err := in.removeSibling(suffix); err != nil {
		return err
	}
	if err := in.vacateTablespaces(suffix); err != nil {
		return err
	}
	if err := in.installTablespaces(next, newSuffix); err != nil {
		return err
	}
	if err := os.Rename(dir, dir+suffix); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := errors.Join(os.Rename(next.data, dir), platform.SyncDir(filepath.Dir(dir))); err != nil {
		return err
	}
	in.forgetWritten()
	return in.update(func(s *state) {
		s.Phase, s.SystemID, s.Attached, s.Rewinds = p, id, 0, 0
		s.WasWhole, s.Superseded, s.Delayed = false, false, false
	})
}

func (in *instance) removeOldData() error { return in.removeSibling(oldSuffix) }

func (in *instance) removeNewData() error { return in.removeSibling(newSuffix) }

// forgetWritten is called after a clone or a rewind has replaced postgresql.auto.conf, so that the new content is not
// mistaken for a user's ALTER SYSTEM.
func (in *instance) forgetWritten() {
	in.files.Lock()
	defer in.files.Unlock()
	in.written = nil
}

func readFiles(s server) map[string]string {
	files := map[string]string{}
	for _, name := range localFiles {
		if data, err := os.ReadFile(s.path(name)); err == nil {
			files[name] = string(data)
		}
	}
	return files
}

func writeFiles(s server, files map[string]string) error {
	for name, content := range files {
		if _, err := writeFile(s.path(name), content); err != nil {
			return err
		}
	}
	return nil
}

// rewind discards the WAL that the leader lacks, and its effects. at is the copy's position. If pg_rewind fails, the
// copy stays partial and is cloned.
func (s *standby) rewind(ctx context.Context, at shard.Position) error {
	switch {
	case at.Epoch > s.source.Timeline:
		return fmt.Errorf("the copy is on timeline %d, and the leader on the earlier timeline %d",
			at.Epoch, s.source.Timeline)
	case s.state.Load().Paused:
		return errPaused
	}
	if _, err := s.placeTablespaces(ctx); err != nil { // pg_rewind would fail halfway, and leave no usable copy
		return err
	}
	from := s.forkPoint(at.Epoch).Offset
	if err := s.setAside(from, at); err != nil {
		return refusal{err}
	}
	switch {
	case s.state.Load().Rewinds >= maxRewinds:
		return s.clone(ctx, "rewinds have not helped")
	case s.leaderLacks(ctx, from): // pg_rewind would succeed, but the server would never get the missing WAL
		return s.clone(ctx, "the leader no longer has the WAL from the fork at "+formatLSN(from))
	}
	s.log.Info("rewinding", "timeline", at.Epoch, "lsn", formatLSN(at.Offset), "leader_timeline", s.source.Timeline)
	s.updateObserved(func(o *observation) { o.activity = "rewinding" })
	if err := checkpointAfterPromotion(ctx, s.leader.conn); err != nil {
		return err
	}
	s.followArchive(ctx)
	if err := s.stop(ctx, "rewind"); err != nil {
		return err
	}
	err := s.update(func(s *state) {
		if s.Phase == whole {
			s.Floor = at
		}
		s.Phase, s.Rewinds = partial, s.Rewinds+1
	})
	if err != nil {
		return refusal{err}
	}
	s.stuckSince = time.Time{}
	files := readFiles(s.server)
	if err = s.checkpointOwnTimeline(ctx, at.Epoch); err == nil {
		err = s.runTool(ctx, s.server, "pg_rewind", "--target-pgdata", s.server.data,
			"--source-server", s.toolConninfo()+" "+s.sessionOptions(), "--no-ensure-shutdown")
	}
	s.forgetWritten()
	if err := errors.Join(err, writeFiles(s.server, files), s.fetchConfig(ctx, s.server),
		s.server.markStandby()); err != nil {
		s.warn(topicProblem, "the rewind failed, so the copy is cloned: %v", err)
		return inProgress("cloning")
	}
	return errors.Join(inProgress("starting after the rewind"), s.update(func(s *state) { s.Phase = recovering }))
}

// forkPoint returns the position up to which a timeline of this copy and that of the leader have the same WAL.
func (s *standby) forkPoint(timeline shard.Epoch) shard.Position {
	history, _ := os.ReadFile(s.server.path("pg_wal", historyName(timeline))) // timeline 1 has none
	for t := timeline; t > 0; t-- {
		if lsn := min(forkLSN(string(history), timeline, t), s.forkOf(t)); lsn > 0 {
			return shard.Position{Epoch: t, Offset: lsn}
		}
	}
	return shard.Position{}
}

// checkpointAfterPromotion forces a checkpoint if the primary's control file does not have the new timeline yet.
// Without it, pg_rewind would find nothing to do.
func checkpointAfterPromotion(ctx context.Context, conn *pgx.Conn) error {
	var current bool
	if err := conn.QueryRow(ctx, "select timeline_id = "+sqlTimeline+" from pg_control_checkpoint()").
		Scan(&current); err != nil || current {
		return err
	}
	_, err := conn.Exec(ctx, "checkpoint")
	return err
}

// checkpointOwnTimeline writes a checkpoint on a stopped standby, so that its control file has the timeline that it
// last replayed. If the primary of that timeline died before its first checkpoint, pg_rewind would look for the fork on
// an earlier one, and fail. A standby cannot write a checkpoint, but a crash recovery does.
func (in *instance) checkpointOwnTimeline(ctx context.Context, timeline shard.Epoch) error {
	control, err := in.server.controlData(ctx)
	if err != nil || control["Latest checkpoint's TimeLineID"] == fmt.Sprint(timeline) {
		return err
	}
	if err := os.Remove(in.server.path("standby.signal")); err != nil {
		return err
	}
	// The checkpoint must keep the WAL since the fork.
	args := []string{"--single", "-D", in.server.data, "--wal_keep_size=1TB"}
	_, err = in.server.run(ctx, "postgres", slices.Concat(args, in.configOption(), []string{"template1"})...)
	return err
}

// setAside saves the WAL that a rewind discards, if it may contain acknowledged commits. That WAL runs from the LSN of
// the fork to the copy's position, and may span several timelines.
func (s *standby) setAside(from uint64, at shard.Position) error {
	if !s.copy.Async && s.state.Load().Upstream == "" {
		return nil
	}
	dir := filepath.Join(s.dir, "set-aside", fmt.Sprintf("%d-%X", at.Epoch, at.Offset))
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	saved := s.server.walFiles(historyName(at.Epoch))
	for _, path := range s.server.walFiles(strings.Repeat("?", 24)) {
		var high, segment uint64
		info, err := os.Stat(path)
		if _, scanErr := fmt.Sscanf(filepath.Base(path)[8:], "%8X%8X", &high, &segment); err != nil || scanErr != nil {
			return errors.Join(err, scanErr)
		}
		if start := high<<32 + segment*uint64(info.Size()); start < at.Offset && from < start+uint64(info.Size()) {
			saved = append(saved, path)
		}
	}
	for _, path := range saved {
		if err := copyFile(path, filepath.Join(dir, filepath.Base(path))); err != nil {
			return err
		}
	}
	s.updateObserved(func(o *observation) {
		o.setAsideDir = dir
		o.SetAside = fmt.Sprintf("the WAL from %s to %s of timeline %d is in %s; read it with pg_waldump",
			formatLSN(from), formatLSN(at.Offset), at.Epoch, dir)
	})
	s.copy.Notify()
	return nil
}
